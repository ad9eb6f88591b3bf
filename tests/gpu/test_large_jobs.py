"""The batches, optimisers and models of large jobs, on GPUs."""

import copy
import re
import runpy
import sys

import pytest
import torch
from support import instruction_example, jobs
from support import ragged_batches as ragged
from torch import nn

import hpc_fl
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.models.state.preserve import digest_in_place
from hpc_fl.parallel import split


@pytest.mark.parametrize("form", ["object", "object and targets", "packed"])
def test_objects_and_packed_rows_train_as_in_plain_pytorch(form, tmp_path):
    result = ragged.train(form, tmp_path, device="cuda")
    torch.testing.assert_close(ragged.flat(result.model), ragged.plain_round(form)[0])


def test_a_capturable_optimiser_equals_the_usual_one_and_needs_a_gpu(tmp_path):
    def train(name, device="cuda", **options):
        training = {"optimizer": {"name": "AdamW", "lr": 0.01, **options}, "keep_optimizer": True}
        return ragged.flat(ragged.train("nodes", tmp_path / name, training, device=device, rounds=2).model)

    torch.testing.assert_close(train("captured", capturable=True), train("usual"))
    with pytest.raises(ConfigError, match="capturable needs a GPU"):
        train("cpu", "cpu", capturable=True)


@pytest.mark.gpus(2)
def test_a_model_with_a_device_map_is_pointed_to_stages(tmp_path):
    from accelerate import dispatch_model

    def model():
        return dispatch_model(nn.Sequential(nn.Linear(64, 8), nn.Linear(8, 10)), {"0": 0, "1": 1})

    with pytest.raises(ModelError, match=r"without device_map.*parallel\.stages"):
        hpc_fl.train(hpc_fl.make_config({"device": "cuda"}), model=model, run_dir=tmp_path)


@pytest.mark.gpus(2)
def test_a_module_on_a_gpu_is_split_over_the_gpus():
    module = nn.Sequential(nn.Linear(6, 9), nn.ReLU(), nn.Linear(9, 3)).cuda()
    whole = copy.deepcopy(module)
    x = torch.randn(8, 6).cuda()
    y = torch.randint(3, (8,)).cuda()
    stages = split(module, x, stages=2)
    stages.backward(x, y, nn.functional.cross_entropy)
    nn.functional.cross_entropy(whole(x), y).backward()
    assert [str(device) for device in stages.plan.options.devices] == ["cuda:0", "cuda:1"]
    torch.testing.assert_close(module[2].weight.grad.cpu(), whole[2].weight.grad.cpu())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.uint8])
def test_a_digest_on_the_gpu_shows_changed_and_swapped_values(dtype):
    values = (torch.arange(3001) % 100).to(dtype)
    variants = values, values.flip(0), values + (torch.arange(3001) == 7), values[:0]
    assert len({digest_in_place(one.cuda()) for one in (*variants, values.clone())}) == len(variants)


@pytest.mark.slow
@pytest.mark.gpus(2)
@pytest.mark.not_in_ci
def test_the_language_example_trains_split_over_two_gpus(tmp_path, monkeypatch):
    words = [*instruction_example.prepare(tmp_path), "parallel.stages=2", f"--run-dir={tmp_path / 'run'}"]
    monkeypatch.setattr(sys, "argv", ["language.py", *words])
    before = [torch.cuda.memory_allocated(gpu) for gpu in range(2)]
    for gpu in range(2):
        torch.cuda.reset_peak_memory_stats(gpu)
    result = runpy.run_path(str(instruction_example.SCRIPT))["result"]
    assert all(torch.cuda.max_memory_allocated(gpu) > before[gpu] for gpu in range(2))
    tuned = instruction_example.held_out_loss(tmp_path, tmp_path / "run")
    assert tuned == pytest.approx(result.loss, rel=0.05)  # The run has computed in bfloat16.
    assert tuned < 0.9 * instruction_example.held_out_loss(tmp_path)


@pytest.mark.slow
@pytest.mark.standin
@pytest.mark.usefixtures("mpi")
@pytest.mark.not_in_ci
def test_the_language_example_reaches_the_unsplit_loss_with_four_bits_on_two_ranks(tmp_path):
    words = [
        str(instruction_example.SCRIPT),
        *instruction_example.prepare(tmp_path),
        "exchange.codec=fourbit",
    ]
    variants = [
        [],
        ["parallel.stages=2", "parallel.trace=true"],
        ["--trainer"],
        ["parallel.stages=2", "--trainer"],
    ]
    calls = [",".join([*words, *more, f"--run-dir=run{place}"]) for place, more in enumerate(variants)]
    runner = jobs.ROOT / "tests" / "released" / "run_examples.py"
    code, output = jobs.mpirun(2, runner, *calls, folder=tmp_path, seconds=600)
    assert code == 0, output
    losses = [float(loss) for loss in re.findall(r"held-out loss [0-9.]+ -> ([0-9.]+)", output)]
    whole, traced, whole_by_trainer, untraced_by_trainer = losses
    assert output.count("cuda:0, cuda:1") == 2
    assert traced == pytest.approx(whole, rel=0.02)  # Micro-batches round differently in bfloat16.
    assert untraced_by_trainer == pytest.approx(whole_by_trainer, abs=2e-4)
