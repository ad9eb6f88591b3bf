"""By default a pipeline waits for at most a quarter of a step, where the batch allows that."""

import copy

import pytest
import torch
from laws.training_laws import run
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import solo
from hpc_fl.parallel import split
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.traced.microbatches import microbatches_of, with_default_microbatches
from hpc_fl.parallel.traced.schedule import TaskKind, bubble, make_schedule, timeline


class Squeezes(nn.Linear):
    def forward(self, x):
        return super().forward(x).squeeze()


def chosen(module, samples, stages, devices=None):
    options = PipelineOptions(stages, (torch.device("cpu"),) * (devices or stages))
    return with_default_microbatches(options, module, (torch.zeros(samples, 3),)).microbatches


@pytest.mark.parametrize(("stages", "devices"), [(2, 2), (3, 3), (4, 4), (8, 8)])
@pytest.mark.parametrize("samples", [21, 32, 100])
def test_equal_stages_wait_for_at_most_a_quarter_of_a_step(stages, devices, samples):
    number = chosen(nn.Linear(3, 2), samples, stages, devices)
    sizes = [len(part) for part in torch.arange(samples).tensor_split(number)]
    schedule = make_schedule("1f1b", stages, devices, number)
    step = timeline(schedule, lambda task: sizes[task.microbatch] * (1 + (task.kind != TaskKind.FORWARD)))
    assert bubble(step, devices) <= 0.25 + 1e-9
    assert 4 <= number <= max(4, 6 * (devices - 1))


def test_micro_batches_are_not_made_smaller_than_the_model_allows():
    assert chosen(nn.Linear(3, 2), 32, 8) == 32
    assert chosen(Squeezes(3, 2), 32, 8) == 16
    assert chosen(nn.BatchNorm1d(3), 64, 8) == 8
    assert chosen(nn.BatchNorm1d(3), 16, 8) == 4


def test_split_takes_the_default_and_gives_the_gradients_of_the_whole_batch():
    module = nn.Sequential(*(nn.Linear(3, 3) for _ in range(4)))
    whole = copy.deepcopy(module)
    x = torch.randn(36, 3)
    y = torch.randint(3, (36,))
    stages = split(module, x, stages=4)
    stages.backward(x, y, nn.functional.cross_entropy)
    nn.functional.cross_entropy(whole(x), y).backward()
    assert stages.plan.options.microbatches == 9
    torch.testing.assert_close(module[0].weight.grad, whole[0].weight.grad)


@pytest.mark.parametrize(("batch_size", "stored", "expected"), [(18, None, 9), (4, None, 4), (18, 4, 4)])
def test_a_run_keeps_its_number_and_says_if_its_devices_wait(batch_size, stored, expected, tmp_path):
    settings = {
        "model": {"name": "mlp", "hidden": [4] * 4},
        "training": {"steps": 1, "batch_size": batch_size},
    }
    run(solo(), tmp_path, rounds=1, parallel={"stages": 4, "trace": True, "microbatches": stored}, **settings)
    resumed = run(solo(), tmp_path, resume=True, rounds=2, parallel={"stages": 4}, **settings)
    assert resumed.context.stages.plan.options.microbatches == expected
    assert ("4 devices wait for about 4" in (tmp_path / "events.jsonl").read_text()) == (expected == 4)


def normalised_cnn():
    return nn.Sequential(
        nn.Conv2d(1, 4, 2), nn.BatchNorm2d(4), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(4, 3)
    )


@pytest.mark.parametrize(("side", "samples", "expected"), [(2, 32, 1), (2, 65, 2), (3, 32, 4), (8, 3, 4)])
def test_each_batchnorm_layer_gets_enough_values(side, samples, expected):
    module = normalised_cnn()
    x = torch.randn(samples, 1, side, side)
    y = torch.randint(3, (samples,))
    whole = copy.deepcopy(module)
    stages = split(module, x)
    assert stages.plan.options.microbatches == expected
    outputs = torch.cat([whole(part) for part in x.tensor_split(min(samples, expected))])
    loss = nn.functional.cross_entropy
    torch.testing.assert_close(stages.backward(x, y, loss), loss(outputs, y))


def test_micro_batches_grow_only_as_far_as_they_are_known_to_fit(monkeypatch, caplog):
    x = torch.randn(32, 1, 2, 2)
    enlarged = split(normalised_cnn(), x).plan
    usual = split(normalised_cnn(), x, microbatches=4).plan
    assert [microbatches_of(enlarged, (torch.zeros(rows, 1, 2, 2),)) for rows in (5, 32, 64, 999)] == [
        1,
        1,
        2,
        4,
    ]
    assert not caplog.text
    room = max(map(usual.memory, range(2)))
    monkeypatch.setattr("hpc_fl.parallel.traced.planner.free_per_group", lambda *_: [room, room])
    assert split(normalised_cnn(), x).plan.options.microbatches == 4
    assert "BatchNorm may lose accuracy" in caplog.text


@pytest.mark.parametrize("stored", [None, 4])
def test_a_new_run_with_batchnorm_on_single_values_equals_the_unsplit_one(stored, tmp_path):
    def train(folder, rounds, **parallel):
        tree = {
            "rounds": rounds,
            "parties": 2,
            "parallel": parallel,
            "training": {"steps": 2, "batch_size": 32},
        }
        config = hpc_fl.make_config(tree, ["telemetry={progress: false, tensorboard: false, report: false}"])
        return hpc_fl.train(config, model=model, run_dir=tmp_path / folder, resume=True).loss

    def model():
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.Linear(8, 10))

    train("split", 1, stages=2, microbatches=stored)
    assert (train("split", 2, stages=2) == pytest.approx(train("whole", 2), rel=1e-5)) == (stored is None)
    assert hpc_fl.load_config(tmp_path / "split/config.yaml").parallel.microbatches == stored
