"""Misuse of ``ddp.compress``, and failures in the exchange."""

import gc
import pickle
import weakref

import pytest
import torch
from laws.ddp_ranks import MAIN, Net, Rank, on_ranks
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

import hpc_fl
from hpc_fl.compression import OneBit, TopK
from hpc_fl.errors import CodecError, ModelError, TransportError, WireError
from hpc_fl.optimizers.bucket_reductions import BucketReductions


def test_a_model_that_is_not_ddp_is_rejected():
    with pytest.raises(ModelError, match="needs a DistributedDataParallel module, but got Net"):
        hpc_fl.ddp.compress(Net(), "topk")


@pytest.mark.skipif(torch.__version__ < "2.8", reason="DDP itself rejects some of these")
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


def test_a_failure_on_one_rank_is_raised_by_backward_on_all(monkeypatch):
    module, reduce = Net(), BucketReductions.reduce

    def failing(self, bucket):
        if (self._transport.rank, bucket.number, self._call.number) == (1, 1, 2):
            raise WireError("a corrupt message")
        return reduce(self, bucket)

    def work(group):
        rank = Rank(group, module, MAIN["onebit"]).train(range(2))
        with pytest.raises(WireError if rank.rank == 1 else TransportError):
            rank.backward(2)
        group.barrier().wait()  # Rank 1 stays alive, so the others cannot have seen its sockets close.

    monkeypatch.setattr(BucketReductions, "reduce", failing)
    on_ranks(3, work)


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
