"""The versions that a run or a benchmark records."""

import torch

from hpc_fl.core.versions import versions


def test_torchs_version_names_the_build_that_its_metadata_omits(monkeypatch):
    monkeypatch.setattr(torch, "__version__", "2.14.1+cu130")
    assert versions()["packages"]["torch"] == "2.14.1+cu130"
