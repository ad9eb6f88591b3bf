"""``ddp.compress`` at the ratios of 8, 4 and 2 bits, and the method of a saved state."""

import copy
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from laws import ddp_ranks
from laws.ddp_ranks import Net, Rank, assert_conserved, on_ranks, owed, with_optimizer
from test_ddp_resume import through_a_file
from test_ddp_scaler import train_scaled
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import LBFGS, SGD, AdamW, RMSprop

from hpc_fl.errors import TransportError
from hpc_fl.optimizers.method import Method

ADAMW = partial(AdamW, lr=0.01)
RATIOS = {"8 bits": 0.26, "4 bits": 1 / 7.5, "2 bits": 1 / 15}


def resume(saved, second, state=None):
    second.module.load_state_dict(saved.module.state_dict())
    second.optimizer.load_state_dict(through_a_file(saved.optimizer.state_dict()))
    second.state.load_state_dict(through_a_file(state or saved.state.state_dict()))
    return second


@pytest.mark.parametrize("name", RATIOS)
@pytest.mark.parametrize("hosts", [None, "aabb"])
def test_gradients_are_conserved_and_a_resume_is_exact_also_after_an_overflow(name, hosts):
    module = Net(branches=True)

    def work(group):
        first, second, fresh = (
            with_optimizer(group, module, ADAMW, RATIOS[name], find_unused_parameters=True) for _ in range(3)
        )
        resume(first.train(range(2)), second).train([2])
        assert torch.equal(first.train([2]).weights, second.weights)
        assert ("two levels" in first.state.algorithm) == bool(hosts)
        train_scaled(second, [3], overflows=[3])
        assert not any(part.any() for part in owed(second.state.state_dict()).values())
        assert torch.equal(resume(second, fresh).train([4]).weights, second.train([4]).weights)
        return first, first.state.state_dict(gather=True)

    assert_conserved(on_ranks(4 if hosts else 3, work, hosts), atol=2e-6)


@pytest.mark.parametrize("name", RATIOS)
def test_the_bytes_stay_within_the_ratio_and_8_and_4_bits_keep_zero_gradients(name):
    module = nn.Sequential(nn.Embedding(301, 333, padding_idx=7), nn.Linear(333, 201))
    kept = torch.rand(201, 333, generator=torch.Generator().manual_seed(0)) < 0.2

    def work(group):
        own = copy.deepcopy(module)
        own[1].weight.register_hook(lambda gradient: gradient * kept)
        ddp = DistributedDataParallel(own, process_group=group)
        optimizer = ADAMW(own.parameters())
        state = ddp_ranks.compress(ddp, ratio=RATIOS[name])
        for step in range(3):
            optimizer.zero_grad()
            ddp(torch.arange(5, 12 + step + group.rank())).square().mean().backward()
            optimizer.step()
        assert 0.9 * RATIOS[name] < state.bytes_sent / state.dense_bytes <= RATIOS[name]
        return [bool(part.any()) for part in (own[0].weight.grad[7], own[1].weight.grad[~kept])]

    assert on_ranks(3, work)[0] == [name == "2 bits"] * 2


def test_the_optimiser_alone_changes_the_weights():
    module = Net()

    def work(group):
        rank = with_optimizer(group, module, ADAMW)
        twin = copy.deepcopy(module)
        reference = ADAMW(twin.parameters())
        for step in range(3):
            rank.backward(step)
            for ours, theirs in zip(rank.module.parameters(), twin.parameters(), strict=True):
                theirs.grad = ours.grad
            reference.step()
            rank.step()
        torch.testing.assert_close(rank.module.state_dict(), twin.state_dict(), atol=0, rtol=0)

    on_ranks(2, work)


def muon(parameters):
    return torch.optim.Muon([one for one in parameters if one.ndim == 2], lr=0.1)


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(partial(RMSprop, lr=0.003), id="RMSprop"),
        pytest.param(partial(LBFGS, lr=0.1, max_iter=2), id="LBFGS"),
        pytest.param(
            muon, marks=pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="an older torch")
        ),
    ],
)
def test_any_optimiser_trains_also_in_a_list_and_a_wrapper(make):
    module = Net()

    def work(group):
        rank = Rank(group, module)
        optimizer = make(
            [one for one in rank.module.parameters() if one.is_contiguous() and one.requires_grad]
        )
        ddp_ranks.compress(rank.ddp, optimizer=[SimpleNamespace(step=optimizer.step)])

        def closure():
            rank.module.zero_grad()
            (loss := rank.ddp(0, rank.rank)).backward()
            return loss

        for _ in range(6):
            optimizer.step(closure)
        assert rank.module(0, rank.rank) < 0.7 * module(0, rank.rank)
        return rank.weights

    assert torch.equal(*on_ranks(2, work))


@pytest.mark.parametrize("ratio", [0.05, 0.02, 1 / 15])
def test_a_saved_state_keeps_its_method_under_the_default_ratio(ratio):
    module = Net()

    def work(group):
        first = with_optimizer(group, module, ADAMW, ratio).train(range(2))
        state = first.state.state_dict()
        fresh = with_optimizer(group, module, ADAMW)
        used = with_optimizer(group, module, ADAMW).train([5, 6])
        others = [resume(first, one, state) for one in (fresh, used)]
        first.train([2, 3])
        for other in others:
            assert other.state.codec == Method.within(ratio).codec
            assert torch.equal(other.train([2, 3]).weights, first.weights)

    on_ranks(2, work)


def test_a_released_state_continues_as_a_new_run_of_its_method():
    gradients = torch.randn(2, 1, 4099, generator=torch.Generator().manual_seed(0))
    gradients[0] /= 100

    def work(group, *, is_released):
        module = nn.Linear(4099, 1, bias=False)
        nn.init.zeros_(module.weight)
        ddp = DistributedDataParallel(module, process_group=group)
        optimizer = SGD(module.parameters(), 1.0, 0.9, nesterov=True)
        if is_released:
            state = ddp_ranks.compress(ddp, optimizer=optimizer)
            released = {name: entry for name, entry in state.state_dict().items() if name != "method"}
            state.load_state_dict(released | {"codec": "OneBit(segments=None, block=64)"})
        else:
            state = ddp_ranks.compress(ddp, optimizer=optimizer, ratio=0.05)
        ddp(gradients[group.rank()]).sum().backward()
        optimizer.step()
        return module.weight.detach(), owed(state.state_dict())["weight"]

    resumed = on_ranks(2, partial(work, is_released=True))
    torch.testing.assert_close(resumed, on_ranks(2, partial(work, is_released=False)), rtol=0, atol=0)


@pytest.mark.parametrize(("before", "now", "make"), [(0.26, 1 / 15, SGD), (0.05, 1 / 7.5, RMSprop)])
def test_a_saved_method_that_misfits_the_ratio_or_the_optimiser_hands_over_its_residuals(before, now, make):
    module = Net()

    def work(group):
        first = with_optimizer(group, module, ADAMW, before)
        second = with_optimizer(group, module, make, now)
        second.state.load_state_dict(first.train([0]).state.state_dict())
        assert second.state.codec == Method.within(now).codec
        return first.state.state_dict(gather=True), (second.train([1]), second.state.state_dict(gather=True))

    results = on_ranks(2, work)
    assert_conserved([result for _, result in results], before=owed(results[0][0]))


@pytest.mark.parametrize(("steps", "hosts"), [(0, None), (1, "aabb")])
def test_a_method_that_only_some_ranks_have_loaded_is_an_error_on_all(steps, hosts):
    module = Net()

    def work(group):
        state = with_optimizer(group, module, ADAMW, 0.05).state.state_dict()
        rank = with_optimizer(group, module, ADAMW).train(range(steps))
        if rank.rank == 1:
            rank.state.load_state_dict(state)
        with pytest.raises(TransportError):
            rank.backward(1)

    on_ranks(4 if hosts else 2, work, hosts)
