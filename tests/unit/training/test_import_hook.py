"""Our import hooks do not disturb an import that another thread has begun."""

import subprocess
import sys

import torch

from hpc_fl.training.executors.isolation import Isolation


def test_a_party_changes_no_list_of_finders_that_an_import_may_be_reading():
    before = sys.meta_path
    finders = list(before)
    with Isolation().party(torch.device("cpu")):
        assert before == finders
        during = sys.meta_path
        finders_during = list(during)
    assert during == finders_during
    assert sys.meta_path == finders


def test_importing_the_package_changes_no_list_of_finders():
    program = "import sys; live = sys.meta_path; copy = list(live); import hpc_fl; assert live == copy"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
