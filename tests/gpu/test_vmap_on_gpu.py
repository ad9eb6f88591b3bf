"""On a GPU, vmap draws its own dropout masks in few launches, and sizes its groups by the device's memory."""

import gc
from contextlib import closing

import numpy as np
import pytest
import standin
import torch
from matrix_cases import make_case
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.rng import key
from hpc_fl.engine.advice.memory import MemoryPlan
from hpc_fl.engine.session import Session
from hpc_fl.training.executors import auto, batched
from hpc_fl.training.executors.dropout import Draw, GroupMasks

CNN = {
    "parties": 16,
    "model": {"name": "cnn", "channels": [4, 8], "hidden": 16, "dropout": 0.25},
    "data": {"samples": 16 * 50, "shape": [3, 10, 10]},
}


def config_of(executor, **changes):
    training = {"executor": executor, "batch_size": 10}
    return hpc_fl.make_config(make_case("groups", training=training, **changes).settings)


def session_of(executor, folder, module=None, transport=None, **changes):
    return closing(Session(config_of(executor, **changes), transport or solo(), run_dir=folder, model=module))


def masks_of(parties, padded):
    """Return the masks (step, layer, party, time, sample) of 40 samples, which are not the first axis."""
    keys = np.array([key(party) for party in parties], np.uint64)
    x = torch.zeros(len(keys), padded, device="cuda")
    sizes = np.full((2, len(keys)), 40)
    masks = GroupMasks(lambda size: (Draw(torch.Size([500, size]), (size, 1), 0.75),) * 2, keys, sizes, x)
    return torch.stack([torch.stack(masks.draw(step, len(keys))) for step in range(2)])[..., :40].cpu()


@pytest.mark.not_on_null("compares values")
def test_masks_are_independent_and_ignore_the_group_and_its_padding():
    masks = masks_of([3, 4, 5], 40)
    assert torch.equal(masks[:, :, 2], masks_of([5, 9], 47)[:, :, 0])
    rows = masks.reshape(12, -1)
    assert rows.mean(1).tolist() == pytest.approx([0.75] * 12, abs=0.015)
    assert (torch.corrcoef(rows) - torch.eye(12)).abs().max() < 0.03


@pytest.mark.slow
@pytest.mark.not_on_null("compares values")
def test_a_party_trains_alike_alone_and_in_a_group(tmp_path):
    def module():
        attention = nn.TransformerEncoderLayer(4, 2, 8, 0.2, batch_first=True)
        layers = nn.Dropout(0.2, inplace=True), nn.Unflatten(1, (3, 4)), attention, nn.Dropout1d(0.2)
        return nn.Sequential(*layers, nn.Flatten(), nn.Linear(12, 3))

    with session_of("vmap", tmp_path / "run", module) as session:
        executor = session.context.executor
        start = session.federation.params
        (group,), (alone,) = executor.train([0, 1, 2], start, 1), executor.train([2], start, 1)
    torch.testing.assert_close(group.update[2].cpu(), alone.update[0].cpu())


def test_auto_keeps_the_loop_for_dropout_despite_timing_and_cache(tmp_path, monkeypatch):
    class Net(nn.Linear):
        def forward(self, x):
            return nn.functional.dropout(super().forward(x), rate, self.training)

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(auto, "_time_executor", lambda executor, *_: (0.0, 1 / executor.side_by_side))
    for rate, expected in ((0.0, "vmap"), (0.5, "loop")):
        with session_of("auto", tmp_path / str(rate), lambda: Net(12, 3)) as session:
            choice = session.context.executor_choice
        assert choice.name == expected, choice.reason
    assert "executor: vmap batches dropout" in choice.reason


@pytest.mark.standin
def test_a_round_with_dropout_takes_a_fifth_of_the_loops_operations(tmp_path, monkeypatch):
    monkeypatch.setattr(batched, "MAX_BYTES", 1)  # The CPU's limit must not matter.
    found = {}
    for executor in ("loop", "vmap"):
        with session_of(executor, tmp_path / executor, **CNN) as session:
            session.federation.step()
            with standin.record() as found[executor]:
                session.federation.step()
    assert len(found["vmap"].operations) <= 0.2 * len(found["loop"].operations)
    assert len(found["vmap"].syncs) <= len(found["loop"].syncs)


@pytest.mark.standin
def test_groups_fit_a_small_device_as_planned(tmp_path):
    with standin.capacity(4_000_000):
        (planned,) = MemoryPlan(config_of("vmap", **CNN)).peaks
        gc.collect()
        before = torch.cuda.memory_allocated()
        with session_of("vmap", tmp_path / "run", **CNN) as session:
            torch.cuda.reset_peak_memory_stats()
            session.federation.step()
    assert 1 < session.context.executor.side_by_side < 16
    assert planned.total == pytest.approx(torch.cuda.max_memory_allocated() - before, rel=0.15)


@pytest.mark.standin
def test_groups_shrink_for_other_ranks_and_with_a_warning_for_other_tensors(tmp_path, caplog):
    def size(name, transport=None):
        with session_of("loop", tmp_path / name, transport=transport, device="cuda:0", parties=96) as session:
            return session.context.work.group_size(total // 500)

    with standin.capacity(30_000_000 + 20 * torch.cuda.memory_allocated(0)):
        total = torch.cuda.get_device_properties(0).total_memory
        assert size("alone") == 64
        assert run_ranks(2, lambda transport: size("shared", transport)) == [32, 32]
        others = [torch.empty(total // 3, dtype=torch.uint8, device="cuda:0")]
        assert size("some in use") == 64
        assert "is in use" not in caplog.text
        others.append(torch.empty_like(others[0]))
        assert size("most in use") < 64
        assert "is in use" in caplog.text
