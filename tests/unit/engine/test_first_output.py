"""What a new user reads first: a run's summary, a sweep's warning, and advice that can be followed."""

import sys

import pytest
from laws.training_laws import config
from typer.testing import CliRunner

from hpc_fl.cli import app
from hpc_fl.cli.reconnect import arguments_with
from hpc_fl.config.elastic import Elastic
from hpc_fl.core.telemetry.events import RunFinished
from hpc_fl.core.telemetry.totals import Totals, outcome_table
from hpc_fl.elastic.replicas import REPLICATION
from hpc_fl.engine.notices import ReplicationWatch
from hpc_fl.engine.session import train


def test_a_run_on_one_rank_prints_no_line_without_news(tmp_path, capsys):
    settings = {"rounds": 1, "model": "logistic", "training": {"executor": "loop"}}
    train(config(telemetry={"progress": True, "report": False}, **settings), run_dir=tmp_path)
    output = capsys.readouterr().out
    assert "parties would send" in output
    for text in (
        " 0 B",
        " 0 %",
        "by rank",
        "by kind",
        "left out",
        "identity",
        "in-process",
        "before training",
    ):
        assert text not in output
    assert all(line.strip() for line in output.splitlines())


def test_the_summary_keeps_traffic_that_was_sent_and_the_auroc():
    totals = Totals()
    totals.add({"round": 1, "auroc": 0.75, "bytes_sent": {"allreduce": [10, 30], "control": [0, 0]}})
    names, values = outcome_table(RunFinished("completed", 1, 1.0, {}), None, totals).columns
    rows = {str(name).strip(): str(value) for name, value in zip(names.cells, values.cells, strict=True)}
    assert (rows["by rank"], rows["by kind"]) == ("20 B mean, 10 B to 30 B", "allreduce 40 B")
    assert rows["AUROC"] == "0.7500 (round 1)"


@pytest.mark.parametrize(
    ("words", "warns"),
    [
        ([], True),
        (["-n", "1"], True),
        (["-n", "2"], False),
        (["exchange.topology=ring"], False),
        (["exchange.collective=allgather"], False),
    ],
)
def test_a_codec_sweep_on_one_rank_says_first_that_it_is_dense(words, warns):
    done = CliRunner().invoke(app, ["train", "--array", "exchange.codec=identity,qtopk", "--dry-run", *words])
    assert done.exit_code == 0, done.output
    assert ("qtopk repeats the dense run. Add -n 2" in done.output.splitlines()[0]) == warns


@pytest.mark.parametrize("given", [["--listen", ":0"], ["--listen=:0", "--resume", "--run-dir", "old"]])
def test_a_resume_command_has_each_option_once(monkeypatch, given):
    monkeypatch.setattr(sys, "argv", ["hpc-fl", "lead", *given, "run.yaml", "--sites", "a,b"])
    again = ["--resume", "--run-dir", "new", "--listen", ":7"]
    assert arguments_with(again) == ["lead", "run.yaml", "--sites", "a,b", *again]


def test_advice_on_replicas_names_only_what_can_change_and_is_not_repeated():
    def advice(watch: ReplicationWatch) -> str:
        record = {"bytes_sent": {REPLICATION: [9], "gossip": [1]}}
        return "".join(notice.text for _ in range(3) for notice in watch.notices(record))

    assert "On a slow link, rely on checkpoints" in advice(ReplicationWatch(Elastic()))
    costly = Elastic(replicas=2, residuals="replicate")
    assert "lower elastic.replicas, or set elastic.residuals=drop" in advice(ReplicationWatch(costly))
    assert not advice(ReplicationWatch(costly, regrouped=True))


def test_the_data_command_counts_the_held_out_samples():
    settings = ["data=synthetic", "data.samples=200", "data.test_samples=61"]
    assert "not counted below: 61 samples" in CliRunner().invoke(app, ["data", *settings]).output
