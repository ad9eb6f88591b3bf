"""DiLoCo across DDP and FSDP2 islands, in real processes. islands_job.py holds the checks."""

import os
import re
import sys
from pathlib import Path

import pytest
from support.jobs import ROOT, mpirun, run, torchrun

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forked")]
(RELEASED,) = ROOT.glob("tests/released/*/examples")
EXAMPLES_BY_TEXT = {
    (folder / "islands.py").read_text(): folder for folder in (RELEASED, ROOT / "docs" / "examples")
}
LOSS_LINE = r"round (\d+), party (\d) with \d+ rows: loss (\d+\.\d{6})"


def test_islands_match_a_serial_run_and_misfits_are_rejected(tmp_path):
    command = [sys.executable, str(Path(__file__).with_name("islands_job.py")), str(tmp_path)]
    code, output = run(command, seconds=600, PYTHONPATH=os.pathsep.join(map(str, (ROOT, ROOT / "tests"))))
    assert code == 0, output
    assert "passed all checks" in output


@pytest.mark.usefixtures("silent")
@pytest.mark.every_case
@pytest.mark.parametrize("examples", EXAMPLES_BY_TEXT.values(), ids=lambda folder: folder.parent.name)
def test_example_trains_fsdp2_islands_under_torchrun(examples):
    code, output = torchrun(4, examples / "islands.py", "fsdp", seconds=600)
    assert code == 0, output
    accuracies = [line.split()[1] for line in output.splitlines() if line.startswith("accuracy 0.")]
    assert len(accuracies) == 4, output
    assert len(set(accuracies)) == 1, "ranks disagree"
    assert float(accuracies[0].rstrip(",")) > 0.85


@pytest.mark.usefixtures("mpi")
@pytest.mark.usefixtures("silent")
def test_the_llama_parties_train_under_mpirun_and_resume_exactly_under_torchrun(tmp_path):
    def losses(launch, folder):
        script = ROOT / "docs" / "examples" / "llama_parties.py"
        options = "--ranks-per-party", "2", "--folder", tmp_path / folder, "--rounds", "3"
        code, output = launch(4, script, *options, seconds=400)
        assert code == 0, output
        return {(int(one[0]), int(one[1])): float(one[2]) for one in re.findall(LOSS_LINE, output)}

    # The script removes old checkpoints, but not through a link, so the second one stays in "parts".
    kept = tmp_path / "parts" / "round_00002"
    kept.mkdir(parents=True)
    (tmp_path / "whole").mkdir()
    (tmp_path / "whole" / kept.name).symlink_to(kept)
    whole = losses(mpirun, "whole")
    assert all(whole[3, party] < 0.9 * whole[1, party] for party in (0, 1)), whole
    assert losses(torchrun, "parts") == {key: whole[key] for key in ((3, 0), (3, 1))}


@pytest.mark.usefixtures("silent")
def test_the_released_llama_parties_still_train(tmp_path):
    options = "--ranks-per-party", "1", "--folder", tmp_path, "--rounds", "2"
    code, output = torchrun(2, RELEASED / "llama_parties.py", *options, seconds=400)
    assert code == 0, output
    losses = [float(loss) for _, party, loss in re.findall(LOSS_LINE, output) if party == "0"]
    assert losses[1] < losses[0], output


def test_diloco_and_ddp_add_nothing_to_the_process_raise_for_faults_and_restart(tmp_path):
    job = Path(__file__).with_name("process_group_job.py")
    options = (
        "--max-restarts=1",
        "--no-python",
        sys.executable,
    )  # With torchrun's python -u, no rank is forked.
    code, output = torchrun(2, *options, job, folder=tmp_path, seconds=200, PYTHONPATH=str(ROOT / "tests"))
    assert code == 0, output
    assert "outlived its peer" in output, output
    first, second = (line for line in output.splitlines() if line.startswith("finished with"))
    assert first == second
