"""Every codec and collective can train a transformer. Convergence is tested in test_convergence."""

import json
import math
from pathlib import Path

import pytest
from support.grids import FULL
from support.jobs import mpirun
from system.every_codec import CODECS

TIME_LIMIT = 600.0

pytestmark = pytest.mark.usefixtures("forked")


@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
def test_every_codec_trains(tmp_path: Path) -> None:
    script = Path(__file__).with_name("every_codec.py")
    cache = str(tmp_path / "cache")
    ranks, names = (3, [*CODECS]) if FULL else (2, ["onebit"])
    code, output = mpirun(ranks, script, tmp_path, *names, seconds=TIME_LIMIT, XDG_CACHE_HOME=cache)
    assert code == 0, output
    found = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    assert [one["codec"] for one in found] == names
    for one in found:
        assert one["agree"], one
        assert 9.9e6 < one["n"] < 10.1e6
        assert one["loss"] < math.log(50), one  # of a model that knows nothing
