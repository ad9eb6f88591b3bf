"""The space and the time that checkpoints take, and what a run says about both."""

import shutil
from types import SimpleNamespace

import pytest
import torch
from laws.training_laws import config, params_of, run

import hpc_fl
from hpc_fl.collectives.node_sum import with_whole_residual
from hpc_fl.collectives.sharded_state import whole_residual
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.state import substate
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.engine.advice.memory import MemoryPlan
from hpc_fl.engine.session import Session

ADAM = {"steps": 1, "executor": "loop", "optimizer": {"name": "AdamW"}}
LARGE = {"model": {"name": "mlp", "hidden": [201, 199]}, "parties": 4, "rounds": 2, "training": ADAM}
TWO_LEVELS = {"codec": "onebit", "levels": 2}


def stored_bytes(folder, files="*"):
    return sum(one.stat().st_size for one in folder.glob(f"checkpoints/round-00000002/{files}"))


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"strategy": "scaffold", "parties": 7},
        {"strategy": "diloco", "exchange": {"codec": "onebit"}},
        {"strategy": "fedadam", "exchange": TWO_LEVELS},
        {"exchange": {"codec": "qtopk"}},
        {"exchange": {"codec": "topk", "collective": "allgather"}, "parties": 7},
        {"exchange": {"codec": "onebit", "topology": "ring"}},
    ],
    ids=str,
)
def test_the_estimate_is_within_a_twentieth_of_the_files(keys, tmp_path):
    session = run_ranks(4, lambda one: run(one, tmp_path, **LARGE | keys), hosts="aabb")[0]
    estimate = sum(session.context.checkpoint_bytes)
    assert estimate == pytest.approx(stored_bytes(tmp_path), rel=0.05)
    if session.context.config.exchange.levels == 1:
        assert (
            f"about {format_bytes(estimate)} each"
            in MemoryPlan(config(**LARGE | keys), 4).describe_checkpoints()
        )


def test_a_disk_that_is_too_small_for_the_kept_checkpoints_warns_and_does_not_refuse(
    tmp_path, caplog, monkeypatch
):
    def warns(name, **more):
        caplog.clear()
        run(solo(), tmp_path / name, **LARGE | {"strategy": "diloco"} | more)
        return "make room" in caplog.text

    assert not warns("ample")
    disk = SimpleNamespace(total=1, free=int(1.5 * stored_bytes(tmp_path / "ample")))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    assert not warns("one", checkpoint={"seconds": None})
    assert warns("timed")
    assert warns("two", checkpoint={"every": 1})
    assert not warns("two", checkpoint={"every": 1}, rounds=3, resume=True)
    disk.free //= 2
    assert warns("none", rounds=1)


def unsent(session):
    (state,) = session.federation.rounds.exchange.state().values()
    return whole_residual(with_whole_residual(substate(state, "update")), mean=False)


@pytest.mark.every_case
def test_two_levels_store_slices_and_resume_from_them_on_any_ranks(tmp_path):
    keys = LARGE | {"exchange": TWO_LEVELS}
    first = run_ranks(4, lambda one: run(one, tmp_path / "run", **keys), hosts="aabb")
    # Each node has one residual, and the sums have another.
    assert stored_bytes(tmp_path / "run", "parties-*") == pytest.approx(
        12 * first[0].context.model.n, rel=0.02
    )

    def reopen(transport):
        session = Session(config(**keys), transport, run_dir=tmp_path / "run", resume=True)
        session.run()
        return unsent(session)

    for hosts in ("a", "aab", "abab"):
        torch.testing.assert_close(sum(run_ranks(len(hosts), reopen, hosts=hosts)), sum(map(unsent, first)))

    def finish(name):
        longer = keys | {"rounds": 4, "resume": True}
        return run_ranks(4, lambda one: params_of(run(one, tmp_path / name, **longer)), hosts="aabb")[0]

    assert torch.equal(finish("run"), finish("whole"))


def test_the_slices_follow_a_split_over_ranks(tmp_path):
    keys = LARGE | {"exchange": TWO_LEVELS}
    first = run_ranks(4, lambda one: unsent(run(one, tmp_path, **keys)), hosts="aabb")
    split = run_ranks(
        2, lambda one: unsent(run(one, tmp_path, resume=True, parallel={"party_ranks": 2}, **keys))
    )
    torch.testing.assert_close(torch.cat(split), sum(first))


@pytest.mark.parametrize(
    ("round_", "write", "checkpoint", "key"),
    [
        (100, 70, {"every": 2}, "checkpoint.every"),
        (100, 70, {"every": None, "seconds": 0}, "checkpoint.seconds"),
        (400, 70, {"every": 2}, None),
        (1, 20, {"every": 2}, None),
    ],
)
def test_checkpoints_that_take_minutes_and_a_tenth_name_their_key_once(
    round_, write, checkpoint, key, tmp_path, caplog, monkeypatch
):
    class Clock(hpc_fl.Callback):
        now = 0.0

        def before_round(self, _):
            self.now += round_

        def checkpoint_meta(self):
            self.now += write * bool(self.now)
            return {}

        def perf_counter(self):
            return self.now

    monkeypatch.setattr("hpc_fl.engine.checkpoints.time", clock := Clock())
    Session(config(rounds=8, checkpoint=checkpoint), solo(), run_dir=tmp_path, callbacks=[clock]).run()
    assert [key in text for text in caplog.messages if "checkpoints have taken" in text] == [True] * bool(key)
