"""Models that exceed MPI's counts: with the limit scaled down, and in a full run at their real size."""

import sys
from pathlib import Path

import pytest
from support.jobs import PYTHONPATH, assert_tests_pass

from hpc_fl.cluster.netlab import namespaces
from hpc_fl.cluster.netlab.lab import NetLab

pytestmark = pytest.mark.usefixtures("mpi", "forked")


@pytest.mark.slow
def test_training_does_not_depend_on_how_far_mpi_can_count():
    assert_tests_pass(2, "tests/system/scaled_counts.py", seconds=800)


@pytest.mark.root
@pytest.mark.full_grid
@pytest.mark.parametrize("job", ["broadcast", "broadcast_object", "allreduce", "train"])
def test_more_than_two_gibibytes_arrive_on_two_hosts_of_two_ranks(job, tmp_path, need):
    """Open MPI takes its algorithms for several nodes only if a node has several ranks."""
    need(not (reason := namespaces.unavailable_reason()), reason)
    command = [sys.executable, str(Path(__file__).with_name("large_model_job.py")), job, str(tmp_path)]
    # Larger segments than the 64 KB of the default only make the test faster.
    options = [
        word for one in ("bcast", "allreduce") for word in ("--mca", f"coll_han_{one}_segsize", "16777216")
    ]
    with NetLab(2) as lab:
        done = lab.run(
            command, per_host=2, timeout=800, options=options, capture=True, env={"PYTHONPATH": PYTHONPATH}
        )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("arrived whole") == 4
