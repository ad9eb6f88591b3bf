"""What a new user reads first: a run's summary, a sweep's warning, and advice that can be followed."""

import json
import sys

import pytest
import torch
from laws.training_laws import config
from torch.utils.data import TensorDataset
from typer.testing import CliRunner

from hpc_fl.cli import app, main
from hpc_fl.cli.reconnect import arguments_with
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.config.elastic import Elastic
from hpc_fl.core.telemetry.events import RunFinished
from hpc_fl.core.telemetry.ledger import REPLICATION
from hpc_fl.core.telemetry.totals import Totals, outcome_table
from hpc_fl.data import from_torch
from hpc_fl.engine.features.elastic.replication_watch import ReplicationWatch
from hpc_fl.engine.session import train
from hpc_fl.engine.session.session import Session


def test_a_run_on_one_rank_prints_no_line_without_news(tmp_path, capsys):
    settings = {"rounds": 1, "model": "logistic", "training": {"executor": "loop"}}
    train(config(telemetry={"progress": True, "report": False}, **settings), run_dir=tmp_path)
    output = capsys.readouterr().out
    assert "parties would send" in output
    for text in (
        " 0 B",
        " 0 %",
        "by kind",
        "left out",
        "identity",
        "in-process",
        "before training",
    ):
        assert text not in output
    assert all(line.strip() for line in output.splitlines())


@pytest.mark.parametrize("topology", [None, "ring"])
def test_the_header_leaves_the_internals_to_the_events(topology, tmp_path, capsys):
    asked = config(
        rounds=1,
        model="logistic",
        training={"executor": "loop"},
        exchange={"codec": "onebit", "topology": topology},
        telemetry={"progress": True, "report": False},
    )
    run_ranks(2, lambda transport: Session(asked, transport, run_dir=tmp_path).run())
    output = capsys.readouterr().out
    started = json.loads((tmp_path / "events.jsonl").read_text().splitlines()[0])
    assert "  codec       onebit (" in output
    for internal in ("home ranks", "step-ahead", "executor"):
        assert internal not in output
        assert internal in json.dumps(started["facts"])
    assert "header" not in started


def test_the_header_names_no_partition_for_parties_that_the_user_gave(tmp_path, capsys):
    samples = TensorDataset(torch.arange(16.0).view(8, 2), torch.arange(8) % 2)
    asked = config(rounds=1, model="logistic", telemetry={"progress": True, "report": False})
    train(asked, dataset=from_torch({"north": samples, "south": samples}, samples), run_dir=tmp_path)
    assert "  partition   as given\n" in capsys.readouterr().out


@pytest.mark.parametrize(
    "data",
    [
        ["data=npz", "data.path=absent.npz"],
        ["data=files", "data.train=absent.csv", "data.target=y"],
        ["data=text", "data.train=absent.txt", "model=transformer"],
        ["data=mnist", "data.root=absent"],
        ["data=cifar10", "data.root=absent"],
        ["data=leaf", "data.root=absent"],
    ],
    ids=lambda data: data[0],
)
def test_a_missing_data_file_is_invalid_input(data, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["hpc-fl", "data", *data])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 2
    assert str(tmp_path / "absent") in capsys.readouterr().err


@pytest.mark.parametrize(
    ("progress", "output"), [("true", "starting 2 ranks\nlaunched\n"), ("false", "launched\n")]
)
def test_the_launcher_says_that_it_starts_the_ranks(progress, output, monkeypatch):
    monkeypatch.setattr("hpc_fl.comm.launchers.started_by", lambda: None)
    monkeypatch.setattr("hpc_fl.comm.runtime.check_installed", lambda _: None)
    monkeypatch.setattr("hpc_fl.comm.launch.mpirun.launch", lambda *_, **__: print("launched") or 0)
    assert CliRunner().invoke(app, ["train", "-n", "2", f"telemetry.progress={progress}"]).output == output


def test_the_summary_keeps_traffic_that_was_sent_and_the_auroc():
    totals = Totals()
    totals.add({"round": 1, "auroc": 0.75, "bytes_sent": {"allreduce": [10, 30], "control": [0, 0]}})
    names, values = outcome_table(RunFinished("completed", 1, 1.0, {}), None, totals).columns
    rows = {str(name).strip(): str(value) for name, value in zip(names.cells, values.cells, strict=True)}
    assert rows["by kind"] == "allreduce 40 B"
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
