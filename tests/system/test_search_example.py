"""The guide's search prunes trials on several ranks."""

import re

import pytest
from support.jobs import ROOT, mpirun


@pytest.mark.slow
@pytest.mark.usefixtures("mpi", "forked")
@pytest.mark.usefixtures("silent")
def test_a_pruned_trial_ends_on_all_ranks_and_the_search_continues(tmp_path):
    script = ROOT / "docs/examples/search.py"
    code, output = mpirun(2, str(script), folder=tmp_path, seconds=240)
    assert code == 0, output
    assert re.findall(r"trial .*round (.*)", output) == ["4, completed", *["1, completed: pruned"] * 2]
