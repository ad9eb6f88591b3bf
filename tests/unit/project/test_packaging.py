"""The wheel is built without a warning, has exactly the package's files, and works without a checkout."""

import json
import sys
import zipfile

import pytest
from support import jobs
from support.wheel import build, install

from hpc_fl.cluster.netlab import namespaces as netns

pytestmark = pytest.mark.slow

REDUCED = {
    "kernels": ["n=2000", "times=1", "peers=0", "only=1-bit"],
    "collectives": ["n=4000", "times=1", "warmup=1", "peers=0", "schemes=dense,fourbit"],
    "scaling": ["parties=100", "cohort=10", "rounds=2"],
    "predict": ["points=2:1gbit"],
}
"""The options that make each benchmark cheaper than --quick alone."""


def files_under(folder):
    return {path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    """A copy of the sources, its wheel, and the output of the build."""
    sources = tmp_path_factory.mktemp("sources")
    return sources, *build(sources)


def test_the_wheel_is_built_without_a_warning_and_has_every_file(built):
    sources, wheel, output = built
    expected = {f"hpc_fl/{name}" for name in files_under(sources / "hpc_fl")}
    expected |= {f"hpc_fl/_kernels/{name}" for name in files_under(sources / "kernels") - {"README.md"}}

    assert [line for line in output.splitlines() if "Warning:" in line] == []
    with zipfile.ZipFile(wheel) as archive:
        assert {name for name in archive.namelist() if ".dist-info/" not in name} == expected


@pytest.mark.root
def test_the_installed_wheel_trains_and_runs_its_benchmarks(built, tmp_path, need):
    reason = netns.unavailable_reason("50mbit")  # The benchmark predict runs on the virtual cluster.
    need(not reason, reason)
    _, wheel, _ = built
    installed = tmp_path / "installed"
    empty = tmp_path / "empty"
    empty.mkdir()

    def run(*command):
        # The checkout, which jobs.run puts on PYTHONPATH, must not be found.
        code, output = jobs.run(["env", f"PYTHONPATH={installed}", sys.executable, *command], empty)
        assert code == 0, output
        return output

    program = install(wheel, installed)
    run(program, "train", "data=digits", "parties=2", "rounds=2", "exchange.codec=fourbit")
    assert list(empty.glob("runs/*/report.html"))
    for name, options in REDUCED.items():
        run(program, "bench", name, "--quick", *options, "--json", f"{name}.json")
        header, *records = json.loads((empty / f"{name}.json").read_text())
        assert header["benchmark"] == name
        assert records
