"""What closes a round, on any number of ranks. Every rank calls each law with its transport."""

import json
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import torch
from laws.training_laws import config

from hpc_fl.collectives import DenseAllreduce
from hpc_fl.comm.control import allgather_bytes
from hpc_fl.comm.transport import Transport
from hpc_fl.exchange import DenseExchange, ExchangeResult, Updates
from hpc_fl.rounds import RoundDeadline
from hpc_fl.session import Session
from hpc_fl.telemetry import Ledger
from hpc_fl.training.executor import Trained

N, PARTIES = 5, 12


def train(ids: Sequence[int], begun: list[int], group: int, seconds: float) -> Iterator[Trained]:
    """Parties that finish ``group`` at a time, each after ``seconds``; party i brings i and weighs i + 1."""
    for first in range(0, len(ids), group):
        here = ids[first : first + group]
        begun += here
        time.sleep(seconds)
        numbers = np.array(here)
        update = torch.from_numpy(numbers).float()[:, None].expand(-1, N).clone()
        yield Trained(tuple(here), update, torch.ones(len(here)), numbers + 1, numbers)


def round_of(
    transport: Transport, clock: RoundDeadline, group: int = 1, seconds: float = 0.0
) -> tuple[ExchangeResult, set[int], set[int]]:
    """A round's result, and of all ranks the parties that count and those that began."""
    exchange = DenseExchange(
        transport, DenseAllreduce(transport, Ledger()), lengths={"x": N}, device=torch.device("cpu")
    )
    begun: list[int] = []
    came: list[int] = []

    def updates() -> Iterator[Updates]:
        hosted = range(transport.rank, PARTIES, transport.size)
        for trained in clock(train(hosted, begun, group, seconds)):
            came.extend(trained.party_ids)
            weights = trained.samples.astype(np.float32)
            yield Updates(trained.party_ids, {"x": trained.update}, weights, trained.loss)

    mixed = exchange(updates(), total=float(sum(range(1, PARTIES + 1))))
    assert set(clock.late) == set(begun) - set(came)
    found = [json.loads(one) for one in allgather_bytes(transport, json.dumps([came, begun]).encode())]
    counted, all_begun = ({party for one in found for party in one[place]} for place in (0, 1))
    if counted:
        mean = sum(party * (party + 1) for party in counted) / sum(party + 1 for party in counted)
        torch.testing.assert_close(mixed.buffers["x"], torch.full((N,), mean))
    assert mixed.parties == len(counted)
    return mixed, counted, all_begun


def law_exactly_the_first_count(transport: Transport) -> None:
    """In every round, whether parties finish at the same moment, one by one or in groups."""
    for first in (1, 2, 5, PARTIES):
        clock = RoundDeadline(transport, first=first)
        for group in (1, 3, PARTIES):
            for seconds in (0.0, 0.001 * transport.rank):
                _, counted, begun = round_of(transport, clock, group, seconds)
                assert len(counted) == first
                assert len(begun) <= first + group * transport.size
        clock.close()


def law_nobody_waits_for_more_than_there_are(transport: Transport) -> None:
    clock = RoundDeadline(transport, first=PARTIES + 1)
    assert round_of(transport, clock)[1] == set(range(PARTIES))
    clock.close()


def law_a_whole_cohort_is_the_rule(transport: Transport) -> None:
    assert round_of(transport, RoundDeadline(transport))[1] == set(range(PARTIES))


def law_after_the_deadline_nobody_counts_and_nothing_fails(transport: Transport) -> None:
    """The last rank is slow."""
    slow = transport.rank == transport.size - 1
    clock = RoundDeadline(transport, within=1.0)
    mixed, counted, begun = round_of(transport, clock, seconds=1.5 if slow else 0.0)
    expected = {party for party in range(PARTIES) if party % transport.size != transport.size - 1}
    assert counted == expected
    assert begun == expected | {transport.size - 1}
    assert mixed.left_out == ()


def law_those_that_come_too_late_keep_their_state(transport: Transport, folder: Path) -> None:
    changes = {
        "model": {"name": "laws.batchnorm:make"},
        "training": {"batch_size": 10, "epochs": 1, "buffers": {"*.running_mean": "local"}},
        "partition": "shuffle",
        "cohort": {"name": "all", "first": 2},
    }
    session = Session(config(**changes), transport, run_dir=folder / "run")
    _, mixed = session.federation.step()
    kept = session.federation.rounds.state().parties
    trained = [party for party, state in kept.items() if any(name.startswith("buffer.") for name in state)]
    found = [json.loads(one) for one in allgather_bytes(transport, json.dumps(trained).encode())]
    assert mixed.parties == sum(map(len, found)) == 2
    session.close()


def law_chance_says_who_is_cut_off(transport: Transport, folder: Path, executor: str) -> None:
    """Not ids: trained one by one or side by side, every party counts in about every other round."""
    changes = {
        "parties": 8,
        "partition": "shuffle",
        "model": "logistic",
        "training": {"batch_size": 20, "epochs": 1, "executor": executor},
        "cohort": {"name": "all", "first": 4},
    }
    session = Session(config(**changes), transport, run_dir=folder)
    rounds = [session.federation.step()[1].counted for _ in range(24)]
    session.close()
    assert all(len(counted) == 4 for counted in rounds)
    assert all(4 <= sum(party in counted for counted in rounds) <= 20 for party in range(8)), rounds


LAWS = [
    law_exactly_the_first_count,
    law_nobody_waits_for_more_than_there_are,
    law_a_whole_cohort_is_the_rule,
    law_after_the_deadline_nobody_counts_and_nothing_fails,
]
