"""Under mpirun on one machine, sites declare all that they send, and a site's error is shown once."""

import pytest
from support.jobs import mpirun

from hpc_fl.core.telemetry import read_jsonl

PROGRAM = """
import os, hpc_fl
from hpc_fl.checkpoint import store

rank, write = int(os.environ["OMPI_COMM_WORLD_RANK"]), store.write_part

def write_or_fail(folder, snapshot, place, **options):
    if rank == 1 and snapshot.round == 2:
        raise OSError(28, "No space left on device", "Okapi-Ward")
    return write(folder, snapshot, place, **options)

store.write_part = write_or_fail
data = {"name": "synthetic", "local": True, "samples": 100 + rank}
quiet = {"progress": False, "tensorboard": False, "report": False}
tree = {"rounds": 2, "model": "logistic", "data": data, "checkpoint": {"every": 1}, "telemetry": quiet}
hpc_fl.train(hpc_fl.make_config(tree), run_dir=f"site{rank}")
"""

pytestmark = pytest.mark.usefixtures("forked")


@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
def test_the_text_of_one_sites_error_is_shown_once_and_stays_out_of_the_others_files(tmp_path):
    code, output = mpirun(2, "-c", PROGRAM, folder=tmp_path)
    assert code == 1, output
    assert output.count("Okapi-Ward") == 1, output
    assert not any(
        b"Okapi" in path.read_bytes() for path in (tmp_path / "site0").rglob("*") if path.is_file()
    )
    log = tmp_path / "site1" / "sent"
    assert [line["round"] for line in read_jsonl(log / "0001.jsonl")] == [1, 2]
    assert read_jsonl(log / "0001-outside-rounds.jsonl")[-1]["phase"] == "error"
