"""A lead and a site as processes, where the site's policy refuses the lead's configuration."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from hpc_fl.errors import EXIT_CONFIG

LIMIT = 180.0

pytestmark = pytest.mark.usefixtures("forked")


@pytest.mark.slow
def test_the_lead_ends_and_names_the_keys_that_a_site_refuses(tmp_path: Path) -> None:
    (tmp_path / "run.yaml").write_text(
        "data: {name: files, local: true, test: private.csv}\n"
        "model: {name: 'os:mkdir', args: {path: marker}}\ncomm: {timeout: 120}\n"
    )
    (tmp_path / "policy.yaml").write_text("require_secure_aggregation: true\n")
    (tmp_path / "own.csv").write_text("not a table")
    jobs: list[subprocess.Popen[str]] = []

    def start(*words: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "hpc_fl", *words]
        jobs.append(
            subprocess.Popen(
                command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )
        )
        return jobs[-1]

    try:
        lead = start("lead", "run.yaml", "--sites", "north", "--listen", "127.0.0.1:0")
        port = next(found[1] for line in lead.stdout or () if (found := re.search(r"at port (\d+)", line)))
        own = ("--key", "keys/north.key", "--data", "own.csv", "--policy", "policy.yaml")
        start("site", "--lead", f"127.0.0.1:{port}", *own)
        at_lead, at_site = (job.communicate(timeout=LIMIT)[0] for job in jobs)
    finally:
        for job in jobs:
            job.kill()
            job.wait()
    assert [job.returncode for job in jobs] == [EXIT_CONFIG] * 2, at_lead + at_site
    assert "north refuses data.test, model, exchange.secure" in at_lead
    assert "the policy requires secure aggregation" in at_site
    assert "the policy requires secure aggregation" not in at_lead
    assert not (tmp_path / "marker").exists()
