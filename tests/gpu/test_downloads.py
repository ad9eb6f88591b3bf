"""The copies that a run keeps in host memory, of the best round and for the rollback, are pinned."""

from contextlib import ExitStack

import pytest
import standin
import torch
from laws.training_laws import QUIET
from torch import nn

import hpc_fl
from hpc_fl.checkpoint import best_store, download
from hpc_fl.checkpoint.download import Download
from hpc_fl.checkpoint.lazy import materialize_all, read_range
from hpc_fl.core.multidevice import MultiDeviceTensor
from hpc_fl.engine.rounds.rollback import HostBackup

ROWS = [(torch.eye(2)[i % 2], i % 2) for i in range(8)]
DILOCO = {"strategy": "diloco", "training": {"optimizer": "AdamW", "steps": 2}, "checkpoint": {"best": False}}


def train(folder, settings, *callbacks, layers=4):
    return hpc_fl.train(
        hpc_fl.make_config({"rounds": 4, "device": "cuda", "telemetry": QUIET} | settings),
        model=lambda: nn.Sequential(*(nn.Linear(2, 2) for _ in range(layers))),
        dataset=hpc_fl.from_torch({"a": ROWS}, ROWS),
        run_dir=folder,
        callbacks=list(callbacks),
    )


@pytest.mark.gpus(2)
@pytest.mark.parametrize("overlaps", [False, True])
def test_tensors_of_any_form_arrive_whole_across_blocks(overlaps, monkeypatch):
    monkeypatch.setattr(download, "BLOCK_BYTES", 64)
    matrix = torch.arange(70.0).view(7, 10)
    expected = {
        "flags": torch.tensor([True, False, True]),
        "transposed": matrix.T,
        "scalar": torch.tensor(3),
        "empty": torch.zeros(0, 2),
        "bfloat16": matrix.bfloat16(),
        "complex": matrix.to(torch.complex128),
    }
    tensors = {name: tensor.cuda() for name, tensor in expected.items()} | {"host": matrix.clone()}
    for dim in (0, 1):
        first, second = matrix.tensor_split([3], dim)
        tensors[f"split {dim}"] = MultiDeviceTensor([first.to("cuda:0"), second.to("cuda:1")], dim)

    started = Download(tensors, overlaps=overlaps)
    started.release()
    for tensor in tensors.values():
        tensor.zero_()
    copies = started.result()
    expected |= dict.fromkeys(("host", "split 0", "split 1"), matrix)
    torch.testing.assert_close(materialize_all(copies), expected, rtol=0, atol=0)
    assert read_range(copies["split 1"], 14, 37).tolist() == list(range(14, 37))


@pytest.mark.standin
def test_blocks_but_the_last_have_a_size_that_torch_does_not_round_up(monkeypatch):
    monkeypatch.setattr(download, "BLOCK_BYTES", 1024)
    copies = Download({str(index): torch.ones(132).cuda() for index in range(5)}).result()
    assert [copies[index].untyped_storage().nbytes() for index in "024"] == [1024, 1024, 5 * 528 - 2048]


@pytest.mark.standin
def test_a_host_that_pins_no_more_memory_warns_and_still_gets_its_copy(monkeypatch, caplog):
    def empty(*shape, pin_memory=False, empty=torch.empty, **options):
        if pin_memory:
            raise RuntimeError("CUDA error: out of memory")
        return empty(*shape, **options)

    download._warn_of_unpinned.cache_clear()
    monkeypatch.setattr(torch, "empty", empty)
    assert Download({"x": torch.ones(3).cuda()}).result()["x"].tolist() == [1, 1, 1]
    assert "no more host memory can be pinned" in caplog.text


@pytest.mark.standin
def test_the_best_round_costs_one_wait_and_no_blocking_download(tmp_path, monkeypatch):
    activities = []

    def copy_to_host(draft, copy_to_host=best_store.Draft.copy_to_host):
        with standin.record(this_thread=True) as activity:
            copy_to_host(draft)
        activities.append(activity)

    monkeypatch.setattr(best_store.Draft, "copy_to_host", copy_to_host)
    train(tmp_path, {"rounds": 2}, layers=10)
    assert len(activities[0].syncs) == 1
    assert activities[0].d2h.where(blocking=False, pinned=True).nbytes == 10 * 6 * 4


@pytest.mark.standin
def test_the_rollback_copy_is_pinned_and_freed_and_the_state_is_updated_in_place(tmp_path, monkeypatch):
    seen = []

    def begin(backup, parties, begin=HostBackup.begin):
        pinned = standin.pinned_bytes()
        with standin.record(this_thread=True) as activity:
            begin(backup, parties)
        if backup._states:
            assert not activity.syncs
            assert activity.d2h.nbytes == activity.d2h.where(blocking=False, pinned=True).nbytes >= 8 * 24
            seen.append((pinned, backup._states[0]["0.exp_avg"]))

    monkeypatch.setattr(HostBackup, "begin", begin)
    train(tmp_path, DILOCO)
    assert len(seen) == 3
    assert len({(pinned, id(tensor)) for pinned, tensor in seen}) == 1


@pytest.mark.standin
@pytest.mark.parametrize("waits", [True, False])
def test_only_the_first_optimiser_step_waits_for_the_rollback_copy(waits, tmp_path, monkeypatch):
    order = []

    def release(started, release=Download.release):
        order.append("release")
        if waits:
            release(started)

    def backward(loss, *arguments, backward=torch.Tensor.backward, **options):
        order.append("backward")
        backward(loss, *arguments, **options)

    class SecondRound(hpc_fl.Callback):
        def before_round(self, round_):
            if round_ == 1:
                order.clear()
                self.found = sanitizing.enter_context(standin.sanitize())

    monkeypatch.setattr(Download, "release", release)
    monkeypatch.setattr(torch.Tensor, "backward", backward)
    with ExitStack() as sanitizing:
        train(tmp_path, DILOCO | {"rounds": 2}, second := SecondRound())
    assert order[:2] == ["backward", "release"]
    assert bool(second.found) != waits, second.found  # Without the wait, the step races with the copy.
