"""Data loader workers under mpirun, and the image-folder tutorial."""

import re
import runpy
import sys
from pathlib import Path

import pytest
from support import jobs

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forked")]
HERE = Path(__file__).parent


def test_workers_survive_a_stop_signal_and_a_dead_one_ends_all_ranks_naming_its_party(tmp_path):
    job = HERE / "loader_job.py"
    code, output = jobs.mpirun(2, job, "stop", folder=tmp_path, PYTHONPATH=str(HERE.parent))
    assert len(re.findall("stop: ended after [12] rounds", output)) == 2, output
    code, output = jobs.mpirun(2, job, "die", folder=tmp_path, PYTHONPATH=str(HERE.parent))
    assert code != 0
    assert re.search(r"party b: a data loader worker \(pid \d+\) was killed by SIGKILL", output), output


@pytest.mark.usefixtures("silent")
def test_the_image_folder_tutorial_learns_and_resumes(tmp_path, monkeypatch, capsys):
    pytest.importorskip("PIL")

    def tutorial(*arguments):
        monkeypatch.setattr(sys, "argv", ["image_folder.py", "shapes", *arguments])
        runpy.run_path(str(jobs.ROOT / "docs" / "examples" / "image_folder.py"), run_name="__main__")
        return capsys.readouterr().out

    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "matplotlib", None)  # The report would take longer than the training.
    tutorial("--draw", "30")
    tutorial("--rounds", "2")
    assert float(tutorial("--rounds", "12", "--resume").split("test accuracy ")[-1]) > 0.6
