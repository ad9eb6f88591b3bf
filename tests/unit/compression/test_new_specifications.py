"""What a new built-in codec may declare, without being mistaken for 1-bit."""

import inspect
import runpy

import pytest

from hpc_fl.compression import OneBit, defaults, registry, specs
from hpc_fl.config import codecs
from hpc_fl.errors import CodecError


def test_an_id_that_is_taken_is_refused_on_import(monkeypatch):
    monkeypatch.setattr(OneBit, "id", 14)
    with pytest.raises(CodecError, match="OneBit and RotatedOneBit both have the id 14"):
        runpy.run_path(registry.__file__, run_name="hpc_fl.compression.copy")


def test_a_codec_that_rotates_by_round_is_registered(tmp_path):
    added = "class New(Spec):\n    name, id, rotates_by_round = 'new', 15, True\n\nSPECS:"
    (tmp_path / "specs.py").write_text(inspect.getsource(specs).replace("SPECS:", added))
    assert list(runpy.run_path(str(tmp_path / "specs.py"))["SPECS"]) == [*specs.SPECS, "new"]


def test_a_codec_that_scales_signs_needs_no_block(monkeypatch):
    kind = type("New", (specs.Spec,), {"name": "new", "scales_signs": True})
    monkeypatch.setitem(specs.SPECS, "new", kind)
    assert list(codecs._section_class(kind).model_fields) == ["name"]
    assert defaults.TRAIN.options("new", {}) == {}
