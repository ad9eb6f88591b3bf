"""The stand-in's own rules. Tests without the `standin` marker also confirm them on real GPUs."""

import copy
import gc
import os
import pickle
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import standin
import torch
from standin import build
from torch import nn

cupy = pytest.importorskip("cupy", exc_type=ImportError)

REJECTED = {
    "host operand": lambda gpu, cpu: gpu + cpu,
    "device scalar on the host": lambda gpu, cpu: cpu + gpu.sum(),
    "cat": lambda gpu, cpu: torch.cat([gpu, cpu]),
    "numpy": lambda gpu, _: gpu.numpy(),
    "device index on the host": lambda gpu, cpu: cpu[gpu.long()],
    "index_select": lambda gpu, cpu: gpu.index_select(0, cpu.long()),
    "host generator": lambda gpu, _: gpu.normal_(generator=torch.Generator()),
    "integer product": lambda gpu, _: gpu.long() @ gpu.long(),
    "overlap": lambda gpu, _: gpu[1:].add_(gpu[:-1]),
    "CuPy to NumPy": lambda gpu, _: np.asarray(cupy.from_dlpack(gpu)),
    "NumPy operand": lambda gpu, cpu: cupy.from_dlpack(gpu) + cpu.numpy(),
}
ACCEPTED = {
    "host scalar": lambda gpu, cpu: gpu * cpu[0],
    "host index": lambda gpu, cpu: gpu[cpu.long()],
    "DLPack": lambda gpu, _: torch.from_dlpack(cupy.from_dlpack(gpu)),
    "vmap": lambda gpu, _: torch.func.vmap(torch.sqrt)(gpu),
    "deepcopy": lambda gpu, _: copy.deepcopy(gpu),
    "pickle": lambda gpu, _: pickle.loads(pickle.dumps(gpu)),
    "out": lambda gpu, _: torch.mul(gpu, gpu, out=gpu.new_empty(0)),
    "pinned": lambda _, cpu: cpu.pin_memory().to("cuda", non_blocking=True),
}


@pytest.mark.parametrize("case", REJECTED)
def test_operations_that_cuda_rejects_raise(case):
    with pytest.raises((RuntimeError, TypeError)):
        REJECTED[case](torch.ones(3, device="cuda"), torch.ones(3))


@pytest.mark.parametrize("case", ACCEPTED)
def test_operations_that_cuda_accepts_stay_on_the_device(case):
    result = ACCEPTED[case](torch.ones(3, device="cuda"), torch.ones(3))
    assert (result.device, result.tolist()) == (torch.device("cuda:0"), [1, 1, 1])


@pytest.mark.gpus(2)
def test_two_devices_do_not_mix():
    other = torch.ones(3, device="cuda:1")
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(3, device="cuda:0") + other


@pytest.mark.standin
def test_an_export_needs_the_current_device_although_real_cupy_would_switch():
    with pytest.raises((BufferError, RuntimeError)):
        cupy.from_dlpack(torch.ones(3, device="cuda:1"))


LAYERS = {
    "convolution": lambda: nn.Sequential(nn.Conv1d(3, 2, 2), nn.BatchNorm1d(2), nn.MaxPool1d(2)),
    "normalisation": lambda: nn.Sequential(nn.GroupNorm(1, 3), nn.RMSNorm(4), nn.LayerNorm(4)),
    "attention": lambda: nn.TransformerEncoderLayer(4, 2, 8, dropout=0.0),
    "LSTM": lambda: nn.LSTM(4, 5),
    "GRU": lambda: nn.GRU(4, 5),
}


@pytest.mark.parametrize("layer", LAYERS)
def test_gradients_match_the_cpu(layer):
    model = LAYERS[layer]().double()
    moved = copy.deepcopy(model).cuda()
    x = torch.randn(2, 3, 4).double()
    model(x)[0].square().sum().backward()
    moved(x.cuda())[0].square().sum().backward()
    for expected, found in zip(model.parameters(), moved.parameters(), strict=True):
        torch.testing.assert_close(found.grad.cpu(), expected.grad)


def test_a_seed_gives_other_numbers_than_on_the_cpu():
    torch.manual_seed(3)
    assert torch.cuda.initial_seed() == 3
    assert torch.rand(4).tolist() != torch.rand(4, device="cuda").tolist()


def test_dropout_draws_from_the_device_generator():
    def mask(seed):
        seed(1)
        return torch.nn.functional.dropout(torch.ones(99, device="cuda")).tolist()

    assert mask(torch.cuda.manual_seed) == mask(torch.cuda.manual_seed)
    assert mask(torch.default_generator.manual_seed) != mask(torch.default_generator.manual_seed)


@pytest.mark.standin
def test_memory_of_torch_and_cupy_is_counted_once_per_device():
    gc.collect()
    torch.cuda.reset_peak_memory_stats(1)
    first, second = map(torch.cuda.memory_allocated, (0, 1))
    with torch.cuda.device(1):
        tensor = torch.ones(1, device="cuda").resize_(100)
        array = cupy.zeros(50, "float32")
        views = tensor[1:].add_(1), cupy.from_dlpack(tensor), torch.from_dlpack(array), array[1:]
    tensor.clone()
    assert torch.cuda.memory_allocated(0) == first
    assert torch.cuda.memory_allocated(1) == second + 600
    del tensor, array, views
    assert torch.cuda.memory_allocated(1) == second
    assert torch.cuda.max_memory_allocated(1) == second + 1000


@pytest.mark.standin
def test_exceeding_the_capacity_raises_out_of_memory():
    with standin.capacity(1000, device=0):
        kept = torch.ones(200, device="cuda:0")
        assert torch.cuda.mem_get_info(0) == (200, torch.cuda.get_device_properties(0).total_memory)
        with pytest.raises(torch.OutOfMemoryError):
            kept + 1
        with pytest.raises(cupy.cuda.memory.OutOfMemoryError):
            cupy.zeros(201, "uint8")
        torch.ones(1000, device="cuda:1")
    kept + 1


@pytest.mark.standin
def test_transfers_and_synchronisations_are_recorded():
    with standin.record() as activity:
        x = torch.ones(10).cuda()
        x.copy_(torch.ones(10).pin_memory(), non_blocking=True)
        x.to("cuda:1").sum().item()
        torch.empty(10, dtype=torch.half).copy_(x, non_blocking=False)
        cupy.asarray(np.ones(3, np.uint8)).get()
    x.cpu()
    assert [(e.kind, e.nbytes, e.blocking, e.pinned) for e in activity if e.kind != "operation"] == [
        ("h2d", 40, True, False),
        ("h2d", 40, False, True),
        ("p2p", 40, False, False),
        ("sync", 0, True, False),
        ("d2h", 40, True, False),
        ("h2d", 3, False, True),
        ("d2h", 3, True, False),
    ]
    assert (len(activity.syncs), activity.h2d.nbytes, len(activity.operations)) == (4, 83, 1)


@pytest.mark.standin
def test_a_non_blocking_download_arrives_only_when_the_host_waits_for_it():
    x = torch.ones(3, device="cuda")
    side = torch.cuda.Stream()
    with torch.cuda.stream(side):
        first = x.to("cpu", non_blocking=True)
        event = side.record_event()
        second = x.to("cpu", non_blocking=True)
    assert first.is_pinned()
    x.cpu()  # This waits for another stream.
    assert first.isnan().all()
    event.synchronize()
    assert first.tolist() == [1, 1, 1]
    assert second.isnan().all()
    torch.cuda.current_stream().wait_stream(side)
    x.cpu()
    assert second.tolist() == [1, 1, 1]


@pytest.mark.standin
def test_overwriting_the_source_of_a_non_blocking_upload_raises():
    host = torch.ones(3).pin_memory()
    host.to("cuda", non_blocking=True)
    host.zero_()
    with pytest.raises(RuntimeError, match="overwritten"):
        torch.cuda.synchronize()


@pytest.mark.standin
def test_cupy_must_use_a_tensor_on_the_current_stream_of_torch():
    array = cupy.from_dlpack(torch.ones(3, device="cuda"))
    side = torch.cuda.Stream()
    with torch.cuda.stream(side):
        with pytest.raises(RuntimeError, match="another stream"):
            array[1:].sum()
        with cupy.cuda.Stream.from_external(side):
            assert float(array.sum()) == 3


@pytest.mark.standin
def test_cupy_can_be_hidden():
    with standin.without_cupy():
        with pytest.raises(ImportError):
            __import__("cupy")
        with pytest.raises(ImportError):
            cupy.zeros(1)
    assert __import__("cupy") is cupy


def python(*arguments, **variables):
    """Run Python in the checkout, without the stand-in that children of these tests inherit."""
    options = {"cwd": Path(__file__).parents[2], "env": os.environ | {"PYTHONPATH": ""} | variables}
    return subprocess.run(
        [sys.executable, *arguments], capture_output=True, text=True, timeout=120, check=False, **options
    )


@pytest.mark.slow
@pytest.mark.standin
def test_the_command_configures_child_processes():
    script = "import torch; print(torch.cuda.mem_get_info(2)); import cupy"
    done = python("tests/standin", "--gpus=3", "--capacity=64", "--no-cupy", sys.executable, "-c", script)
    assert done.stdout == "(64, 64)\n"
    assert "ModuleNotFoundError" in done.stderr


@pytest.mark.parametrize(("require", "outcome"), [("", "1 skipped"), ("all", "1 failed")])
def test_a_machine_without_a_gpu_or_a_compiler_skips_unless_required(tmp_path, require, outcome):
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch" / "__init__.py").write_text("class cuda: is_available = bool")
    arguments = "-m", "pytest", "-p", "no:cacheprovider", __file__
    note = tmp_path / "note"
    variables = {"HPC_FL_REQUIRE": require, "HPC_FL_NO_DEVICES_NOTE": str(note)}
    done = python(*arguments, PYTHONPATH=str(tmp_path), PATH=str(tmp_path), **variables)
    assert outcome in done.stdout
    assert "needs Linux and g++" in done.stdout
    assert require or "needs Linux and g++" in note.read_text()


def test_concurrent_callers_share_one_build_per_input(tmp_path, monkeypatch):
    monkeypatch.setattr(build, "CACHE", tmp_path)
    built = []

    def compile_slowly(folder):
        time.sleep(0.05)
        built.append(folder)

    with ThreadPoolExecutor(4) as pool:
        folders = set(pool.map(lambda inputs: build.cached_build(inputs, compile_slowly), "aabb"))
    assert len(built) == len(folders) == 2
