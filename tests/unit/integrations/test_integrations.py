"""What the integrations do before any rank trains. tests/system/frameworks has their trainings."""

import runpy
import sys
from importlib import import_module

import pytest

from hpc_fl.errors import CodecError
from hpc_fl.integrations import TrainingCompression
from hpc_fl.integrations.packages import import_framework


@pytest.mark.parametrize("framework", ["transformers", "lightning", "accelerate"])
def test_a_missing_framework_gets_one_error_that_says_what_to_install(framework, monkeypatch):
    for name in (framework, "pytorch_lightning"):
        monkeypatch.setitem(sys.modules, name, None)
    monkeypatch.delitem(sys.modules, f"hpc_fl.integrations.{framework}", raising=False)
    with pytest.raises(ModuleNotFoundError, match=f"pip install {framework}$"):
        runpy.run_module(f"hpc_fl.integrations.{framework}")


def test_an_imported_package_comes_before_an_installed_one_and_a_missing_one_is_skipped(monkeypatch):
    monkeypatch.delitem(sys.modules, "colorsys", raising=False)
    assert import_framework("colorsys", "os") is import_module("os")
    assert import_framework("not_installed", "colorsys").__name__ == "colorsys"


@pytest.mark.parametrize("options", [{"ratio": 7.5}, {"codec": "onebit", "ratio": 0.1}])
def test_a_wrong_ratio_is_refused_at_once(options):
    with pytest.raises(CodecError, match="ratio"):
        TrainingCompression(**options)
