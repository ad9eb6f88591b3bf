"""Unique values in one site's table are in no message, file or output elsewhere, in any mode."""

import json
import threading
from unittest import mock

import numpy as np
import pytest
import torch
from typer.testing import CliRunner
from unit.comm.canaries import NUMBERS, SITE, TEXTS, Consortium, found_in, rows_of

from hpc_fl.checkpoint import store as checkpoint
from hpc_fl.cli import app
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import MessageKind, declare
from hpc_fl.comm.gate.catalogue import kinds_by_module
from hpc_fl.config.modes import Mode
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.core.telemetry.audit import outside_rounds
from hpc_fl.engine.federation import Federation
from hpc_fl.engine.rundir import OWN_FOLDERS
from hpc_fl.engine.session import request as session_request
from hpc_fl.errors import ConfigError

pytestmark = pytest.mark.slow

SECURE = {"exchange.secure": {}}
SIMULATED = {"simulate.periods": [1.0, 1.1, 1.7]}
LATE = {"cohort.first": 2, "cohort.late": "next"}
ASYNCHRONOUS = {"pace": "asynchronous", "strategy": {"name": "fedbuff", "buffer": 2}}
SSP = {"pace": {"name": "ssp", "bound": 0}}
MODES = {
    Mode.SYNCHRONOUS: SECURE | {"training.balance_classes": True},
    Mode.DEADLINE: SECURE | {"cohort.within": 600.0},
    Mode.LATE_NEXT: LATE,
    Mode.OVERLAP: {"exchange.overlap": True},
    Mode.ASYNCHRONOUS: ASYNCHRONOUS,
    Mode.SSP: SSP,
    Mode.VIRTUAL_SYNCHRONOUS: SIMULATED | SECURE,
    Mode.VIRTUAL_DEADLINE: SIMULATED | {"cohort.first": 2},
    Mode.VIRTUAL_LATE_NEXT: SIMULATED | LATE,
    Mode.VIRTUAL_ASYNCHRONOUS: SIMULATED | ASYNCHRONOUS,
    Mode.VIRTUAL_SSP: SIMULATED | SSP,
    Mode.STREAMING: {"strategy": {"name": "diloco", "fragments": 2}},
    Mode.GOSSIP: {"exchange.topology": "ring"},
    Mode.VERTICAL: {"partition": "vertical", "data.id": "patient", "data.subject": None},
}
DECLARED = {
    "data.prepare": None,
    "data.features": ["a"],
    "data.categories": {"outcome": ["alive", "dead"]},
    "data.ranges": {"a": [-5, 5]},
}
NOISE = [{"name": "clip", "norm": 1.0}, {"name": "noise", "multiplier": 1.0, "where": "distributed"}]
OPTIONS = {
    "student": SECURE | {"student": {"model": "logistic", "steps": 2}},
    "paillier": {"exchange.secure": {"by": "paillier"}},
    "ckks": {"exchange.secure": {"by": "ckks"}},
    "party noise": SECURE
    | {"accept": ["noise_without_guarantee"], "exchange.transforms": NOISE, "strategy.weighting": "equal"},
    "dp-sgd": SECURE | DECLARED | {"training.dp": {"multiplier": 1.0}},
    "top-k": {"exchange.codec": {"name": "topk", "k": 2}, "training.steps_by": "speed"},
    "median": {"exchange.aggregator": "median"},
}
CONFIDENTIAL = {kind.name for kinds in kinds_by_module().values() for kind in kinds if kind.confidential}


def vertical_tables():
    """Return the label owner's table, and that of the site with the canaries, which has more people."""
    rows = rows_of(SITE, people=96, visits=1)
    rows[60]["patient"] += "-only-here"
    own = [{key: row[key] for key in ("patient", "a", "b", "finding")} for row in rows]
    return [
        [{"patient": row["patient"], "age": i % 7, "outcome": row["outcome"]} for i, row in enumerate(rows)],
        own,
    ]


def require_nothing_left(consortium):
    assert consortium.leaks() == set()
    assert [consortium.unlogged_bytes(rank) for rank in consortium.sent] == [0] * len(consortium.sent)


@pytest.mark.parametrize("mode", Mode)
def test_no_canary_leaves_in_any_mode_or_on_resume(mode, tmp_path):
    consortium = Consortium(tmp_path)
    if mode is Mode.VERTICAL:
        consortium.tables = vertical_tables()
    assert consortium.config(SITE, MODES[mode]).mode is mode
    consortium.train(MODES[mode])
    consortium.train(MODES[mode] | {"rounds": 3}, resume=True)
    if mode is Mode.VERTICAL:  # The label owner has the ids in its own table.
        (consortium.site_home(0) / "site0.csv").unlink()
    require_nothing_left(consortium)
    assert [line["round"] for line in consortium.audit(SITE) if line["phase"] == "round"] == [1, 2, 3]


@pytest.mark.parametrize("name", OPTIONS)
def test_no_canary_leaves_with_an_option(name, tmp_path):
    consortium = Consortium(tmp_path)
    consortium.train(OPTIONS[name])
    require_nothing_left(consortium)


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A secure run in which one row of the site with the canaries has an outcome of its own."""
    consortium = Consortium(tmp_path_factory.mktemp("finished"))
    consortium.tables[SITE][50]["outcome"] = TEXTS["rare class"]
    consortium.train(SECURE | {"data.positive": "dead", "trace": True})
    return consortium


def test_no_canary_leaves_with_the_refusal_of_a_repeated_identifier(tmp_path):
    consortium = Consortium(tmp_path)
    consortium.train(SECURE | {"data.subject": None}, fails=True)
    assert "seems to identify people" in consortium.printed[f"rank {SITE}"]
    assert consortium.leaks() == set()


def test_notes_that_quote_a_cell_are_shown_at_the_site(finished):
    assert "odd cell" in found_in(finished.printed[f"rank {SITE}"].encode())
    assert finished.leaks() == set()


def test_a_rare_class_is_among_the_shared_classes_but_not_in_its_sites_messages(tmp_path):
    consortium = Consortium(tmp_path)
    consortium.tables[SITE][50]["outcome"] = TEXTS["rare class"]
    consortium.train(SECURE)
    leaks = consortium.leaks()
    assert {canary for canary, _ in leaks} == {"rare class"}
    assert ("rare class", "messages") not in leaks


def test_ranks_of_one_party_with_different_rows_send_no_sum_of_them(tmp_path):
    tables = [rows_of(2), rows_of(SITE)]
    tables = [[{"a": row["a"], "outcome": int(row["outcome"] == "dead")} for row in rows] for rows in tables]
    for row in tables[SITE]:
        row["a"] = NUMBERS["feature value"] * (row is tables[SITE][0])
    consortium = Consortium(tmp_path, tables)
    plain = {"data.prepare": "none", "data.subject": None, "data.test": str(tmp_path / "test.csv")}
    (tmp_path / "test.csv").write_text("a,outcome\n1,1\n-1,0\n")
    consortium.train(plain | {"model": "mlp", "parallel.party_ranks": 2}, fails=True)
    assert "have different data" in consortium.printed["rank 0"]
    require_nothing_left(consortium)


@pytest.mark.parametrize("fails", [False, True])
def test_no_canary_is_in_the_frames_of_a_site_over_tls(fails, tmp_path):
    consortium = Consortium(tmp_path)
    failure = at_the_site(KeyError(TEXTS["odd cell"])) if fails else lambda: None
    with before(Federation, "report", failure):
        consortium.train(SECURE, fails=fails, launch=consortium.over_tls)
    assert consortium.leaks() == set()
    logged = {one["kind"] for one in consortium.messages(SITE)}
    assert {"connection", "machine", "updates", *["failure"] * fails} <= logged
    assert sum(map(len, consortium.sent[SITE])) > sum(one["bytes"] for one in consortium.messages(SITE))


def test_the_sites_of_a_lead_cannot_be_made_ranks_of_one_party(tmp_path):
    consortium = Consortium(tmp_path)
    consortium.train({"parallel.party_ranks": 2}, fails=True, launch=consortium.over_tls)
    assert "must not leave its site" in consortium.printed[f"rank {SITE}"]


def test_the_audit_log_has_the_set_up_each_round_and_the_end(finished):
    lines = finished.audit(SITE)
    assert list(dict.fromkeys(line["phase"] for line in lines)) == ["set-up", "round", "end"]
    assert [line["updates"] for line in lines if line["round"]] == ["masked", "masked"]
    confidential = [one for one in finished.messages(SITE) if one["kind"] in CONFIDENTIAL and one["bytes"]]
    assert {one["form"] for one in confidential} == {"masked"}
    assert [line["round"] for line in read_jsonl(finished.folder(SITE) / "sent" / "0001.jsonl")] == [1, 2]


def test_the_sites_command_lists_each_kind_and_agrees_with_rank_zero(finished):
    shown = CliRunner().invoke(app, ["sites", *(str(finished.folder(rank)) for rank in range(4))])
    assert shown.exit_code == 0, shown.output
    assert shown.output.count("2 rounds, updates masked") >= 3
    assert all(one["kind"] in shown.output for one in finished.messages(SITE))


def test_a_run_of_an_earlier_release_resumes_in_its_shared_folder_and_extends_its_log(tmp_path):
    consortium = Consortium(tmp_path)
    shared = consortium.folder(0)
    with mock.patch.object(consortium, "folder", return_value=shared):
        consortium.train({"strategy": "scaffold"})
    facts = json.loads((shared / "versions.json").read_text())
    del facts[OWN_FOLDERS]
    (shared / "versions.json").write_text(json.dumps(facts))
    log = shared / "sent" / "0001.jsonl"
    lines = read_jsonl(log)
    outside_rounds(log).unlink()
    released = "round", "time", "host", "parties", "bytes", "updates"
    old = "".join(f"{json.dumps({key: line[key] for key in released})}\n" for line in lines)
    log.write_text(old)
    consortium.train({"strategy": "scaffold", "rounds": 3}, resume=True)
    assert log.read_text().startswith(old)
    shown = CliRunner().invoke(app, ["sites", str(shared)])
    assert shown.exit_code == 0
    assert shown.output.count("3 rounds") == 4


def at_the_site(error):
    """Return a function that raises ``error`` in the thread of the site with the canaries."""

    def fail():
        if threading.current_thread().name == f"rank {SITE}":
            raise error

    return fail


def before(owner, name, action):
    """Patch a function so that it first calls ``action``."""
    original = getattr(owner, name)
    return mock.patch.object(owner, name, lambda *args, **kwargs: (action(), original(*args, **kwargs))[1])


def require_error_stayed(consortium):
    assert consortium.errors.keys() == {0, 1, 2, 3}
    assert found_in(consortium.printed[f"rank {SITE}"].encode())
    assert any(f"{name}{SITE}" in consortium.printed["rank 0"] for name in ("rank ", "site"))
    require_nothing_left(consortium)
    assert all(consortium.audit(rank)[-1]["phase"] == "error" for rank in range(4))


def test_no_canary_leaves_with_an_error_in_a_table(tmp_path):
    consortium = Consortium(tmp_path)
    consortium.tables[SITE] = [{TEXTS["odd cell"]: row["a"], "b": row["b"]} for row in rows_of(SITE)]
    consortium.train(SECURE, fails=True)
    require_error_stayed(consortium)


@pytest.mark.parametrize(
    ("owner", "name", "error"),
    [
        (Federation, "report", KeyError(TEXTS["odd cell"])),
        (checkpoint, "write_part", OSError(28, "No space left on device", TEXTS["directory"])),
        (session_request, "verify_shared_key", ConfigError(TEXTS["directory"])),
    ],
    ids=["traceback in a round", "checkpoint", "before the folder is known"],
)
def test_no_canary_leaves_with_an_error(owner, name, error, tmp_path):
    consortium = Consortium(tmp_path)
    with before(owner, name, at_the_site(error)):
        consortium.train({}, fails=True)
    require_error_stayed(consortium)


def test_no_path_leaves_with_a_damaged_checkpoint(tmp_path):
    consortium = Consortium(tmp_path)
    consortium.train({})
    for file in consortium.folder(SITE).glob("checkpoints/*/server.safetensors"):
        file.write_bytes(b"damaged")
    consortium.printed.clear()
    consortium.train({"rounds": 3}, resume=True, fails=True)
    require_error_stayed(consortium)


def test_the_search_finds_planted_leaks(tmp_path):
    consortium = Consortium(tmp_path)
    kind = MessageKind("leak", "canaries", "everything")

    def leak(self, *_):
        mine = self._transport.rank == SITE
        transport = declare(self._transport, kind)
        allgather_json(transport, [TEXTS["rare category"].upper(), TEXTS["odd cell"]] * mine)
        transport.allreduce(torch.tensor([NUMBERS["feature value"] * mine]))
        if self._transport.rank == 2:
            print(TEXTS["patient id"])
            (consortium.folder(2) / "note").write_text(TEXTS["directory"], "utf-16-le")
        if mine:  # around the gate
            self._transport._inner.send(np.array([NUMBERS["numeric id"]]), 0, tag=99)

    with mock.patch.object(Federation, "begin", leak):
        consortium.train({})
    assert consortium.leaks() == {
        *((name, "messages") for name in ("rare category", "odd cell", "feature value", "numeric id")),
        ("patient id", "rank 2"),
        ("directory", "home2/run/note"),
    }
    assert consortium.unlogged_bytes(SITE) == 8
