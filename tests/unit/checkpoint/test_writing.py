"""Files are written and hashed side by side, with only a few chunks in memory."""

import hashlib
import os
import threading
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from hpc_fl.checkpoint import writing
from hpc_fl.checkpoint.model_file import write_model

LARGE = bytes(writing._BATCH_BYTES)


def threads():
    return [thread for thread in threading.enumerate() if thread.name == "checkpoint"]


def test_no_page_is_sent_while_it_is_half_written(tmp_path, monkeypatch):
    """On NFS and Lustre, the next write would wait for the server."""
    advice = []
    monkeypatch.setattr(os, "posix_fadvise", lambda *arguments: advice.append(arguments))
    writing.write_files({tmp_path / "file": [b"header", LARGE, LARGE]})
    assert not advice


def test_each_record_describes_its_file(tmp_path):
    generator = np.random.default_rng(0)
    sizes = {"empty": [], "small": [3, 0, 5], "mixed": generator.integers(0, 2 * len(LARGE), 9)}
    contents = {tmp_path / name: [generator.bytes(size) for size in sizes[name]] for name in sizes}
    records = writing.write_files(contents)
    for path, chunks in contents.items():
        data = b"".join(chunks)
        assert path.read_bytes() == data
        assert records[path] == writing.FileRecord(hashlib.sha256(data).hexdigest(), len(data))
    assert not threads()


def test_the_hashes_and_the_syncs_of_all_files_overlap(tmp_path, monkeypatch):
    together = threading.Barrier(4, timeout=60)
    digest = SimpleNamespace(update=lambda _: together.wait(), hexdigest=str)
    monkeypatch.setattr(writing, "hashlib", SimpleNamespace(sha256=lambda: digest))
    monkeypatch.setattr(writing, "sync_file", lambda _: together.wait())
    writing.write_files({tmp_path / "first": [b"1"], tmp_path / "second": [b"2"]})
    assert not together.broken


def test_the_calling_thread_reads_only_a_few_chunks_ahead_of_the_disk(tmp_path):
    def chunks(path):
        for count in range(40):
            assert threading.current_thread() is caller
            assert count - path.stat().st_size // len(LARGE) <= writing._QUEUED_BATCHES + 1
            yield LARGE

    caller = threading.current_thread()
    writing.write_files({tmp_path / name: chunks(tmp_path / name) for name in "ab"})


@pytest.mark.parametrize("failing", ["reader", "writer"])
def test_an_error_reaches_the_caller_and_ends_the_threads(failing, tmp_path):
    def chunks():
        yield LARGE
        if failing == "reader":
            raise TypeError("cannot be read")
        yield ["no bytes"] * len(LARGE)
        yield from [LARGE] * 9

    with pytest.raises(TypeError):
        writing.write_files({tmp_path / "bad": chunks(), tmp_path / "good": [LARGE] * 9})
    assert not threads()


def test_the_final_model_is_synced_but_not_hashed(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(writing, "hashlib", None)
    monkeypatch.setattr(writing, "sync_file", synced.append)
    path = write_model({"weight": torch.arange(5.0)}, tmp_path / "model.safetensors")
    assert load_file(path)["weight"].tolist() == [0, 1, 2, 3, 4]
    assert len(synced) == 1
