"""The buffers that ``hpc-fl plan`` predicts for a rank are those that a run allocates."""

import gc
import warnings
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from laws.training_laws import config
from typer.testing import CliRunner

from hpc_fl.cli import app
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.engine.advice.memory import MemoryPlan
from hpc_fl.engine.session import Session

RANKS = 2
PARTIES = 4
N = 164_003
MODEL = {"name": "mlp", "hidden": [400, 400]}
TRAINING = {"steps": 2, "batch_size": 4, "executor": "loop", "optimizer": {"name": "AdamW", "lr": 0.001}}


def buffers() -> float:
    """All tensors in memory, in buffers of the model's size."""
    gc.collect()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # some modules have attributes that warn when they are looked at
        tensors = [one for one in gc.get_objects() if type(one) in (torch.Tensor, torch.nn.Parameter)]
        tensors = [one for one in tensors if one.layout == torch.strided]
    # A parameter has a storage of its own inside the flat buffer, so storages overlap and share addresses.
    storages = {(one.untyped_storage().data_ptr(), one.untyped_storage().nbytes()) for one in tensors}
    total = counted_to = 0
    for start, size in sorted(one for one in storages if one[1] > N):
        total += max(0, start + size - max(start, counted_to))
        counted_to = max(counted_to, start + size)
    return total / (4 * N)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"strategy": {"name": "diloco", "fragments": 2}},
        {"strategy": "fedadam", "exchange": {"codec": "topk"}},
        {"strategy": "scaffold", "exchange": {"codec": "onebit", "collective": "allgather"}},
        {"exchange": {"codec": "topk", "error_feedback": {"local": True}}},
        {"strategy": "noloco", "exchange": {"topology": "ring"}},
    ],
    ids=str,
)
def test_a_rank_has_the_buffers_that_the_plan_names(tmp_path: Path, changes: dict[str, Any]) -> None:
    chosen = config(parties=PARTIES, model=MODEL, training=TRAINING, **changes)

    def rank(transport: Transport) -> float:
        session = Session(chosen, transport, run_dir=tmp_path / "run")
        assert session.federation.model.n == N
        session.federation.begin()
        session.federation.step()
        transport.barrier()
        found = buffers() if transport.rank == 0 else 0
        transport.barrier()
        return found

    before = buffers()
    found = (run_ranks(RANKS, rank)[0] - before) / RANKS
    # Between rounds there are no gradients but those in a flat buffer, and no optimisers but those kept.
    of_training = 1 if chosen.keeps_optimizer else 3
    each = PARTIES // RANKS
    needs = MemoryPlan(chosen).buffers.needs()
    planned = sum(need.rank + each * need.party for need in needs) - of_training
    assert found == pytest.approx(planned, abs=0.2)


def test_the_plan_command_prints_the_buffer_table() -> None:
    done = CliRunner().invoke(app, ["plan", "parties=4", "strategy=diloco"])
    assert done.exit_code == 0
    assert "in all" in done.stdout
    assert "model and state: the first table's buffers, plus activations" in done.stdout


def test_the_plan_counts_the_rows_that_a_paired_strategy_tracks() -> None:
    def between_steps(**exchange: Any) -> float:
        chosen = config(parties=PARTIES, strategy="scaffold", exchange=exchange)
        return MemoryPlan(chosen).buffers.footprint().between

    assert between_steps(transforms=[{"name": "clip", "norm": 1.0}]) == between_steps() + 2 * PARTIES


def test_the_plan_counts_the_temporaries_of_a_local_functions_unfused_adam() -> None:
    def step_copies(local: str | None, **options: Any) -> float:
        chosen = config(parties=2, training={"steps": 2, "optimizer": {"name": "AdamW", **options}})
        on_gpu = replace(MemoryPlan(chosen, 2).buffers, device=torch.device("cuda"))
        training = chosen.training.model_copy(update={"local": local})
        return replace(on_gpu, config=chosen.model_copy(update={"training": training})).footprint().step

    assert step_copies(None) == step_copies("module:function", fused=True) == 0
    assert step_copies("module:function") == step_copies(None, fused=False) == 1


@pytest.mark.parametrize(
    ("parties", "dtype", "nbytes"),
    [(2, torch.float32, 8), (3, torch.float32, 8), (4, torch.float32, 0), (2, torch.float64, 16)],
)
def test_the_hosts_peak_has_the_rollbacks_pinned_memory(
    parties: int, dtype: torch.dtype, nbytes: int
) -> None:
    def host_peak(rounds: int) -> tuple[int, int]:
        chosen = config(parties=parties, rounds=rounds, strategy="diloco", training={"optimizer": "AdamW"})
        plan = MemoryPlan(chosen, 2)
        plan.buffers = replace(plan.buffers, device=torch.device("cuda"))
        plan.buffers.built.module.to(dtype)
        vars(plan).update(peaks=[], _libraries=0)  # No device is the CPU.
        return plan.host_peak, plan.elements

    peak, elements = host_peak(2)
    without_rollback, _ = host_peak(1)
    assert peak - without_rollback == nbytes * elements


def test_a_gpus_rank_counts_only_the_host_copies_that_it_makes() -> None:
    chosen = config(parties=2, rounds=2, strategy="diloco", training={"optimizer": "AdamW"})
    on_gpu = replace(MemoryPlan(chosen, 2).buffers, device=torch.device("cuda"))
    assert on_gpu.footprint().on_host == 2
    training = chosen.training.model_copy(update={"local": "module:function"})
    with_function = replace(on_gpu, config=chosen.model_copy(update={"training": training}))
    assert with_function.footprint().on_host == 0

    assert on_gpu.footprint().staged == 0
    assert replace(on_gpu, through_host=True).footprint().staged == 1
    assert replace(on_gpu, through_host=True, ranks=1).footprint().staged == 0
