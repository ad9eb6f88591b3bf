"""A split and the doctor notice a machine whose copies between GPUs deliver zeros."""

import os
from contextlib import nullcontext

import pytest
import torch
from laws import batch_runs
from torch.utils._python_dispatch import TorchDispatchMode

import hpc_fl
from hpc_fl.cluster import doctor
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.engine.session import Session
from hpc_fl.errors import HpcFlError
from hpc_fl.parallel import split
from hpc_fl.parallel.peer_copies import require_peer_copies

pytestmark = pytest.mark.gpus(2)

GPUS = [torch.device("cuda:0"), torch.device("cuda:1")]
X, _ = batch_runs.points(16, 0)
FAULT = "a copy from cuda:1 to cuda:0 delivers zeros"


class FaultyCopies(TorchDispatchMode):
    """Applies ``fault`` to each of this thread's copies from the second GPU to the first."""

    def __init__(self, fault=torch.Tensor.zero_):
        super().__init__()
        self.fault = fault

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if func is torch.ops.aten._to_copy.default and [result.device, args[0].device] == GPUS:
            self.fault(result)
        return result


def errors_with_a_faulty_last_rank(ranks, work):
    def on_rank(transport):
        machine = FaultyCopies() if transport.rank == ranks - 1 else nullcontext()
        with machine, pytest.raises(HpcFlError, match=FAULT) as caught:
            work(transport)
        return str(caught.value)

    return run_ranks(ranks, on_rank)


@pytest.mark.parametrize(
    ("parallel", "is_local"),
    [({"stages": 2, "trace": True}, False), ({"shards": 2}, False), ({"stages": 2, "trace": False}, True)],
)
def test_every_rank_of_a_run_ends_with_the_fault_of_one(parallel, is_local, tmp_path):
    parallel = parallel | {"devices": ["cuda:0", "cuda:1"]}  # With more GPUs, each rank would take others.
    settings = {"rounds": 1, "device": "cuda", "parallel": parallel, "telemetry": batch_runs.QUIET}
    parties = {"data": {"local": True}} if is_local else {"parties": 2, "partition": "shuffle"}
    config = hpc_fl.make_config(settings | parties)

    def train(transport):
        x, y = batch_runs.points(16, transport.rank if is_local else 0)
        data = hpc_fl.from_arrays("points", x.numpy(), y.numpy(), x.numpy(), y.numpy())
        Session(config, transport, model=batch_runs.mlp, dataset=data, run_dir=tmp_path).run()

    machine = "the machine of rank 1" if is_local else os.uname().nodename
    for error in errors_with_a_faulty_last_rank(2, train):
        assert f"on {machine}, " in error
        assert "IOMMU" in error


def test_the_fault_reaches_all_ranks_of_a_scripts_parties():
    def split_model(world):
        party = world.split(world.rank // 2)
        peers = world.split(world.rank % 2)
        split(batch_runs.mlp, X, stages=2, shards=2, devices=GPUS, party=party, peers=peers)

    assert len(set(errors_with_a_faulty_last_rank(4, split_model))) == 1


def test_the_gpu_from_which_the_stages_would_copy_a_module_is_checked_too():
    module = batch_runs.mlp().to(GPUS[1])
    with FaultyCopies(torch.Tensor.neg_), pytest.raises(HpcFlError, match="cuda:0 delivers wrong values"):
        split(module, X.to(GPUS[1]), devices=[GPUS[0], GPUS[0]])


def test_a_probe_that_fails_refuses_nothing():
    def out_of_memory(_):
        raise torch.OutOfMemoryError

    with FaultyCopies(out_of_memory):
        require_peer_copies(GPUS)


def test_the_probe_draws_no_random_numbers():
    before = [torch.get_rng_state(), *torch.cuda.get_rng_state_all()]
    require_peer_copies(GPUS)
    assert all(map(torch.equal, before, [torch.get_rng_state(), *torch.cuda.get_rng_state_all()]))


def test_the_doctor_names_the_fault():
    (finding,) = doctor._peer_copies()
    assert finding.ok
    with FaultyCopies():
        (finding,) = [finding for finding in doctor._torch() if finding.topic == "copies between GPUs"]
    assert FAULT in finding.found
    assert "IOMMU" in finding.advice
