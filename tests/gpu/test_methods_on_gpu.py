"""A server function gives the CPU's result on GPUs, and a GPU's best round waits in host memory."""

import math

import pytest
import torch
from support import methods

from hpc_fl.checkpoint import best_store
from hpc_fl.engine.advice.memory import MemoryPlan
from hpc_fl.engine.saving import checkpointer


@pytest.mark.every_case
@pytest.mark.parametrize("ranks", [1, 2])
def test_messages_keep_their_kind_of_device_also_after_a_resume(ranks, tmp_path):
    def server(model, messages, context):
        tensors = [*context.previous.values(), *context.state.values()]
        assert all(tensor.is_cuda for tensor in (*tensors, *(sent["bias"] for sent in messages.values())))
        return methods.server(model, messages, context)

    for rounds in (2, 4):
        settings = methods.FIXED, f"rounds={rounds}", "device=cuda"
        result = methods.train(
            tmp_path, *settings, ranks=ranks, local=methods.local, server=server, resume=True
        )
    torch.testing.assert_close(result.model.cpu().state_dict(), methods.plain_loop(), atol=1e-3, rtol=0)


@pytest.mark.gpus(2)
def test_a_server_changes_and_calls_a_model_on_two_gpus(tmp_path):
    def local(model, batches, _context):
        return methods.fit(model, *next(iter(batches)))

    @torch.no_grad()
    def server(model, _messages, context):
        for name, parameter in model.named_parameters():
            parameter.lerp_(context.previous[name], -1)
        return {"output": model(methods.X[0].to(context.device)).sum()}

    methods.train(tmp_path / "cpu", local=local, server=server)
    methods.train(tmp_path / "split", "device=cuda", "parallel.stages=2", local=local, server=server)
    expected, found = (methods.records_of(tmp_path / name)[-1]["server_metrics"] for name in ("cpu", "split"))
    assert found == pytest.approx(expected, abs=1e-2)


@pytest.mark.every_case
@pytest.mark.parametrize(("device", "room"), [("cuda", math.inf), ("cuda", 0), ("cpu", math.inf)])
def test_a_large_best_round_is_held_only_from_a_gpu_and_with_room(
    device, room, tmp_path, monkeypatch, capsys
):
    held = []

    def hold(store, draft, hold=best_store.BestStore.hold):
        held.append(draft)
        hold(store, draft)

    monkeypatch.setattr(best_store.BestStore, "hold", hold)
    monkeypatch.setattr(checkpointer, "_COPIED_BYTES", 0)
    monkeypatch.setattr(checkpointer, "spare_host_bytes", lambda _: room)
    methods.train(tmp_path, f"device={device}")
    assert any(held) == (device == "cuda" and room > 0)
    assert capsys.readouterr().err.count("is not kept in memory") == (room == 0)


def test_the_plan_names_the_spare_memory_with_which_the_best_round_is_held():
    def told(*settings):
        return MemoryPlan(methods.configuration("rounds=3", "device=cuda", *settings)).describe_host_memory()

    assert "more, rank 0 keeps the best round" in told()
    assert "best round" not in told("checkpoint.best=false") + told("elastic.enabled=true") + told(
        "device=cpu"
    )
