"""Workers that are threads join a real coordinator on loopback."""

import json
import socket
import stat
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

import numpy as np
import pytest
import torch
from support.jobs import wait_until
from torch import nn

import hpc_fl
from hpc_fl.checkpoint import Snapshot
from hpc_fl.comm.launchers import device_rank
from hpc_fl.comm.membership_protocol import Rules, Ticket
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.elastic.failures import Failures
from hpc_fl.elastic.loop import Attempt, Verdict
from hpc_fl.elastic.membership.base import RunEndedError
from hpc_fl.elastic.membership.coordinator import Coordinator
from hpc_fl.elastic.membership.worker import StoreMembership
from hpc_fl.elastic.replicas import Replicas
from hpc_fl.engine.session.stopped import STOPS
from hpc_fl.errors import ConfigError, DeadRanksError

LIMIT = 120
PATIENT = Rules(silence=60, wait=LIMIT)


@pytest.fixture
def stack():
    with ExitStack() as entered:
        yield entered


def start(stack, ranks, said=None):
    """Return a coordinator, its founders, and a function that calls another on some workers at once."""
    pool = stack.enter_context(ThreadPoolExecutor(8))
    coordinator = stack.enter_context(
        Coordinator("127.0.0.1", ranks, PATIENT, ([] if said is None else said).append)
    )
    tickets = [replace(coordinator.ticket, slot=slot) for slot in range(ranks)]
    workers = [stack.enter_context(closing(StoreMembership(one, {"seed": 1}))) for one in tickets]
    stack.callback(coordinator.close)  # first, so that no thread waits for ever
    return coordinator, workers, lambda call, items: list(pool.map(call, items, timeout=LIMIT))


def count_ranks(generation):
    values = np.ones(100_000, np.float32)  # long enough for the ring
    generation.transport.allreduce(values)
    return int(values[0])


def commit(pair):
    (worker, generation), replicas = pair, Replicas()
    replicas.locate(generation.transport, generation)
    return Attempt(generation.transport, generation, worker, replicas, Failures(worker)).commit(Snapshot(1))


def test_the_loss_of_a_worker_wakes_the_others_which_regroup(stack):
    _, workers, each = start(stack, 3)
    first = each(StoreMembership.form, workers)
    assert each(count_ranks, first) == [3, 3, 3]
    workers[0].close()
    with pytest.raises(DeadRanksError):
        each(count_ranks, first[1:])
    second = each(StoreMembership.form, workers[1:])
    assert list(second[0].workers) == [worker.name for worker in workers[1:]]
    assert each(count_ranks, second) == [2, 2]


def test_closing_ends_the_wait_for_a_generation(stack):
    pool = stack.enter_context(ThreadPoolExecutor(1))
    coordinator, workers, each = start(stack, 2)
    spare = stack.enter_context(closing(StoreMembership(replace(coordinator.ticket, spare=True))))
    each(StoreMembership.form, workers)
    waiting = pool.submit(spare.form)
    spare.close()
    with pytest.raises(RunEndedError, match="closed its membership"):
        waiting.result(LIMIT)


def test_the_largest_exit_code_ends_the_run_also_for_a_spare(stack):
    coordinator, workers, each = start(stack, 2)
    spare = stack.enter_context(closing(StoreMembership(replace(coordinator.ticket, spare=True))))
    each(StoreMembership.form, workers)

    def finish(rank):
        with suppress(DeadRanksError):  # The other worker may have finished and left a moment earlier.
            workers[rank].finish(75 * rank)

    each(finish, range(2))
    with pytest.raises(RunEndedError) as ended:
        spare.form()
    assert (ended.value.code, ended.value.finished) == (75, True)
    wait_until(lambda: coordinator.code == 75)


@pytest.mark.parametrize(
    ("signalled", "verdict"), [(1, Verdict(True, None, True)), (2, Verdict(stop="SIGTERM"))]
)
def test_signalled_workers_leave_unless_too_few_would_stay(stack, signalled, verdict):
    _, workers, each = start(stack, 3)
    generations = each(StoreMembership.form, workers)
    for worker in workers[:signalled]:
        worker.leaving = lambda: "SIGTERM"
    assert each(commit, zip(workers, generations, strict=True))[0] == verdict
    with pytest.raises(RunEndedError, match="leaves the run because of SIGTERM"):
        workers[0].form()


def test_the_only_worker_hands_over_to_a_spare_before_it_leaves(stack):
    pool = stack.enter_context(ThreadPoolExecutor(1))
    coordinator, (old,), each = start(stack, 1)
    spare = stack.enter_context(closing(StoreMembership(replace(coordinator.ticket, spare=True))))
    first = old.form()
    waiting = pool.submit(spare.form)
    wait_until(lambda: old.spares == 1)
    old.leaving = lambda: "SIGTERM"
    assert commit((old, first)) == Verdict(True, None, True)
    assert (
        each(commit, [(old, old.form()), (spare, waiting.result(LIMIT))]) == [Verdict(True, None, True)] * 2
    )
    with pytest.raises(RunEndedError, match="SIGTERM"):
        old.form()
    old.close()
    assert list(spare.form().workers) == [spare.name]


def test_a_joiner_takes_its_local_rank_or_else_a_gpu_that_no_worker_has(stack, monkeypatch):
    coordinator = stack.enter_context(Coordinator("127.0.0.1", 1, PATIENT))
    found = []
    for given in ("1", "", "", "7"):
        monkeypatch.setenv("LOCAL_RANK", given)
        stack.enter_context(closing(StoreMembership(coordinator.ticket)))
        found.append(device_rank(1))
    assert found == [1, 0, 2, 7]


def test_a_group_outlives_the_store_but_cannot_change(stack):
    coordinator, workers, each = start(stack, 2)
    generations = each(StoreMembership.form, workers)
    each(count_ranks, generations)
    coordinator.close()
    wait_until(lambda: all(worker.store_lost for worker in workers))
    assert each(count_ranks, generations) == [2, 2]
    with pytest.raises(RunEndedError, match="the launcher, which holds the store, has exited"):
        workers[0].form()


@pytest.mark.parametrize(
    ("secret", "facts", "reason"),
    [
        ("00", {"seed": 1}, "its secret is not the run's"),
        (None, {"seed": 2}, "its seed is 2, but the run has 1"),
        (None, {"version of hpc_fl": "0.0.1"}, "its version of hpc_fl is 0.0.1, but the run has"),
    ],
)
def test_a_misfit_is_refused_by_name_and_the_group_stays(stack, secret, facts, reason):
    said = []
    coordinator, workers, each = start(stack, 1, said)
    each(StoreMembership.form, workers)
    with pytest.raises(ConfigError, match=rf"process \d+ on \S+ was refused: {reason}") as refused:
        StoreMembership(replace(coordinator.ticket, secret=secret or coordinator.ticket.secret), facts)
    assert said == [str(refused.value)]
    assert not workers[0].broken
    assert not workers[0].joining


@pytest.mark.parametrize(
    "data", [b"GET / HTTP/1.1\r\n\r\n", b"[1]\n", b'{"proof": 1}\n', b"[" * 100_000 + b"\n"], ids=range(4)
)
def test_a_program_that_is_no_worker_is_disconnected(stack, data):
    coordinator, workers, each = start(stack, 1)
    with socket.create_connection((coordinator.ticket.address, coordinator.ticket.port), LIMIT) as stranger:
        stranger.sendall(data)
        assert json.loads(stranger.makefile().read()).keys() == {"challenge"}
    assert each(count_ranks, each(StoreMembership.form, workers)) == [1]


def test_a_ticket_is_private_and_a_bad_one_is_explained(tmp_path):
    ticket = Ticket("127.0.0.1", 1, "secret", config={"rounds": 2})
    with pytest.raises(ConfigError, match="only while it trains with --elastic"):
        Ticket.read(tmp_path)
    ticket.write(file := tmp_path / "elastic.json")
    assert (Ticket.read(tmp_path), stat.S_IMODE(file.stat().st_mode)) == (ticket, 0o600)
    assert "secret" not in repr(ticket)
    file.write_text('{"address": 5}')
    with pytest.raises(ConfigError, match="is damaged"):
        Ticket.read(file)


def test_a_ticket_of_a_run_that_has_ended_is_explained():
    with Coordinator("127.0.0.1", 1) as coordinator:
        pass
    with pytest.raises(ConfigError, match="no elastic run answers"):
        StoreMembership(coordinator.ticket)


@pytest.mark.slow
def test_only_a_joiner_with_the_runs_model_data_and_configuration_trains(stack, tmp_path, monkeypatch):
    x = np.random.default_rng(0).normal(size=(90, 5)).astype(np.float32)
    y = (x[:, 0] > 0).astype(np.int64)
    quiet = {"progress": False, "tensorboard": False, "report": False}
    tree = {"rounds": 10**6, "parties": 5, "strategy": "scaffold", "telemetry": quiet, "comm": {"threads": 1}}
    tree |= {"training": {"executor": "loop", "optimizer": {"lr": 0.001}}, "checkpoint": {"every": None}}
    objects = {
        "model": lambda: nn.Linear(5, 2),
        "dataset": hpc_fl.from_arrays("d", x[:70], y[:70], x[70:], y[70:]),
    }
    folder = tmp_path / "run"
    pool = stack.enter_context(ThreadPoolExecutor(2))
    coordinator = stack.enter_context(Coordinator("127.0.0.1", 1, PATIENT))
    with monkeypatch.context() as patch:
        patch.setenv(*coordinator.ticket.environment(0).popitem())
        founder = pool.submit(hpc_fl.train, hpc_fl.make_config(tree), run_dir=folder, elastic=True, **objects)
        wait_until(lambda: (folder / "elastic.json").exists() and read_jsonl(folder / "metrics.jsonl"))

    with pytest.raises(ConfigError, match=r"its training\.optimizer\.lr is 0\.5, but the run has 0\.001"):
        hpc_fl.train(
            hpc_fl.make_config(tree | {"training": {"optimizer": {"lr": 0.5}}}), join=folder, **objects
        )
    with pytest.raises(ConfigError, match="its model's layout is"):
        hpc_fl.train(join=folder, **objects | {"model": lambda: nn.Linear(5, 2, bias=False)})
    assert {record["generation"] for record in read_jsonl(folder / "metrics.jsonl")} == {1}
    with pytest.raises(SystemExit, match="2"):  # Other data show only once the ranks compare them.
        hpc_fl.train(
            join=folder, **objects | {"dataset": hpc_fl.from_arrays("d", x[:60], y[:60], x[70:], y[70:])}
        )

    joiner = pool.submit(hpc_fl.train, join=folder, **objects)
    wait_until(lambda: read_jsonl(folder / "metrics.jsonl")[-1]["world_size"] == 2)
    coordinator.stop("SIGTERM")
    results = [founder.result(LIMIT), joiner.result(LIMIT)]
    rounds = results[0].outcome.rounds_done
    assert [record["round"] for record in read_jsonl(folder / "metrics.jsonl")] == [*range(1, rounds + 1)]
    assert not (folder / "elastic.json").exists()
    STOPS.clear()  # After a signal, a process starts no other run.
    alone = hpc_fl.train(hpc_fl.make_config(tree | {"rounds": rounds}), run_dir=tmp_path / "alone", **objects)
    for result in results:
        torch.testing.assert_close(result.model.state_dict(), alone.model.state_dict(), rtol=0, atol=1e-4)
    wait_until(
        lambda: (
            not [one for one in threading.enumerate() if one.name in ("hpc_fl watchdog", "hpc_fl heartbeat")]
        )
    )
