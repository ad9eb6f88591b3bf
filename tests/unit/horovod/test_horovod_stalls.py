"""Ranks that wait in different collectives get an error, as in Horovod, and do not hang."""

import threading
import time
from itertools import count
from types import SimpleNamespace

import pytest
import torch
from laws.horovod_ranks import on_ranks
from torch import nn

import hpc_fl.horovod as hvd
from hpc_fl.horovod.stalls import LIMIT_VARIABLE


def error_of(call, *arguments):
    with pytest.raises(hvd.HorovodInternalError) as raised:
        call(*arguments)
    return str(raised.value)


@pytest.mark.parametrize("asynchronous", [False, True])
def test_calls_of_different_names_fail_after_the_limit_and_so_do_later_ones(asynchronous, monkeypatch):
    """Requests age by 100 s with each look at the queues. The limit is too long to expire for a slow rank."""
    monkeypatch.setenv(LIMIT_VARIABLE, "1000")
    ticks = count(time.perf_counter(), 100)
    clock = SimpleNamespace(perf_counter=lambda: next(ticks), monotonic=time.monotonic, sleep=time.sleep)
    monkeypatch.setattr("hpc_fl.horovod.engine.time", clock)

    def reduce(name):
        x = torch.ones(3)
        return (
            hvd.synchronize(hvd.allreduce_async(x, name=name))
            if asynchronous
            else hvd.allreduce(x, name=name)
        )

    def work():
        if hvd.rank() == 2:
            return [error_of(hvd.join)] * 2
        return [error_of(reduce, f"loss {hvd.rank()}"), error_of(reduce, "equal")]

    for first, later in on_ranks(3, work):
        assert first == later
        assert f"in different collectives for longer than {LIMIT_VARIABLE}" in first


def test_an_asynchronous_call_fails_after_the_limit_if_another_rank_makes_none(monkeypatch):
    monkeypatch.setenv(LIMIT_VARIABLE, "0.1")
    failed = threading.Event()

    def work():
        if hvd.rank():
            assert failed.wait(50)
            hvd.world.engine_of(hvd.global_process_set)._timed_out = True  # Nobody is left to wait for.
            return None
        message = error_of(hvd.synchronize, hvd.allreduce_async(torch.ones(3), name="alone"))
        failed.set()
        return message

    assert "alone: not all ranks have made a call after 0.1 s" in on_ranks(2, work)[0]


def test_a_limit_that_is_no_number_is_named(monkeypatch):
    monkeypatch.setenv(LIMIT_VARIABLE, "1min")
    with pytest.raises(ValueError, match=f"{LIMIT_VARIABLE}: got '1min'"):
        hvd.init()


def train_with_a_retry(failing_layer, compression, overlap=True):
    """Train three layers. In the third step, rank 1 fails once before the gradients of ``failing_layer``."""
    net = nn.Sequential(nn.Identity(), *(nn.Linear(16, 16) for _ in range(3)))
    for one in net.parameters():
        nn.init.constant_(one, 0.1)
    sgd = torch.optim.SGD(net.parameters(), 0.01)
    optimizer = hvd.DistributedOptimizer(sgd, compression=compression, overlap=overlap)

    def fail(_):
        raise torch.OutOfMemoryError

    def backward(fails):
        optimizer.zero_grad()
        hidden = net[: failing_layer + 1](torch.full((1, 16), hvd.rank() + 1.0, requires_grad=True))
        if fails:
            hidden.register_hook(fail)
        net[failing_layer + 1 :](hidden).mean().backward()

    for step in range(4):
        try:
            backward(fails=(step, hvd.rank()) == (2, 1))
        except torch.OutOfMemoryError:
            backward(fails=False)
        optimizer.step()
    return nn.utils.parameters_to_vector(net.parameters())


@pytest.mark.parametrize(
    ("ranks", "layer", "compression"),
    [(2, 1, hvd.Compression.none), (3, 2, hvd.Compression.onebit()), (2, 0, hvd.Compression.fp16)],
)
def test_a_retry_on_one_rank_after_buckets_were_sent_fails_on_all(ranks, layer, compression, monkeypatch):
    monkeypatch.setenv("HOROVOD_FUSION_THRESHOLD", "1000")
    for message in on_ranks(ranks, lambda: error_of(train_with_a_retry, layer, compression)):
        assert "on some ranks only" in message
        assert "overlap=False" in message


def test_a_retry_works_without_overlap_as_the_error_advises(monkeypatch):
    monkeypatch.setenv("HOROVOD_FUSION_THRESHOLD", "1000")
    found = on_ranks(2, lambda: train_with_a_retry(1, hvd.Compression.none, overlap=False))
    before_any_gradient = on_ranks(2, lambda: train_with_a_retry(3, hvd.Compression.none))
    torch.testing.assert_close(found, before_any_gradient)
