"""No command replaces or deletes a file of the user's, an input or a file of a run, and none leaks one."""

import json
import os
import sys
from pathlib import Path

import pytest
from laws.site_tables import run_sites, write_table
from support.folders import contents
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.cli import app
from hpc_fl.cluster.checks.run import check_cluster
from hpc_fl.cluster.prediction.machine import ASSUMED
from hpc_fl.cluster.slurm import commands as slurm
from hpc_fl.comm.membership_protocol import Ticket
from hpc_fl.engine.rundir import RunDir, newest_run
from hpc_fl.errors import ConfigError

SETTINGS = """\
rounds: 1
parties: 2
partition: shuffle
model: logistic
data: {name: files, train: table.csv, target: ill, prepare: auto}
training: {executor: loop}
telemetry: {report: false, tensorboard: false, progress: false}
"""
TABLE = {"age": [20 + row % 37 for row in range(80)], "ill": [int(row % 37 > 18) for row in range(80)]}


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(slurm, "installed", lambda: False)
    write_table(Path("table.csv"), TABLE)
    Path("my.yaml").write_text(SETTINGS)


def command(line):
    done = CliRunner().invoke(app, line.split(), catch_exceptions=False)
    assert done.exit_code == 0, done.output


def assert_refused(line, reason):
    before = contents(Path())
    with pytest.raises(ConfigError, match=reason):
        command(line)
    assert contents(Path()) == before


def put(name, text='{"mine": 1}'):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


def test_a_new_run_refuses_a_folder_with_any_file_that_a_run_has_written():
    command("train my.yaml trace=true telemetry.report=true exchange.topology=ring --run-dir first")
    names = {path.name for path in Path("first").iterdir()} - {"hpc_fl-files.json"}
    assert {"model.safetensors", "report.html", "trace.json", "topology.json", "preparation.json"} < names
    for name in [*names, "lock.json", "pytorch_model.bin"]:
        put(f"for-{name}/{name}")
        for option in ("", "--resume"):
            assert_refused(f"train my.yaml --run-dir for-{name} {option}", f"(holds |/){name}")


def test_a_run_leaves_the_other_files_in_its_folder():
    names = ["rescue/site/photo.jpg", "rescue/a.safetensors", "model.safetensors.tmp", "config.yaml.tmp"]
    for name in [*names, "config.json", "adapter/adapter_config.json", "scores.csv", "sites/north.csv"]:
        put(name)
    before = contents(Path())
    command("train my.yaml --run-dir .")
    command("train --run-dir . --resume rounds=2")
    assert before.items() < contents(Path()).items()


def test_a_copied_ticket_is_not_in_the_way_of_a_worker():
    Ticket("127.0.0.1", 5, "secret").write(Path("elastic.json"))
    RunDir(Path()).require_unused(hpc_fl.load_config())
    put("elastic.json")
    assert_refused("train my.yaml --run-dir .", "holds elastic.json")


def test_a_resume_passes_over_another_users_private_run(monkeypatch):
    for name in ("mine", "theirs"):
        command(f"train my.yaml --run-dir runs/{name}")
    Path("runs/theirs").chmod(0)
    if os.geteuid() == 0:  # Root enters every folder.
        access = os.access
        monkeypatch.setattr(os, "access", lambda path, mode: "theirs" not in str(path) and access(path, mode))
    found = newest_run(Path("runs"))
    Path("runs/theirs").chmod(0o700)
    assert found.path.name == "mine"


def test_a_failed_run_leaves_the_users_empty_folder_and_removes_its_own():
    Path("mine").mkdir()
    for option in ("--run-dir mine", "--run-dir new", ""):
        with pytest.raises(hpc_fl.HpcFlError):
            command(f"train my.yaml data.target=absent {option}")
    assert [path.name for path in Path().rglob("*/") if path.is_dir() and path.name != "runs"] == ["mine"]


def test_no_output_replaces_an_input_or_a_file_of_a_run():
    command("train my.yaml telemetry.report=true --run-dir run")
    ASSUMED.save(Path("speeds.svg"))
    Path("link.pt").symlink_to("run/model.safetensors")
    for line in (
        "export run -o run/config.yaml",
        "export run -o run/checkpoints/round-00000001/model.safetensors",
        "export run -o link.pt",
        "apply run table.csv -o run/metrics.jsonl",
        "compare run --csv run/metrics.jsonl",
        "compare run -o run/curves.png",
        "data my.yaml -o run/curves.png",
        "predict -o run/curves.png",
        "probe -n 1 -o run/config.yaml",
        "bench kernels --json run/versions.json",
        "bench collectives plot=run/curves.png",
        "bench scaling case=sweep csv=run/metrics.jsonl",
    ):
        assert_refused(line, "is a file of the run")
    for line in (
        "apply run table.csv -o table.csv",
        "probe my.yaml -n 1 -o my.yaml",
        "probe my.yaml -n 1 -o table.csv",
        "predict -m speeds.svg -o speeds.svg",
        "bench scaling case=sweep my.yaml --json my.yaml",
        "run -n 1 --elastic --ticket my.yaml python my.yaml",
    ):
        assert_refused(line, "is an input")
    for _ in range(2):
        command("apply run table.csv -o run/scores.csv")
        command("export run -o run/best.pt")
        command("export run")


def test_a_project_with_its_own_configuration_is_no_run():
    command("train my.yaml --run-dir run")
    put("config.yaml")
    put("checkpoints/mine.pt")
    command("export run -o model.safetensors")
    assert Path("model-preparation.json").read_text() == Path("run/preparation.json").read_text()


def test_a_file_that_the_user_has_not_named_is_replaced_only_if_it_is_the_commands():
    command("train my.yaml --run-dir run")
    for name, line in {
        "model-preparation.json": "export run -o model.pt",
        "run/curves.png": "report run",
        "run/report.html": "report run",
        "machine.yaml": "probe -n 1",
        "scaling.pdf": "bench scaling case=sweep",
        "job.sbatch": "submit my.yaml --dry-run --run-dir .",
        "submitted.yaml": "submit my.yaml --dry-run --run-dir .",
    }.items():
        put(name)
        assert_refused(line, f"{name} would be replaced")
        Path(name).unlink()
    put("doctor.json")
    with pytest.raises(ConfigError, match="would be replaced"):
        check_cluster(None, 60)
    for _ in range(2):
        command("report run")


def test_the_end_of_a_run_leaves_the_users_plot():
    command("train my.yaml --run-dir run")
    put("run/curves.png", "mine")
    command("train --resume --run-dir run rounds=2 telemetry.report=true")
    assert Path("run/curves.png").read_text() == "mine"


def test_a_dry_run_leaves_empty_folders_as_they_are():
    Path("outer/inner").mkdir(parents=True)
    command("submit my.yaml --dry-run --run-dir outer/inner")
    command("submit my.yaml --dry-run")
    assert Path("outer/inner").is_dir()
    assert not Path("runs").exists()


def test_a_resume_takes_the_run_that_was_last_trained():
    for name in ("z", "a"):
        command(f"train my.yaml name={name}")
    older, newer = (next(Path("runs").glob(f"{name}-*")) for name in "za")
    command(f"export {older}")
    for path in (older, *older.iterdir()):
        os.utime(path)  # as a copy does
    before = contents(older)
    command("train --resume rounds=2")
    assert contents(older) == before
    assert len((newer / "metrics.jsonl").read_text().splitlines()) == 2


@pytest.mark.parametrize("gone", [["checkpoints"], ["checkpoints", "model.safetensors"]], ids=str)
def test_a_resume_without_the_checkpoints_is_refused(gone):
    command("train my.yaml --run-dir run")
    for name in gone:
        Path("run", name).rename(name)
    assert_refused("train --resume --run-dir run rounds=2", "checkpoints of the run in .* are gone")


def test_a_run_that_was_killed_before_its_first_checkpoint_starts_again():
    class Crash(hpc_fl.Callback):
        def before_round(self, round_):
            if round_ == 1:
                raise MemoryError

    with pytest.raises(MemoryError):
        hpc_fl.train(hpc_fl.load_config(Path("my.yaml"), ["rounds=3"]), run_dir="run", callbacks=[Crash()])
    command("train --resume --run-dir run")
    assert len(Path("run/metrics.jsonl").read_text().splitlines()) == 3


def test_a_scripts_arguments_reach_no_file_and_leave_an_older_run(monkeypatch):
    def leaks():
        return [name for name, content in contents(Path("run")).items() if b"secret" in content]

    monkeypatch.setattr(sys, "argv", ["tune.py", "--hf-token", "secret"])
    config = hpc_fl.load_config(Path("my.yaml"), ["telemetry.report=true"])
    hpc_fl.train(config, run_dir="run")
    assert not leaks()

    facts = json.loads(Path("run/versions.json").read_text())
    assert facts["command"] == ["tune.py"]
    Path("run/versions.json").write_text(json.dumps(facts | {"command": sys.argv}))
    command("report run")
    assert leaks() == ["versions.json"]
    hpc_fl.train(config, run_dir="run", resume=True)
    assert not leaks()


def two_sites():
    write_table(Path("other.csv"), TABLE | {"age": TABLE["age"][::-1]})
    return [{"train": name, "target": "ill"} for name in ("table.csv", "other.csv")]


def mode(path):
    return Path(path).stat().st_mode & 0o777


def test_only_its_owner_can_read_the_folder_of_a_private_run(tmp_path):
    for name in ("open", "private", "run1"):
        Path(name).mkdir()
        Path(name).chmod(0o755)
    command("train my.yaml --run-dir open")
    command("train my.yaml data.prepare=none training.dp.multiplier=1.0 --run-dir private")
    assert mode("open") == 0o755
    assert mode("private") == 0o700

    run_sites(tmp_path, two_sites())
    assert mode("run0") == mode("run1") == 0o700


def test_a_private_run_refuses_a_folder_that_all_users_share():
    Path("shared").mkdir()
    Path("shared").chmod(0o1777)
    assert_refused(
        "train my.yaml data.prepare=none training.dp.multiplier=1.0 --run-dir shared", "other users"
    )
    assert mode("shared") == 0o777


def test_a_site_refuses_its_own_folder_with_a_model_of_the_users(tmp_path):
    put("run1/model.safetensors")
    with pytest.raises(ConfigError, match="--run-dir"):
        run_sites(tmp_path, two_sites())
    assert Path("run1/model.safetensors").read_text() == '{"mine": 1}'
