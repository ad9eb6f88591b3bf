"""Chunked reading and writing give the bytes of whole-tensor operations."""

from zipfile import ZipFile

import pytest
import torch
from safetensors.torch import load_file

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.errors import CheckpointError
from hpc_fl.models.small_weights import make_small
from hpc_fl.multidevice import MultiDeviceTensor
from hpc_fl.resilience import int8_export, lazy, tensor_file
from hpc_fl.resilience.model_file import write_model
from hpc_fl.resilience.remote import RemoteTensors


@pytest.fixture(autouse=True)
def _tiny_chunks(monkeypatch):
    monkeypatch.setattr(lazy, "CHUNK", 7)
    monkeypatch.setattr(int8_export, "CHUNK", 7)
    monkeypatch.setattr(tensor_file, "_SMALL", 0)


def samples():
    return {
        "plain": torch.randn(9, 5),
        "empty": torch.empty(0),
        "strided": torch.randn(3, 4, 5).permute(2, 0, 1),
        "scalar": torch.tensor(3),
        "half": torch.randn(11).bfloat16(),
        "mask": torch.randn(9) > 0,
        "flat": MultiDeviceTensor([torch.randn(5), torch.randn(12)]),
        "rows": MultiDeviceTensor([torch.randn(3, 3), torch.randn(4, 3)], 0),
        "columns": MultiDeviceTensor([torch.randn(3, 4), torch.randn(3, 9)], 1),
    }


def assert_equal(found, expected):
    found, expected = ({name: one.cpu() for name, one in state.items()} for state in (found, expected))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def test_any_tensor_is_written_and_read_in_chunks(tmp_path):
    state, targets = samples(), samples()
    assert max(len(chunk) for one in state.values() for chunk in lazy.byte_chunks(one)) == 7 * 4
    file = write_model(state, tmp_path / "model")
    for name, stored in tensor_file.open_tensors(file).items():
        lazy.copy_into(targets[name], stored)
    for found in (load_file(file), tensor_file.map_tensors(file), targets):
        assert_equal(found, state)


def test_a_streamed_pt_file_is_a_valid_archive(tmp_path):
    state = samples()
    file = write_model(state, tmp_path / "model.pt", "pt")
    assert_equal(torch.load(file, weights_only=True), state)
    assert_equal(torch.load(file, mmap=True), state)
    with ZipFile(file) as archive:
        assert archive.testzip() is None


def test_lazy_quantisation_equals_that_of_whole_tensors(tmp_path):
    file = write_model(samples(), tmp_path / "model")
    found = int8_export.quantize_lazily(tensor_file.open_tensors(file))
    assert_equal(lazy.materialize_all(found), make_small(load_file(file)))


def test_a_wrong_shape_and_a_replaced_or_deleted_file_are_errors(tmp_path):
    file = write_model(samples(), tmp_path / "model")
    stored = tensor_file.open_tensors(file)["plain"]
    with pytest.raises(CheckpointError, match=r"\(9, 5\) where the run needs \(5, 9\)"):
        lazy.copy_into(torch.empty(5, 9), stored)
    write_model(samples(), file)
    with pytest.raises(CheckpointError, match="was replaced"):
        lazy.materialize(stored)
    file.unlink()
    with pytest.raises(CheckpointError, match="can no longer be read"):
        lazy.materialize(stored)


def test_an_owner_that_cannot_read_its_tensor_leaves_no_rank_waiting():
    def read(party):
        remote = RemoteTensors(party)
        offered = remote.offer({"x": torch.empty(9, device="meta")})["x"]
        with pytest.raises(CheckpointError, match="cannot read its state"), remote.turn():
            lazy.materialize(offered[1 - party.rank])

    run_ranks(2, read, 30)
