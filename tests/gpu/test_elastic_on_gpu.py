"""Elastic runs on GPUs keep their commits in host memory, and recover onto the right devices."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest
import torch
from laws.training_laws import config
from support.dying_ranks import DEAD, Death, train_with_deaths
from test_split_training import MOMENTUM, assert_same_result

import hpc_fl
from hpc_fl.comm.membership_protocol import Rules
from hpc_fl.elastic.membership.coordinator import Coordinator
from hpc_fl.elastic.membership.worker import StoreMembership
from hpc_fl.errors import DeadRanksError

pytestmark = [
    pytest.mark.gpus(2),
    pytest.mark.filterwarnings("error::hpc_fl.core.multidevice.HostFallbackWarning"),
]

SPLIT = {"balance": "layers", "microbatches": 2}
CASES = {
    "one GPU": (3, {}),
    "stages": (2, {"parallel": SPLIT | {"devices": ["auto", "auto"]}}),
    "shards": (2, {"parallel": SPLIT | {"shards": 2}}),
    "ranks": (4, {"parallel": SPLIT | {"party_ranks": 2}}),
}


@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "split"), CASES.values(), ids=CASES)
def test_a_run_that_loses_rank_zero_matches_the_cpu(tmp_path, ranks, split):
    settings = {"rounds": 2, "parties": 3, "partition": "shuffle", "strategy": "fedavgm"}
    settings |= {"training": MOMENTUM | {"keep_optimizer": True}, "checkpoint": {"every": None}}
    run = train_with_deaths(ranks, config(**settings, **split), tmp_path / "run", {0: Death(1)})
    assert run.results[0] == DEAD
    assert [recovery["source"] for recovery in run.recoveries] == ["memory"]
    assert run.survivors
    assert_same_result(
        run.survivors, hpc_fl.train(config(**settings, device="cpu"), run_dir=tmp_path / "cpu")
    )


@pytest.mark.standin
def test_a_lost_worker_aborts_nccl_and_the_next_generation_connects_again():
    def total(rank, generation):
        with torch.cuda.device(rank):
            values = torch.ones(50_001, device=f"cuda:{rank}")
            generation.transport.allreduce(values)
            return generation.transport.nccl, int(values[0])

    # Without the minimum, the survivor would continue alone whenever it is heard before the spare.
    rules = Rules(silence=60, min_ranks=2)
    with ThreadPoolExecutor(2) as pool, ExitStack() as stack:
        coordinator = stack.enter_context(Coordinator("127.0.0.1", 2, rules))
        tickets = [replace(coordinator.ticket, slot=slot, spare=slot == 2) for slot in range(3)]
        workers = [stack.enter_context(closing(StoreMembership(ticket))) for ticket in tickets]
        first = list(pool.map(StoreMembership.form, workers[:2], timeout=120))
        assert list(pool.map(total, range(2), first, timeout=120)) == [(True, 2)] * 2
        waiting = pool.submit(total, 0, first[0])
        workers[1].close()
        with pytest.raises(DeadRanksError):
            waiting.result(120)
        second = list(pool.map(StoreMembership.form, workers[::2], timeout=120))
        assert [one.transport.size for one in second] == [len(second[0].workers)] * 2 == [2, 2]
        assert list(pool.map(total, range(2), second, timeout=120)) == [(True, 2)] * 2
