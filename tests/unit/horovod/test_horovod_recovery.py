"""Horovod's elastic state when thread ranks die, and its encoding without pickle."""

import json
import threading
from collections import Counter, OrderedDict, deque, namedtuple
from pathlib import Path

import numpy as np
import pytest
import torch
from laws.horovod_ranks import on_ranks
from support.dying_ranks import DEAD, Death, Killed, on_dying_ranks
from support.grids import thinned
from torch import nn

from hpc_fl import horovod as hvd
from hpc_fl.comm import runtime
from hpc_fl.core.slots import as_bytes
from hpc_fl.errors import ConfigError, WireError
from hpc_fl.horovod import world
from hpc_fl.horovod.encoding import Decoder, Encoder


def round_trip(value, own=None):
    encoder = Encoder(own or {})
    tree = json.loads(json.dumps(encoder.encode(value, "state.x")))
    tensors = iter(encoder.tensors)
    return Decoder(own or {}, lambda data: data.copy_(as_bytes(next(tensors)))).decode(tree)


def test_supported_values_arrive_with_their_types():
    values = [
        *(None, True, 2**70, float("-inf"), "own", b"\0a", 1 + 2j, Path("a/b"), range(1, 9, 2)),
        *(["own", "model"], (1, [2]), {3}, frozenset("a"), deque([1], 4), Counter({30: 2})),
        *(OrderedDict(b=1, a=2), {(1, 2): None, 0: {}}, torch.Size([2]), torch.bfloat16, torch.device("cpu")),
        *(np.float32(0.1), np.arange(6).reshape(2, 3).T, np.zeros((0, 2)), np.array(["ab"])),
        *(np.random.RandomState(0).get_state(), torch.tensor(1.5).bfloat16(), torch.arange(6).view(2, 3).T),
        *(torch.empty(0), torch.empty(2, device="meta")),
        *(nn.Parameter(torch.ones(2)), torch.ones(1, requires_grad=True), torch.tensor([True])),
    ]  # fmt: skip
    for value, received in zip(values, round_trip(values), strict=True):
        assert (type(received), repr(received)) == (type(value), repr(value))


def test_an_object_that_every_rank_has_is_sent_by_name():
    model = nn.Linear(1, 1)
    assert round_trip({"best": [model]}, {"model": model})["best"][0] is model


@pytest.mark.parametrize(
    "value",
    [object(), namedtuple("Pair", "a b")(1, 2), np.array([None]), torch.ones(1).to_sparse()],
)
def test_a_value_that_needs_pickle_is_refused_by_name(value):
    with pytest.raises(ConfigError, match=rf"^state\.x\['a'\]\[0\] is a {type(value).__name__}"):
        round_trip({"a": [value]})


def test_a_cycle_is_refused():
    cycle = []
    cycle.append(cycle)
    with pytest.raises(ConfigError, match=r"state\.x contains itself"):
        round_trip(cycle)


@pytest.mark.parametrize("tree", [["eval", "1"], ["own", "absent"], ["array", 0, "|O", [1], True], {}])
def test_a_tree_of_another_kind_is_refused(tree):
    with pytest.raises(WireError):
        Decoder({}, lambda _: None).decode(tree)


@pytest.fixture
def survive(monkeypatch):
    class PerThread(threading.local):
        world = None

    def run(size, work, deaths):
        def rank(transport):
            world.begin(transport)
            try:
                return work(transport)
            finally:  # The thread would end with a real rank's process.
                if world._Current.world is not None:
                    for engine in world._Current.world.engines.values():
                        engine.abandon()

        return on_dying_ranks(size, rank, deaths)

    monkeypatch.setattr(world, "_Current", PerThread())
    monkeypatch.setattr(runtime, "set_threads", lambda *_: None)
    return run


@pytest.mark.slow
def test_a_death_at_any_message_leaves_the_survivors_with_one_state(survive):
    @hvd.elastic.run
    def train(state, steps):
        while len(state.sums) < steps:
            state.sums.append(int(hvd.allreduce(torch.ones(1), op=hvd.Sum)))
            state.commit()
        return state.sums

    def work(_):
        state = hvd.elastic.ObjectState(sums=[])
        train(state, 2)
        return train(state, 4)

    for message in thinned(range(0, 200, 3), 2):
        victim, first, second = survive(3, work, {0: Death(1, message)})
        assert first == second == sorted(first, reverse=True)
        assert (len(first), first[0]) == (4, 3)
        if victim != DEAD:
            break
    assert 10 < message < 199


def test_survivors_continue_from_the_newest_commit_even_if_rank_0_lacks_it(survive):
    def work(transport):
        @hvd.elastic.run
        def train(state):
            if hvd.size() == 3:
                if transport.rank == 1:
                    state.step = 7
                    state.commit()
                hvd.barrier()
                if transport.rank == 2:
                    transport.leave()
                    raise Killed
                hvd.barrier()
            state.commit()
            return hvd.rank(), int(hvd.allreduce(torch.tensor(state.step), op=hvd.Min))

        return train(hvd.elastic.ObjectState(step=0))

    assert survive(3, work, {}) == [(0, 7), (1, 7), DEAD]


def test_the_script_can_catch_its_own_exception_and_continue():
    def work():
        with pytest.raises(KeyError, match="early stop"):
            hvd.elastic.run(lambda _: {}["early stop"])(hvd.elastic.ObjectState())
        return int(hvd.allreduce(torch.ones(1), op=hvd.Sum))

    assert on_ranks(2, work) == [2, 2]


def test_the_function_may_shut_down_itself(survive):
    @hvd.elastic.run
    def train(_):
        rank = hvd.rank()
        hvd.shutdown()
        return rank

    assert survive(2, lambda _: train(hvd.elastic.ObjectState()), {}) == [0, 1]


def test_an_optimiser_steps_after_two_broadcasts_of_its_state():
    def work():
        model = nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=1.0)
        before = model.weight.clone()
        for _ in range(2):
            hvd.broadcast_optimizer_state(optimizer, 0)
        optimizer.step()
        return torch.equal(model.weight, before)

    assert on_ranks(2, work) == [True, True]


def test_values_that_start_as_none_are_committed_restored_and_synchronised():
    def work():
        state = hvd.elastic.TorchState(best=None)
        model = nn.Linear(1, 1, bias=False)
        state.best = 0.4
        state.restore()
        assert state.best is None
        state.model, state.best = model, hvd.rank() + 1
        nn.init.constant_(model.weight, state.best)
        state.sync()
        state.best = nn.init.zeros_(model.weight)
        state.restore()
        return state.best, model.weight.item(), state.model is model, state.optimizer

    assert on_ranks(2, work) == [(1, 1.0, True, None)] * 2


@pytest.mark.parametrize("compression", ["none", "fp16"])
@pytest.mark.parametrize(("lost_at", "lagging"), [(2, False), (3, False), (2, True), (3, True)])
def test_gradients_return_to_the_commit_also_in_an_accumulation(survive, compression, lost_at, lagging):
    """Steps have two passes. A lagging rank misses the last commit, and gets the gradients of rank 0."""

    def work(transport):
        model = nn.Linear(1, 1, bias=False)
        outside = nn.Parameter(torch.zeros(1))
        nn.init.zeros_(model.weight)
        first, second = (
            hvd.DistributedOptimizer(
                torch.optim.SGD([one], lr=1), None, getattr(hvd.Compression, compression), 2
            )
            for one in (model.weight, outside)
        )

        @hvd.elastic.run
        def train(state):
            while state.passes < 4:
                if hvd.size() == 3 and state.passes == lost_at:
                    hvd.barrier()
                    if transport.rank == 2:
                        transport.leave()
                        raise Killed
                (-(2**state.passes) * (model.weight + outside).sum()).backward()
                state.passes += 1
                if hvd.size() == 3 and state.passes > lost_at:
                    hvd.barrier()
                if state.passes % 2 == 0:
                    for optimizer in (first, second):
                        optimizer.step()
                        optimizer.zero_grad()
                if not (lagging and transport.rank == 1 and state.passes == lost_at):
                    state.commit()

        train(hvd.elastic.TorchState(model, first, second=second, passes=0))
        return model.weight.item(), outside.item()

    assert survive(3, work, {}) == [pytest.approx((15, 15), abs=0.02)] * 2 + [DEAD]


def test_a_commit_keeps_no_copy_of_gradients_that_a_step_has_applied():
    def work():
        model = nn.Linear(1, 1)
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1))
        model(torch.ones(1)).backward()
        optimizer.step()
        hvd.elastic.TorchState(model, optimizer).restore()
        return model.weight.grad

    assert on_ranks(2, work) == [None, None]


def test_a_value_that_starts_as_none_may_become_a_loss_with_its_graph():
    def script():
        weight = torch.ones((), requires_grad=True)
        state = hvd.elastic.ObjectState(losses=None)
        state.losses = [2 * weight]
        state.commit()
        state.losses.append(3 * weight)
        state.restore()
        return [float(loss) for loss in state.losses]

    assert on_ranks(1, script) == [[2.0]]
