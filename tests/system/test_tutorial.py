"""The quick start, and the commands of the README and the tutorial that need neither GPUs nor Slurm."""

import csv
import re
import sys
from itertools import product

import pytest
from support import tutorial
from support.jobs import ROOT, mpirun, run

from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.engine.report.groups import read_groups
from hpc_fl.errors import EXIT_CONFIG

SHORT = "rounds=1", "training.epochs=1", "training.executor=loop", "telemetry.report=false"

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("mpi", "forked", "silent")]


def execute(words, folder):
    """Run a documented command of hpc-fl, which may stand behind mpirun."""
    program = ["-m", "hpc_fl", *words[words.index("hpc-fl") + 1 :]]
    if words[0] == "mpirun":
        code, output = mpirun(int(words[2]), *program, folder=folder)
    else:
        code, output = run([sys.executable, *program], folder)
    assert code == 0, output


def follow(heading, folder, *more):
    """Run the commands of a section of the tutorial, with `more` arguments."""
    for words in tutorial.commands(heading):
        execute([*words, *more], folder)


def last_round(folder):
    return read_jsonl(folder / "metrics.jsonl")[-1]


def test_the_tutorials_model_learns_compressed_and_split(tmp_path):
    tutorial.save_files(tmp_path, combined=False)
    follow("A dense run", tmp_path)
    follow("Compress the updates", tmp_path)
    follow("Gossip with 4 bits", tmp_path)
    follow("Split the model", tmp_path)
    tutorial.save_files(tmp_path, combined=True)
    follow("All together", tmp_path)
    assert last_round(tmp_path / "runs" / "split")["accuracy"] > 0.8
    dense, fourbit, onebit = read_groups(
        [tmp_path / "runs" / name for name in ("dense", "fourbit", "onebit")]
    )
    for group, saving in (fourbit, 7), (onebit, 20):
        assert group.values("accuracy") == pytest.approx(dense.values("accuracy"), abs=0.02)
        assert saving * group.values("training_bytes")[0] < dense.values("training_bytes")[0]
    assert (tmp_path / "codecs.png").stat().st_size
    for name, score in ("onebit", "accuracy"), ("gossip", "model_accuracy"), ("together", "model_accuracy"):
        (group,) = read_groups([tmp_path / "runs" / name])
        last = last_round(tmp_path / "runs" / name)
        assert last["world_size"] == 2
        assert group.values(score)[0] > 0.8
        assert 0 < group.values("training_bytes")[0] < last["round"] * last["bytes_dense"] / 4


def test_the_tutorials_run_gets_a_scaling_plot(tmp_path):
    tutorial.save_files(tmp_path, combined=True)
    follow("The scaling plot", tmp_path, "ranks=2", "scaling=strong", "codec=fourbit", "rounds=2")
    with (tmp_path / "scaling.csv").open() as file:
        points = {(row["topology"], row["codec"]) for row in csv.DictReader(file)}
    assert points == {("none", "fourbit"), ("ring", "fourbit")}
    assert (tmp_path / "scaling.png").stat().st_size


def test_the_readmes_training_commands_run(tmp_path):
    lines = re.findall(r"^(?:mpirun .*)?hpc-fl train .*", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert len(lines) == 3
    for number, line in enumerate(lines):
        execute([*line.split(), *SHORT, f"--run-dir={number}"], tmp_path)
        assert last_round(tmp_path / str(number))["world_size"] > 1


def quick_start(folder, *words):
    """Return the exit code, the output and the table's rows of a quick start of one short round."""
    program = [sys.executable, str(ROOT / "scripts" / "quickstart.py"), "--run-dir", str(folder)]
    code, output = run([*program, *SHORT, *words], folder)
    rows = [re.split(r"  +", line) for line in output.splitlines() if re.match(r"(allreduce|gossip)  ", line)]
    return code, output, rows


def test_the_quick_start_prints_the_accuracy_and_bytes_of_eight_runs(tmp_path):
    code, output, rows = quick_start(tmp_path, "-n", "2")
    assert code == 0, output
    expected = product(("allreduce", "gossip"), ("dense", "fourbit", "top-k", "1-bit"))
    assert [tuple(row[:2]) for row in rows] == list(expected)
    names = map("".join, product(("digits", "digits_gossip"), ("", "_fourbit", "_qtopk", "_onebit")))
    for name, (exchange, _, accuracy, own, sent, _) in zip(names, rows, strict=True):
        last, (group,) = last_round(tmp_path / name), read_groups([tmp_path / name])
        assert (last["round"], last["world_size"]) == (1, 2)
        assert accuracy == f"{last['accuracy']:.1%}"
        assert own.endswith("%") == (exchange == "gossip")
        assert sent == format_bytes(group.values("training_bytes")[0])
    assert (tmp_path / "compare.png").stat().st_size


def test_the_quick_start_trains_only_the_runs_that_its_arguments_leave(tmp_path):
    code, output, rows = quick_start(
        tmp_path, "-n", "2", "--no-ulfm", "strategy=fedadam", "exchange.codec=bf16"
    )
    assert code == 0, output
    assert [row[:2] for row in rows] == [["allreduce", "bf16"]]
    assert "skipping digits_gossip: " in output


def test_the_quick_start_names_a_wrong_key_once(tmp_path):
    code, output, _ = quick_start(tmp_path, "rouns=3")
    assert (code, output.count("rouns")) == (EXIT_CONFIG, 1), output
