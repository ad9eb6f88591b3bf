"""Gossip through hvd.DistributedOptimizer: frozen layers, mixed gradients and codecs. Ranks are threads."""

import copy

import pytest
import torch
from laws.horovod_ranks import on_ranks
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.optim import SGD, AdamW

from hpc_fl import horovod as hvd

COMPENSATED = hvd.Compression.compensated()
COMPRESSIONS = {
    "dense": hvd.Compression.none,
    "onebit": hvd.Compression.onebit(),
    "topk": hvd.Compression.topk(0.1),
    "compensated": COMPENSATED,
    "compensated, 1 bit": hvd.Compression.compensated(0.05),
}


def network(width=9):
    model = nn.Sequential(nn.Linear(7, width), nn.Tanh(), nn.Linear(width, width), nn.Linear(width, 3))
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.3, generator=generator)
    return model


def loss_of(model, step, rank=None):
    seed = 10 * step + (hvd.rank() if rank is None else rank)
    x = torch.randn(5, 7, generator=torch.Generator().manual_seed(seed))
    return nn.functional.cross_entropy(model(x), x[:, :3].argmax(1))


def train(model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, step).backward()
        optimizer.step()


def values(module):
    return parameters_to_vector(module.parameters()).detach()


def equal_everywhere(module):
    everyone = hvd.allgather(values(module)[None])
    return bool((everyone == everyone[0]).all())


def gossiping(optimizer, compression=hvd.Compression.none, topology="ring"):
    return hvd.DistributedOptimizer(optimizer, compression=compression, topology=topology)


@pytest.mark.parametrize("compression", COMPRESSIONS)
def test_swapped_and_added_layers_are_mixed_and_frozen_ones_do_not_move(compression):
    def work():
        model = network()
        first = model[0]
        middle = model[2]
        last = model[3]
        optimizer = gossiping(
            AdamW([*first.parameters(), *middle.parameters()], 0.01), COMPRESSIONS[compression], "exponential"
        )
        for phase, active in enumerate([[first], [middle], [], [first], [last]]):
            if active == [last]:
                optimizer.add_param_group({"params": last.parameters()})
            before = {layer: values(layer.requires_grad_(layer in active)) for layer in (first, middle, last)}
            if active:
                train(model, optimizer, range(3 * phase, 3 * phase + 3))
            else:
                optimizer.zero_grad()
                optimizer.step()
            assert [layer for layer in before if not torch.equal(values(layer), before[layer])] == active
        assert not equal_everywhere(first)
        optimizer.consensus()
        assert equal_everywhere(model)
        before = values(first)
        train(model, optimizer, [20])
        optimizer.consensus()
        assert torch.equal(values(first), before)

    on_ranks(5, work)


def test_gossip_on_a_complete_graph_follows_swapped_layers_like_allreduce():
    def run(topology):
        model = network()
        optimizer = gossiping(SGD(model.parameters(), 0.1), topology=topology)
        for step in range(6):
            model[0].requires_grad_(step % 4 < 2)
            model[2].requires_grad_(step % 4 >= 2)
            train(model, optimizer, [step])
        return values(model)

    on_ranks(3, lambda: torch.testing.assert_close(run("ring"), run(None)))


def test_consensus_covers_a_frozen_layer_that_steps_on_an_old_gradient_also_in_a_copy():
    def work():
        model = network()
        optimizer = gossiping(SGD(model.parameters(), 0.1))
        loss_of(model, 0).backward()
        model[0].requires_grad_(False)
        optimizer.step()
        model, optimizer = copy.deepcopy((model, optimizer))
        optimizer.consensus()
        assert equal_everywhere(model)

    on_ranks(2, work)


@pytest.mark.parametrize("compression", ["dense", "compensated"])
def test_a_swap_on_one_rank_raises_on_all_ranks_and_training_can_continue(compression):
    def work():
        model = network(7)  # The swapped layers have equal shapes.
        model[2].requires_grad_(False)
        optimizer = gossiping(SGD(model.parameters(), 0.1), COMPRESSIONS[compression])
        train(model, optimizer, [0])
        model[0].requires_grad_(hvd.rank() != 1)
        model[2].requires_grad_(hvd.rank() == 1)
        with pytest.raises(ValueError, match="the ranks train different parameters"):
            train(model, optimizer, [1, 2])
        with pytest.raises(hvd.HorovodInternalError, match="numbers of the trainable parameters"):
            train(model, optimizer, [3])
        train(model.requires_grad_(True), optimizer, [4])
        optimizer.consensus()
        assert equal_everywhere(model)

    on_ranks(5, work)


def test_an_added_layer_that_differs_between_ranks_is_refused():
    def work():
        model = network()
        optimizer = gossiping(SGD(model[0].parameters(), 0.1))
        train(model, optimizer, [0])
        nn.init.constant_(model[3].bias, hvd.rank())
        optimizer.add_param_group({"params": model[3].parameters()})
        with pytest.raises(ValueError, match="call broadcast_parameters first"):
            train(model, optimizer, [1])

    on_ranks(2, work)


def test_one_rank_can_repeat_a_step_whose_closure_failed():
    def work():
        model = network()
        optimizer = gossiping(SGD(model.parameters(), 0.1), COMPENSATED)
        if hvd.rank():
            with pytest.raises(ZeroDivisionError):
                optimizer.step(lambda: 1 / 0)
        train(model, optimizer, [0, 1])
        optimizer.consensus()

    on_ranks(2, work)


@pytest.mark.parametrize("topology", ["ring", "one_peer_exponential"])
def test_mixed_gradients_keep_their_mean_and_come_closer(topology):
    def work():
        model = network(33)
        some = nn.Parameter(torch.ones(3))
        unused = nn.Parameter(torch.ones(5))
        optimizer = gossiping(AdamW([unused, *model.parameters(), some]), COMPENSATED, topology)
        (loss_of(model, 0) + (some.sum() if hvd.rank() == 0 else 0)).backward()
        own = hvd.allgather(parameters_to_vector(one.grad for one in model.parameters())[None])
        optimizer.step()
        mixed = hvd.allgather(parameters_to_vector(one.grad for one in model.parameters())[None])
        torch.testing.assert_close(mixed.mean(0), own.mean(0))
        assert mixed.var(0).sum() < 0.75 * own.var(0).sum()
        assert unused.grad is None
        return some.grad is not None

    assert on_ranks(5, work) == [True, True, False, False, topology == "ring"]


@pytest.mark.parametrize("fused", [False, True])
def test_compensated_gossip_takes_the_same_steps_with_closures_and_scalers(fused):
    def run(how):
        model = network()
        optimizer = gossiping(AdamW(model.parameters(), 0.01, fused=fused), COMPENSATED)
        scaler = torch.amp.GradScaler("cpu", 4.0 ** (hvd.rank() + 1), enabled="scaler" in how)
        for step in range(3):

            def closure(step=step):
                optimizer.zero_grad()
                scaler.scale(loss := loss_of(model, step)).backward()
                if how == "scaler, unscaled first":
                    scaler.unscale_(optimizer)
                return loss

            if how == "closure":
                assert optimizer.step(closure).isfinite()
            else:
                closure()
                scaler.step(optimizer)
                scaler.update()
        return values(model)

    def work():
        plain = run("plain")
        for how in ("closure", "scaler", "scaler, unscaled first"):
            assert torch.equal(run(how), plain), how

    on_ranks(3, work)


def test_an_overflow_on_one_rank_reaches_no_neighbour():
    def work():
        model = network()
        optimizer = gossiping(AdamW(model.parameters(), 0.01, fused=True), COMPENSATED)
        scaler = torch.amp.GradScaler("cpu", 4.0)
        for step in range(3):
            optimizer.zero_grad()
            scaler.scale(loss_of(model, step) * (torch.inf if step == hvd.rank() == 1 else 1)).backward()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
        assert values(model).isfinite().all()
        return scaler.get_scale(), int(optimizer.state[model[0].bias]["step"])

    assert on_ranks(3, work) == [(4, 3), (2, 2), (4, 3)]


@pytest.mark.parametrize("compression", ["onebit", "topk"])
def test_compressed_one_peer_gossip_gives_each_rank_what_the_others_learn(compression):
    """Each rank trains on one class, and is scored on all."""
    x = torch.randn(301, 7, generator=torch.Generator().manual_seed(0))
    y = x[:, :3].argmax(1)

    def own_loss(*gossip):
        model = network(33)
        optimizer = AdamW(model.parameters(), 0.01, fused=True)
        optimizer = gossiping(optimizer, *gossip) if gossip else optimizer
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 40)
        mine = y == hvd.rank()
        for _ in range(40):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x[mine]), y[mine]).backward()
            optimizer.step()
            schedule.step()
        return nn.functional.cross_entropy(model(x), y).item()

    found = on_ranks(3, lambda: (own_loss(COMPRESSIONS[compression], "one_peer_exponential"), own_loss()))
    assert all(mixed < 0.2 * alone for mixed, alone in found), found


@pytest.mark.parametrize("compression", ["dense", "compensated"])
def test_a_join_after_equally_many_steps_changes_nothing(compression):
    def work(joins):
        model = network()
        optimizer = gossiping(AdamW(model.parameters(), 0.01), COMPRESSIONS[compression])
        for epoch in range(2):
            train(model, optimizer, range(2 * epoch, 2 * epoch + 2))
            for _ in range(joins):
                assert hvd.rank() or hvd.allreduce(torch.ones(1), op=hvd.Sum) == 1
                hvd.join()
        return values(model)

    torch.testing.assert_close(on_ranks(4, lambda: work(2)), on_ranks(4, lambda: work(0)), rtol=0, atol=0)


@pytest.mark.parametrize("more", [1, 3])
def test_a_join_after_unequal_steps_is_an_error_on_all_ranks(more, monkeypatch):
    # The shutdown would hide the timeout of a vote that no rank has answered.
    monkeypatch.setattr("hpc_fl.horovod.neighbourhood.TransportError", ())

    def work():
        model = network()
        for steps in (1, 2 + more * (hvd.rank() == 1)):
            train(model, gossiping(SGD(model.parameters(), 0.1), COMPENSATED), range(steps))
        hvd.join()

    def fails():
        with pytest.raises(ValueError, match="same number of batches"):
            work()

    on_ranks(3, fails)


def test_a_second_optimizer_starts_from_the_mean_of_the_first_ones_gossip():
    def work(consensus):
        model = network()
        train(model, first := gossiping(AdamW(model[3].parameters(), 0.01), COMPENSATED), range(3))
        if consensus:
            first.consensus()
        train(model, gossiping(SGD(model.parameters(), 0.0), COMPENSATED), range(1))
        return values(model)

    torch.testing.assert_close(on_ranks(3, lambda: work(False)), on_ranks(3, lambda: work(True)))


@pytest.mark.parametrize("topology", [None, "ring"])
def test_the_original_optimizer_shares_a_state_that_the_wrapper_has_loaded(topology):
    def work():
        model = network()
        wrapper = gossiping(original := AdamW(model.parameters()), topology=topology)
        for step in range(2):
            wrapper.load_state_dict(copy.deepcopy(wrapper.state_dict()))
            train(model, wrapper, [step])
        return original.state_dict()["state"][0]["step"]

    assert on_ranks(2, work) == [2, 2]


@pytest.mark.parametrize("compression", COMPRESSIONS)
def test_weights_that_are_loaded_and_broadcast_stay(compression):
    def work():
        model = network(40)
        optimizer = gossiping(SGD(model.parameters(), 0.3), COMPRESSIONS[compression])
        train(model, optimizer, range(20))
        model.load_state_dict(network(40).state_dict())
        hvd.broadcast_parameters(model.state_dict(), 0)
        optimizer.param_groups[0]["lr"] = 1e-7
        train(model, optimizer, range(5))
        torch.testing.assert_close(values(model), values(network(40)), rtol=0, atol=1e-5)

    on_ranks(3, work)


def test_a_broadcast_of_other_tensors_leaves_the_gossip_alone():
    def work(broadcasts):
        model = network()
        optimizer = gossiping(SGD(model.parameters(), 0.3), COMPRESSIONS["topk"])
        for step in range(4):
            train(model, optimizer, [step])
            if broadcasts:
                hvd.broadcast_parameters(network().state_dict(), 0)
        return values(model)

    assert torch.equal(on_ranks(3, lambda: work(True))[1], on_ranks(3, lambda: work(False))[1])
