"""``hpc-fl train --array`` on one machine."""

import sys

import pytest
from support import jobs
from system.small_run import SMALL

from hpc_fl.core.telemetry import read_jsonl

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forked")]

GATED = """
import os, time

def local(model, batches, context):
    assert batches.batch_size != 5 or not os.path.exists("broken")
    if batches.batch_size == 4 and os.path.exists("slow"):
        open("reached", "w").close()
        time.sleep(0.3)
"""
TRAIN = [sys.executable, "-m", "hpc_fl", "train", *SMALL, "--run-dir", "sweep"]


def test_a_sweep_continues_after_a_signal_and_after_a_failed_run(tmp_path):
    command = [*TRAIN, "rounds=20", "training.local=gated:local", "--array", "training.batch_size=3..5"]
    (tmp_path / "gated.py").write_text(GATED)
    (tmp_path / "slow").touch()
    process = jobs.start(command, tmp_path)
    jobs.wait_until(lambda: (tmp_path / "reached").exists() or process.poll() is not None)
    process.terminate()
    code, output = jobs.finish(process)
    assert (code, output.count(": done"), output.count(": stopped")) == (75, 1, 1), output
    assert jobs.run([*command, "rounds=21"], tmp_path)[0] == 2, "only --resume may change a run"
    (tmp_path / "slow").rename(tmp_path / "broken")
    code, output = jobs.run([*command[:-1], f"{command[-1]} %2", "--resume"], tmp_path)
    assert (code, output.count(": done"), output.count(": failed")) == (1, 1, 1), output
    (tmp_path / "broken").unlink()
    code, output = jobs.run([*command, "--resume"], tmp_path)
    assert (code, output.count(": done")) == (0, 1), output
    rounds = [[one["round"] for one in read_jsonl(path)] for path in tmp_path.glob("sweep/*/metrics.jsonl")]
    assert rounds == [[*range(1, 21)]] * 3


def test_a_resumed_sweep_trains_further_on_as_many_ranks(tmp_path):
    assert jobs.run([*TRAIN, "rounds=1", "-n", "2", "--array", "seed=1"], tmp_path)[0] == 0
    code, output = jobs.run([*TRAIN[:4], "--run-dir", "sweep", "--resume", "rounds=2"], tmp_path)
    assert (code, "2 of 2" in output) == (0, True), output
    assert (tmp_path / "sweep/0-seed-1/train.log").read_text().count("5 parties on 2 ranks") == 2
    assert jobs.run([*TRAIN, "rounds=2", "--array", "seed=2"], tmp_path)[0] == 0
    assert "5 parties on 2 ranks" in (tmp_path / "sweep/1-seed-2/train.log").read_text()


def test_a_run_whose_codec_was_idle_does_not_count_as_done_on_more_ranks(tmp_path):
    sweep = [*TRAIN, "rounds=1", "--array", "exchange.codec=onebit"]
    assert jobs.run(sweep, tmp_path)[0] == 0
    code, output = jobs.run([*sweep, "-n", "2"], tmp_path)
    assert (code, "its codec encoded nothing" in output) == (2, True), output


def test_a_bad_value_stops_the_sweep_before_its_first_run(tmp_path):
    code, output = jobs.run([*TRAIN, "--array", "exchange.codec=topk,twobit"], tmp_path)
    assert (code, "twobit" in output, (tmp_path / "sweep").exists()) == (2, True, False)
