"""What submit and sweeps do with a folder that holds earlier work. Small programs play Slurm."""

import json
import os
import re
import subprocess
import sys
from collections import Counter
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import torch
import yaml
from support.jobs import ROOT
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.cli import app
from hpc_fl.cluster.slurm import sweep_folder
from hpc_fl.cluster.slurm.script import BODY
from hpc_fl.engine.session import batch_job

STUDY = """
name: mine
rounds: 1
parties: 2
data: {name: synthetic, samples: 40, shape: [4], classes: 2, test_samples: 10}
model: logistic
training: {steps: 1, executor: loop}
telemetry: {report: false, tensorboard: false, progress: false}
"""
PROGRAMS = {
    "sinfo": "echo 'main|main*|16|64|gpu:8|infinite'",
    "squeue": "cat queue",
    "scontrol": 'echo "$*" >>controlled; [[ $1 != show ]] || echo "${RECORD:-JobState=RUNNING}"',
    "scancel": 'echo "$*" >>cancelled',
    "sbatch": "env >environment; echo >>count; echo $((10 + $(wc -l <count)))",
    "sacct": "",
    "srun": "",
    "mpirun": "",
    "show": """printf '<%s>' "$@" >arguments""",
}
OLD_SCRIPT = """#!/bin/bash
# Written by hpc-fl submit. `sbatch` this file again, from the same folder, to resume the run.
#SBATCH --job-name=mine
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --time=4
#SBATCH --array=0-1%1
#SBATCH --output=/elsewhere/slurm-%A_%a.out
#SBATCH --signal=B:USR1@60
#SBATCH --comment='a b'

run_dir=(/elsewhere/"$SLURM_ARRAY_TASK_ID"-*)
python=(python)
source /old/job.sh "$run_dir/submitted.yaml"
"""


@pytest.fixture(autouse=True)
def desk(tmp_path, monkeypatch):
    (tmp_path / "bin").mkdir()
    for name, text in PROGRAMS.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/bash\n{text}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "settings"))
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.chdir(tmp_path)
    Path("mine.yaml").write_text(STUDY)
    Path("queue").touch()


def command(line):
    """Return the command's output, or its error."""
    done = CliRunner().invoke(app, line)
    if done.exception and not isinstance(done.exception, SystemExit):
        if not isinstance(done.exception, hpc_fl.errors.HpcFlError):
            raise done.exception
        return str(done.exception)
    return done.output


def submit(words, folder="study"):
    output = command(f"submit --run-dir {folder} {words}")
    assert "hpc-fl status" in output, output
    return Path(folder, "job.sbatch").read_text()


def tasks(script):
    return re.search(r"^tasks=\((.*)\)$", script, re.MULTILINE)[1].split()


def directives(script):
    return set(re.findall(r"^#SBATCH --(.*)$", script, re.MULTILINE))


def train(*folders):
    """Do what the tasks of a job do."""
    for folder in folders:
        run = Path("study", folder)
        hpc_fl.train(hpc_fl.load_config(run / "submitted.yaml"), run_dir=run, resume=True)


def sweep(words):
    names = tasks(submit(words))
    train(*names)
    return names


def queue(*numbers):
    script = Path("study/job.sbatch").absolute()
    Path("queue").write_text("".join(f"{number}|PENDING|None|0:00||{script}\n" for number in numbers))


def set_defaults(**defaults):
    Path("settings/hpc_fl").mkdir(parents=True, exist_ok=True)
    Path("settings/hpc_fl/slurm.yaml").write_text(json.dumps(defaults))


def start(*words, **variables):
    environment = os.environ | {"SLURM_JOB_ID": "11", "SLURM_NNODES": "1", "SLURM_NTASKS": "1"} | variables
    return subprocess.run(
        ["bash", *words], env=environment, capture_output=True, text=True, check=False, timeout=60
    )


def test_a_repeated_sweep_has_exactly_the_missing_runs():
    assert sweep("mine.yaml --array seed=0,1") == ["0-seed-0", "1-seed-1"]
    Path("study/1-seed-1").rename("study/renamed")
    for same in (
        "--array seed=1,0",
        "--array seed=1",
        "--array 'strategy=fedavg seed=0..1'",
        "training.optimizer.lr=1e-1 name=other --array seed=0,1",
        "seed=1 --array training.batch_size=32",
    ):
        assert "no run is missing" in command(f"submit --run-dir study mine.yaml {same}"), same
    assert sweep("mine.yaml --array seed=2,1") == ["1-seed-2"]
    assert sweep("mine.yaml --array 'seed=0 training.steps=1,2'") == ["2-seed-0,training.steps-2"]
    assert sweep("mine.yaml --array 'seed=0 rounds=1,2'") == ["3-seed-0,rounds-2"]
    Path("mine.yaml").write_text(STUDY.replace("parties: 2", "parties: 3"))
    assert sweep("mine.yaml --array seed=0") == ["4-seed-0"]
    assert command("train mine.yaml --array seed=0,5 --run-dir study --dry-run").split() == ["5-seed-5"]


def test_an_argument_that_is_none_is_not_one_that_is_left_out():
    submit("mine.yaml model=torch.nn:Linear --array seed=0")
    line = "mine.yaml model=torch.nn:Linear --array model.args.bias=null"
    assert tasks(submit(line)) == ["1-model.args.bias-null"]


def test_two_spellings_of_a_value_give_one_run():
    script = submit("""mine.yaml --array "strategy=fedavg,'{name: fedavg, lr: 1}'" """)
    assert tasks(script) == ["0-strategy-fedavg"]


def test_a_resume_extends_all_runs_of_a_sweep_and_changes_nothing_else(caplog):
    names = sweep("mine.yaml --array seed=0,1")
    assert "add --resume" in command("submit mine.yaml rounds=2 --array seed=0,1 --run-dir study")
    assert "put seed into --array" in command("submit --resume seed=7 --run-dir study")
    assert "holds a sweep" in command("train --resume mine.yaml --run-dir study")
    assert "would replace or hide" in command("train mine.yaml --run-dir study")
    assert command("train --resume rounds=2 --run-dir study --dry-run").split() == names
    assert sweep("--resume rounds=2") == names
    assert [len(Path("study", name, "metrics.jsonl").read_text().splitlines()) for name in names] == [2, 2]
    assert "no run is missing" in command("submit --resume --run-dir study")
    assert sweep("--resume --array seed=0..2") == ["2-seed-2"]
    assert "no run is missing" in command("submit mine.yaml rounds=2 --array seed=0..2 --run-dir study")
    assert "no run is missing" in command("submit mine.yaml --resume --array seed=0 --run-dir study")
    assert "has finished, and keeps rounds=2" in caplog.text


@pytest.mark.every_case
@pytest.mark.parametrize("words", ["--resume rounds=2", "mine.yaml"])
def test_the_work_to_find_a_sweeps_runs_is_linear(words, monkeypatch):
    names = tasks(submit("mine.yaml --array seed=0..7"))
    limits = {"apply_overrides": 2, "overridden": 1, "differences": 4}  # calls for each run
    spies = {}
    for name in limits:
        owner = sweep_folder._StoredRun if name == "differences" else sweep_folder
        spies[name] = mock.create_autospec(getattr(owner, name), side_effect=getattr(owner, name))
        monkeypatch.setattr(owner, name, spies[name])
    assert command(f"train {words} --array seed=0..7 --run-dir study --dry-run").split() == names
    for name, limit in limits.items():
        assert spies[name].call_count <= limit * len(names), name


def test_a_second_sweep_leaves_the_queued_runs_to_their_job():
    submit("mine.yaml --array seed=0,1 --gpus-per-node 1")
    queue("11_0", "11_1")
    assert "in use by job 11_0" in command("submit --resume rounds=2 --run-dir study")
    assert "in use by job 11_1" in command("submit --resume --run-dir study/1-seed-1")
    assert command("train mine.yaml --array seed=0..2 --run-dir study --dry-run").split() == ["2-seed-2"]
    second = submit("mine.yaml --array seed=0..2")
    assert tasks(second) == ["2-seed-2"]
    assert "gpus-per-node=1" in directives(second)
    queue("11_0", "11_1", "12_0")

    def rows(target):
        return [(line.split()[0], line.split()[-1]) for line in command(f"status {target}").splitlines()[1:]]

    assert rows("study") == [("11_0", "0-seed-0"), ("11_1", "1-seed-1"), ("12_0", "2-seed-2")]
    assert rows("12") == rows("study/2-seed-2") == [("12_0", "2-seed-2")]
    assert rows("11_1") == [("11_1", "1-seed-1")]
    for number in ("11_0", "12_0"):
        Path(f"study/slurm-{number}.out").write_text(f"output of {number}\n")
    assert command("logs study").count("output of") == 2
    command("cancel study")
    assert Path("cancelled").read_text().splitlines() == ["11_0 11_1", "12_0"]
    queue()
    assert len(tasks(submit("--resume"))) == 3


def test_a_sweep_of_release_0_10_keeps_its_runs_and_its_options():
    sweep("mine.yaml --array seed=0,1")
    Path("study/tasks.json").unlink()
    Path("study/job.sbatch").write_text(OLD_SCRIPT)
    for file in Path("study").glob("*/submitted.yaml"):
        file.write_text(file.read_text().replace("accept: []\n", ""))
    script = submit("mine.yaml --resume --array seed=2,1 -t 60")
    assert tasks(script) == ["2-seed-2"]
    kept = {"nodes=2", "ntasks-per-node=4", "comment='a b'", "array=0-0%1", "signal=B:USR1@120"}
    assert kept <= directives(script)
    assert "elsewhere" not in script
    assert command("status 11").split()[-1] == "1-seed-1"


def test_a_run_with_an_earlier_default_rate_is_found_by_that_rate(caplog):
    sweep("mine.yaml training.optimizer=Adam training.optimizer.lr=0.1 --array seed=0")
    file = Path("study/0-seed-0/submitted.yaml")
    file.write_text(file.read_text().replace("    lr: 0.1\n", ""))  # as 0.10.0 wrote it
    line = "train mine.yaml training.optimizer=Adam --array seed=0 --run-dir study --dry-run"
    assert "seed" not in command(f"{line} training.optimizer.lr=0.1")
    assert "1-seed-0" in command(f"{line} training.optimizer.lr=0.001")
    assert "seed" not in command(line)
    assert "keeps its release's default" in caplog.text


def test_a_regression_from_before_the_limit_on_its_rate_is_found():
    Path("rows.csv").write_text("x,y\n" + "".join(f"{row % 7 / 3},{row % 5 / 3}\n" for row in range(40)))
    Path("table.yaml").write_text("data: {name: files, train: rows.csv, task: regression}\nmodel: logistic\n")
    words = "table.yaml rounds=1 parties=2 partition=shuffle --array seed=0"
    sweep(f"{words} limit_lr=false")
    file = Path("study/0-seed-0/submitted.yaml")
    tree = yaml.safe_load(file.read_text())
    del tree["limit_lr"]
    file.write_text(yaml.safe_dump(tree | {"format": 15}))
    line = f"train {words} --run-dir study --dry-run"
    assert "seed" not in command(line)
    assert "1-seed-0" in command(f"{line} limit_lr=true")


def test_a_sweep_names_the_runs_that_have_warned():
    sweep("mine.yaml --array seed=0,1")
    with Path("study/1-seed-1/events.jsonl").open("a") as events:
        events.write('{"event": "Notice", "text": "warning: too sparse"}\n')
    for line in ("status study", "train mine.yaml --array seed=0,1 --run-dir study"):
        assert "warning in 1-seed-1: too sparse" in command(line)


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("first", "again", "gained", "lost"),
    [
        ("--gpus-per-node a100:4 -c 8 -p main --sbatch mem=64G", "-N 8", ["nodes=8"], ["nodes=2"]),
        ("--sbatch mem=64G", "--sbatch mem-per-cpu=2G", ["mem-per-cpu=2G"], ["mem=64G"]),
        ("--gpus-per-node 4", "--sbatch gres=gpu:2", ["gres=gpu:2"], ["gpus-per-node=4"]),
        ("--sbatch gres=gpu:2,ssd:1", "--sbatch gpus=4", ["gpus=4", "gres=ssd:1"], ["gres=gpu:2,ssd:1"]),
        ("--gpus-per-node 4", "--sbatch gres=ssd:1", ["gres=ssd:1"], []),
        ("-c 8", "--sbatch cpus-per-gpu=2", ["cpus-per-gpu=2"], ["cpus-per-task=8"]),
        ("-c 8", "--sbatch tres-per-task=cpu=2", ["tres-per-task=cpu=2"], ["cpus-per-task=8"]),
        ("--gpus-per-node 4", "--sbatch ntasks-per-gpu=1", ["ntasks-per-gpu=1"], ["ntasks-per-node=4"]),
        ("--sbatch depend=afterok:5", "--sbatch tasks-per-node=4", [], ["dependency=afterok:5"]),
        ("", "--sbatch no-requeue", ["no-requeue"], ["requeue"]),
        (
            "--sbatch exclusive --sbatch dependency=5",
            "--sbatch exclusive=",
            [],
            ["exclusive", "dependency=5"],
        ),
        ("--elastic --spares 1", "elastic.enabled=false", [], ["no-kill"]),
        ("--elastic --spares 1 --sbatch account=mine --sbatch signal=B:USR1@9", "", [], []),
    ],
)
def test_a_resumed_job_keeps_each_option_that_is_not_given_again(first, again, gained, lost):
    set_defaults(account="default", sbatch={"time": "5"})
    before = submit(f"mine.yaml -N 2 --ntasks-per-node 4 -t 8:00:00 {first}")
    after = submit(f"--resume {again}")
    assert directives(after) - directives(before) == set(gained)
    assert directives(before) - directives(after) == set(lost)
    assert after.endswith(" --elastic --spares 1\n") == ("no-kill" in directives(after))


def test_a_script_gets_its_arguments_as_text_also_when_it_is_resumed():
    set_defaults(launcher="env", python="show")
    Path("my script.py").touch()
    arguments = ["a b", "it's", '"$HOME"', "", "x\nsource y", "-small", "--elastic", "--run-dir", "own"]
    line = ["submit", "-N", "2", "--run-dir=study", "my script.py", *arguments[:6], "--", *arguments[6:]]
    assert "2 ranks on 2 nodes" in command(line)
    for _ in range(2):
        start("study/job.sbatch")
        assert Path("arguments").read_text() == "".join(f"<{word}>" for word in ["my script.py", *arguments])
        Path("arguments").unlink()
        assert "nodes=2" in directives(submit("--resume"))
    assert "has run 'my script.py'" in command("submit --run-dir study --resume rounds=3")
    assert "no such script" in command("submit other.py")


def test_a_script_gets_the_options_that_it_defines():
    set_defaults(launcher="env", python="show")
    Path("mine.py").write_text("options = '--run-dir', '--resume'")
    submit("--nodes 3 mine.py")
    Path("study/config.yaml").touch()
    start("study/job.sbatch")
    assert Path("arguments").read_text() == f"<mine.py><--resume><--run-dir><{Path('study').absolute()}>"


def test_an_option_of_submit_after_a_script_must_follow_two_dashes():
    Path("mine.py").touch()
    for words in ("--nodes 8", "--nodes=8", "-N 8", "-N8", "-t1:00", "--resume", "--run-dir x", "--help"):
        assert "put it before the script for submit" in command(f"submit mine.py --lr 1 {words}"), words
        for line in (f"mine.py --lr 1 -- {words}", f"-- mine.py --lr 1 {words}"):
            script = command(f"submit --dry-run {line}")
            assert f"job.sh mine.py --lr 1 {words}\n" in script
            assert "nodes=1" in directives(script)


def test_only_the_owner_can_read_a_scripts_arguments(request):
    request.addfinalizer(partial(os.umask, os.umask(0o022)))
    Path("mine.py").touch()

    def modes():
        files = [file for file in Path("study").rglob("*") if file.is_file()]
        return [file.stat().st_mode & 0o777 for file in files if "made-up" in file.read_text()]

    submit("mine.py --hf-token made-up")
    assert modes() == [0o600]
    Path("study/job.sbatch").chmod(0o644)  # as 0.11.0 has left it
    submit("--resume")
    assert modes() == [0o600]
    Path("bin/sbatch").write_text("#!/bin/bash\nexit 1\n")
    assert "would not take" in command("submit --run-dir study --resume mine.py")
    assert modes() == [0o600]


@pytest.mark.every_case
@pytest.mark.parametrize("words", ["mine.py", "mine.yaml", "--scaling mine.yaml"])
def test_a_job_that_is_resumed_from_another_folder_keeps_its_own(words, tmp_path, monkeypatch):
    for name in ("first", "second"):
        Path(name).mkdir()
        Path(name, "queue").touch()
        Path(name, "mine.yaml").write_text(STUDY if name == "first" else "not: valid")
        Path(name, "mine.py").write_text("" if name == "first" else "'--run-dir'")
    monkeypatch.chdir("first")
    before = submit(words, tmp_path / "study")
    assert f"chdir={tmp_path}/first" in directives(before)
    monkeypatch.chdir("../second")
    assert sorted(submit("--resume", tmp_path / "study").splitlines()) == sorted(before.splitlines())

    resume = f"submit --dry-run --run-dir {tmp_path}/study --resume"
    if words != "mine.yaml":
        assert "give its absolute path" in command(f"{resume} {words}")
    (tmp_path / "first").rename(tmp_path / "moved")
    assert "first is gone" in command(resume)
    assert f"chdir={tmp_path}/second/../moved" in directives(command(f"{resume} --sbatch chdir=../moved"))


def test_slurm_gets_the_defaults_as_they_were_written(monkeypatch):
    written = {
        "mem": "0", "time": "8:00:00", "nice": "010", "comment": "1.10", "wckey": "0x1F", "job-name": "1e3",
        "begin": "2030-01-01T10:00:00", "kill-on-invalid-dep": "no", "wait-all-nodes": "1", "no-kill": "off",
    }  # fmt: skip
    others = {"exclusive": "yes", "requeue": "false", "open-mode": "null", "qos": "", "constraint": "$KIND"}
    monkeypatch.setenv("KIND", "a100")
    set_defaults()
    lines = [f"  {key}: {value}\n" for key, value in (written | others).items()]
    Path("settings/hpc_fl/slurm.yaml").write_text(
        f"account: 0123\npartition: false\nsbatch:\n{''.join(lines)}"
    )
    options = directives(submit("mine.yaml"))
    assert {f"{key}={value}" for key, value in written.items()} <= options
    assert {"account=0123", "exclusive", "constraint=a100"} <= options
    assert not [option for option in options if option.startswith(("requeue", "open", "qos", "partition"))]
    assert "needs a value" in command("submit mine.yaml --sbatch mem")


def test_a_removed_option_stays_removed_in_every_resume():
    sbatch = {"gres": "gpu:4", "dependency": "singleton", "time": "5", "mem": "4G", "const": "a100"}
    set_defaults(partition="main", account="mine", sbatch=sbatch)
    removed = ("gres", "depend", "time", "partition", "acco", "constraint", "signal", "requeue")
    before = directives(submit(f"mine.yaml {' '.join(f'--sbatch {name}=' for name in removed)}"))
    assert not [option for option in before if option.startswith((*removed, "const"))]
    for _ in range(2):
        assert directives(submit("--resume")) == before

    set_defaults(sbatch=sbatch | {"licenses": "x"})
    output = command("submit --dry-run --run-dir study --resume --sbatch gres=gpu:1")
    assert directives(output) - before == {"gres=gpu:1", "licenses=x"}
    assert "slurm.yaml adds licenses" in output
    assert "could mean account" in command("submit mine.yaml --sbatch acc=")


def test_each_task_of_a_scripts_array_has_its_number_and_its_folder():
    set_defaults(launcher="env", python="""bash -c 'show "$SLURM_ARRAY_TASK_ID" "$@"'""")
    Path("mine.py").write_text("'--run-dir'")
    assert "array=1,4-8:4%2" in directives(submit("--sbatch array=1,4-8:4%2 mine.py"))
    for task in "14":
        start("study/job.sbatch", SLURM_ARRAY_JOB_ID="11", SLURM_ARRAY_TASK_ID=task)
        assert Path("arguments").read_text() == f"<{task}><--run-dir><{Path('study', task).absolute()}>"
    queue("11_1", "11_4", "11_8")
    assert [line.split()[-1] for line in command("status study").splitlines()[1:]] == ["1", "4", "8"]
    again = "--resume --sbatch array=4"
    assert f"--run-dir study {again}" in command("cancel study/4")
    queue()

    Path("study/4/config.yaml").touch()
    assert "holds a run" in command("submit --run-dir study --sbatch array=4 mine.py")
    assert "holds an array" in command("submit --run-dir study --resume --sbatch array=")
    assert again in command("submit --run-dir study/4 --resume")
    assert "array=1,4-8:4%2" in directives(submit("--resume"))
    assert "array=4" in directives(submit(again))
    assert "only for a script" in command("submit mine.yaml --sbatch array=0-4")


def test_tasks_per_gpu_replace_tasks_per_node():
    set_defaults(sbatch={"ntasks-per-node": 3, "gpus-per-task": 1})
    line = "submit mine.yaml -N 2 --sbatch ntasks-per-gpu=2"
    for gpus in ("--gpus-per-node 2", "--gpus-per-node a:1,b:1", "--sbatch gres=gpu:2", "--sbatch gpus=4"):
        assert "8 ranks on 2 nodes" in command(f"{line} {gpus}"), gpus
    assert "remove one of them" in command(f"{line} --gpus-per-node 2 --ntasks-per-node 4")
    assert "unequal" in command(f"{line} --sbatch gpus=3")


def forget_calls(monkeypatch):
    monkeypatch.setattr(batch_job, "_CALLS_SO_FAR", Counter())
    monkeypatch.setattr(batch_job, "_FOLDERS_SO_FAR", [])


def test_a_script_resumes_its_runs_without_an_argument_for_that(monkeypatch):
    def script(rounds):
        start("study/job.sbatch")  # It prepares the notes.
        forget_calls(monkeypatch)
        results = []
        for seed, folder in enumerate((None, None, "own")):
            config = hpc_fl.load_config("mine.yaml", [f"rounds={rounds}", f"seed={seed}"])
            results.append(hpc_fl.train(config, run_dir=folder))
        return results

    whole = hpc_fl.train(hpc_fl.load_config("mine.yaml", ["rounds=2"]), run_dir="foreign")
    set_defaults(launcher="env", python="show")
    Path("mine.py").touch()
    submit("mine.py")
    monkeypatch.setenv("HPC_FL_JOB_NOTES", str(Path("study/.job").absolute()))
    monkeypatch.setenv("HPC_FL_JOB_SCRIPT", "mine.py")
    assert batch_job.run_in_job(hpc_fl.load_config(), None, resume=False, all_ranks=True) == (None, False)
    monkeypatch.setattr(sys, "argv", ["mine.py"])
    script(1)
    results = script(2)
    assert [result.run_dir.name[:4] for result in results] == ["stud", "run-", "own"]
    assert all(
        len(json.loads((one.run_dir / "versions.json").read_text())["resumed"]) == 1 for one in results
    )
    assert all(map(torch.equal, whole.model.parameters(), results[0].model.parameters()))
    for target in ("11", "own"):
        assert re.search(r"11 .* 2 of 2 .* own", command(f"status {target}"))
    for _ in range(2):  # A run that the job has not begun stays another's.
        with pytest.raises(hpc_fl.errors.ConfigError, match="holds a run"):
            hpc_fl.train(hpc_fl.load_config("mine.yaml"), run_dir="foreign")
        start("study/job.sbatch")


def test_a_requeued_search_never_gets_the_run_of_another_trial(monkeypatch):
    def script(*settings):
        forget_calls(monkeypatch)
        configs = (hpc_fl.load_config("mine.yaml", [setting]) for setting in settings)
        return [batch_job.run_in_job(config, None, resume=False, all_ranks=True)[0] for config in configs]

    monkeypatch.setenv("HPC_FL_JOB_NOTES", str(Path("study/.job").absolute()))
    monkeypatch.setenv("HPC_FL_JOB_SCRIPT", "mine.py")
    monkeypatch.setattr(sys, "argv", ["mine.py"])
    folders = script("rounds=5", "rounds=50", "seed=1", "seed=2", "seed=2")
    assert len(set(folders)) == 5
    folders[1].mkdir()  # as its run does
    assert script("seed=1", "rounds=50", "rounds=5") == folders[2::-1]
    assert script("rounds=5", "rounds=50") == folders[:2]
    with pytest.raises(hpc_fl.errors.ConfigError, match="Give each call its own run_dir"):
        script("seed=2")

    # A seed from the clock would begin a new run at every start.
    (folders[0] / "config.yaml").touch()
    with pytest.raises(hpc_fl.errors.ConfigError, match="study unfinished"):
        script("seed=77")


def test_a_script_that_starts_a_copy_of_itself_keeps_the_jobs_folder():
    Path("mine.py").write_text(
        "import subprocess, sys\n"
        "from hpc_fl.comm.launch.job_notes import is_started_by_script\n"
        "print(is_started_by_script(), flush=True)\n"
        "sys.argv[1:] or subprocess.run([sys.executable, 'mine.py', 'trial'])\n"
    )
    variables = os.environ | {"HPC_FL_JOB_NOTES": "study/.job", "HPC_FL_FORK_SERVER": ""}
    printed = subprocess.check_output([sys.executable, "mine.py"], env=variables, text=True, timeout=120)
    assert printed.split() == ["False", "True"]


def test_the_scaling_sweep_is_checked_submitted_and_resumed():
    set_defaults(python="show")
    assert "unknown key" in command("submit --scaling mine.yaml totl=8")
    submit("--scaling mine.yaml total=8 -N 2")
    assert "nodes=2" in directives(submit("--resume turns=2"))
    assert start("study/job.sbatch").returncode == 0
    assert re.search(
        "<case=sweep>.*study/scaling.csv><mine.yaml><total=8><turns=2>$", Path("arguments").read_text()
    )


@pytest.mark.every_case
@pytest.mark.parametrize(
    "defaults", [{"modules": ["mpi"]}, {"prolog": ["false", "module load mpi"]}], ids=str
)
def test_a_module_that_is_not_loaded_ends_the_job(defaults):
    set_defaults(launcher="env", python="show", **defaults)
    submit("mine.yaml")
    fails = 'module() { echo "no $2" >&2; return 1; }; source study/job.sbatch'
    done = start("-c", fails, LOADEDMODULES="openmpi/5")
    assert (done.returncode, Path("arguments").exists()) == (2, False)
    assert "no mpi\nhpc-fl: module load mpi failed" in done.stderr
    start("-c", fails, LOADEDMODULES="gcc:mpi/5")
    assert Path("arguments").exists()


def test_a_job_from_an_arrays_task_has_its_own_id(monkeypatch):
    monkeypatch.setenv("SLURM_ARRAY_JOB_ID", "5")
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "3")
    submit("mine.yaml")
    assert "SLURM_ARRAY" not in Path("environment").read_text()
    show = f"source {BODY.with_name('requeue.sh')}; echo $job_id"
    assert start("-c", show, RECORD="JobId=11 JobName=a").stdout == "11\n"
    assert start("-c", show, RECORD="JobId=11 ArrayJobId=5 ArrayTaskId=3").stdout == "5_3\n"


@pytest.mark.parametrize("name", ["train", "gpu", "hetjob", "preemptible", "sweep", "scaling", "container"])
def test_a_template_uses_the_active_environment_from_any_folder(name):
    programs = {
        "python3": f'[[ $2 != -c ]] || exec {sys.executable} "$@"; show "$@"',
        "apptainer": 'exec "${@:5}"',
        "mpirun": 'exec "${@:5}"',
        "srun": 'exec "${@:3}"',
    }
    for program, text in programs.items():
        Path("bin", program).write_text(f"#!/bin/bash\n{text}\n")
        Path("bin", program).chmod(0o755)
    array = {"SLURM_ARRAY_JOB_ID": "11", "SLURM_ARRAY_TASK_ID": "0"}
    done = start(ROOT / f"slurm/{name}.sbatch", "mine.yaml", VIRTUAL_ENV="", IMAGE="image", **array)
    assert Path("arguments").exists(), done.stderr
    assert "<mine.yaml>" in Path("arguments").read_text()
