"""Misuse of ``ddp.compress``, and failures in the exchange."""

import gc
import pickle
import threading
import weakref
from datetime import timedelta

import pytest
import torch
from laws import ddp_ranks
from laws.ddp_ranks import MAIN, Net, Rank, on_ranks
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

import hpc_fl
from hpc_fl.compression import OneBit, TopK
from hpc_fl.errors import CodecError, ModelError, TransportError, TransportTimeout, WireError
from hpc_fl.optimizers.buckets.reductions import BucketReductions


def test_a_model_that_is_not_ddp_is_rejected():
    with pytest.raises(ModelError, match="needs a DistributedDataParallel module, but got Net"):
        hpc_fl.ddp.compress(Net(), "topk")


def test_unsupported_modules_are_rejected_by_name():
    def work(group):
        hooked = Rank(group, Net()).ddp
        hooked.register_comm_hook(group, allreduce_hook)
        skipping = {"find_unused_parameters": True, "skip_all_reduce_unused_params": True}
        for ddp, message in (
            (Rank(group, Net(), None).ddp, "already called on this module"),
            (hooked, "already has a communication hook"),
            (Rank(group, nn.Sequential(nn.Embedding(5, 3, sparse=True))).ddp, "sparse gradients, which 0"),
            (Rank(group, nn.Embedding(5, 3, sparse=True)).ddp, "sparse gradients, which the module"),
            (Rank(group, nn.Linear(2, 2, dtype=torch.complex64)).ddp, "weight, bias is complex"),
            (Rank(group, Net(), **skipping).ddp, "skip_all_reduce_unused_params"),
        ):
            with pytest.raises(ModelError, match=message):
                hpc_fl.ddp.compress(ddp, "topk")

    on_ranks(1, work)


def test_an_invalid_codec_is_rejected_before_the_hook_is_registered():
    def work(group):
        rank = Rank(group, Net())
        for codec, message in (
            (TopK, "pass a codec such as"),
            ("top-k", "one of identity, .*topk"),
            ({"name": "topk", "ratio": 2}, "ratio: .*less than or equal to 1"),
            ({"name": "topk", "personal": True}, "personal"),
            (TopK(k=10**6), "k = 1000000 given; 1 to the model's"),
            (OneBit(segments=(3, 4)), "Leave out segments"),
        ):
            with pytest.raises(CodecError, match=message):
                hpc_fl.ddp.compress(rank.ddp, codec)
        assert not rank.ddp._comm_hooks

    on_ranks(1, work)


@pytest.mark.parametrize("other", [None, TopK(ratio=0.2)], ids=str)
def test_ranks_with_different_codecs_all_get_an_error(other):
    module = Net()

    def work(group):
        with pytest.raises(TransportError, match=r"codec: TopK\(ratio=0.1.* on rank 0, 2; .* on rank 1"):
            Rank(group, module, other if group.rank() == 1 else TopK(ratio=0.1))

    on_ranks(3, work)


def on_impatient_ranks(size, work):
    """Return ``work(group)`` of every rank, on new groups whose timeout the work may shorten."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ddp_ranks, "_GROUPS", {})
        return on_ranks(size, work)


def test_a_failure_on_one_rank_is_raised_there_and_by_the_others_at_the_groups_timeout(monkeypatch):
    module = Net()
    exchange = BucketReductions.exchange
    all_raised = threading.Barrier(3, timeout=30)

    def failing(self, bucket):
        if (self._transport.rank, bucket.number, self._call.number) == (1, 1, 2):
            raise WireError("a corrupt message")
        return exchange(self, bucket)

    def work(group):
        rank = Rank(group, module, MAIN["onebit"]).train(range(2))
        all_raised.wait()
        group._get_backend(torch.device("cpu"))._set_default_timeout(timedelta(seconds=1))
        with pytest.raises(WireError if rank.rank == 1 else TransportError) as raised:
            rank.backward(2)
        all_raised.wait()  # Rank 1 stays alive, so the others cannot have seen its sockets close.
        return raised.type

    monkeypatch.setattr(BucketReductions, "exchange", failing)
    assert TransportTimeout in on_impatient_ranks(3, work)


@pytest.mark.parametrize("reset", [False, True])
@pytest.mark.parametrize("codec", [None, "onebit"])
def test_the_backward_pass_after_an_interrupted_one_raises_and_a_new_wrapper_trains(codec, reset):
    module = Net()

    def work(group):
        rank = Rank(group, module, codec).train(range(2))
        hook = rank.module.conv.weight.register_hook(lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            rank.backward(2)
        hook.remove()
        if reset:
            rank.ddp.reducer._reset_state()
        with pytest.raises(
            (RuntimeError, TransportError), match="interrupted" if reset else "finished reduction"
        ):
            rank.backward(2)
        return Rank(group, module, codec).train(range(2)).weights

    assert torch.equal(*on_ranks(2, work))


def test_a_closed_state_refuses_another_step_and_lets_the_module_be_freed():
    def work(group):
        rank = Rank(group, Net(), "topk").train(range(2))
        assert pickle.loads(pickle.dumps(rank.ddp._comm_hooks))[0][1] is None  # as in a copy of the module
        rank.state.close()
        with pytest.raises(TransportError, match="after close"):
            rank.backward(2)
        return weakref.ref(rank.ddp)

    (ddp,) = on_ranks(1, work)
    gc.collect()
    assert ddp() is None
