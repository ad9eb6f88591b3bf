"""Restored state returns to its devices, and resuming on a GPU is bitwise reproducible."""

from dataclasses import dataclass

import numpy as np
import pytest
import torch
from matrix_cases import make_case
from matrix_runner import CPU, GPU, check_case, run_leg
from torch import nn

from hpc_fl.engine.assemble import run as assembling
from hpc_fl.errors import ModelError
from hpc_fl.models.towers import Towers
from hpc_fl.strategies import FedAvg
from hpc_fl.training.determinism import deterministic_cudnn, seed_generators

TWO_STAGES = {"parallel": {"stages": 2, "microbatches": 2, "balance": "layers"}}
LAYOUTS = [pytest.param({}, id="one-gpu"), pytest.param(TWO_STAGES, id="two-gpus", marks=pytest.mark.gpus(2))]


@dataclass(frozen=True, kw_only=True)
class Smoothed(FedAvg):
    """A user's strategy that creates its state on first use, on the device and on the host."""

    def report(self, trained, state, parties):
        for party, row in zip(trained.party_ids, trained.update, strict=True):
            initial = {"mean": torch.zeros_like(row), "length": row.new_zeros(()), "visits": torch.zeros(1)}
            own = parties.setdefault(party, initial)
            own["visits"].numpy()[0] += 1
            own["length"] += row.norm()
            row.copy_(own["mean"].lerp_(row, 1 / own["visits"].item()))
        return {"update": trained.update}

    def step(self, params, update, state):
        params += state.setdefault("velocity", torch.zeros_like(update)).mul_(0.5).add_(update)


class DeclaredSmoothed(Smoothed):
    host_state = ("visit*",)


class Momentum:
    """A user's transform whose state is as long as the updates that it sees."""

    velocity = None

    def per_party(self, rows, ids, round_):
        pass

    def aggregate(self, mixed):
        if self.velocity is not None:
            mixed["update"].add_(self.velocity, alpha=0.5)
        self.velocity = mixed["update"].clone()

    def state(self):
        return self.velocity

    def restore(self, state):
        self.velocity = state


def assert_resume_is_bitwise_identical(case, folder, **objects):
    """Compare a resumed with an uninterrupted run, and return the two sessions of the resumed one."""
    stopped = run_leg(case, GPU, folder / "resumed", one_round=True, **objects)[0]
    resumed = run_leg(case, GPU, folder / "resumed", **objects)[0]
    uninterrupted = run_leg(case, GPU, folder / "uninterrupted", **objects)[0]
    torch.testing.assert_close(resumed.values, uninterrupted.values, atol=0, rtol=0)
    return stopped, resumed


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_user_strategy_and_transform_resume_across_devices(layout, tmp_path):
    exchange = {"transforms": [f"{__name__}:Momentum"]}
    case = make_case("own", ranks=1, strategy=f"{__name__}:DeclaredSmoothed", exchange=exchange)
    check_case(case, tmp_path, gpu=GPU | layout)


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_user_transform_of_a_streamed_fragment_resumes_across_devices(layout, tmp_path):
    case = make_case(
        "own",
        ranks=1,
        strategy={"name": "diloco", "fragments": 2},
        training={"steps": 2},
        exchange={"transforms": [f"{__name__}:Momentum"]},
    )
    check_case(case, tmp_path, gpu=GPU | layout)


def test_undeclared_host_state_stays_on_the_host_when_a_gpu_run_resumes(tmp_path):
    case = make_case("own", ranks=1, rounds=2, strategy=f"{__name__}:Smoothed")
    _, resumed = assert_resume_is_bitwise_identical(case, tmp_path)
    assert resumed.devices_at_start[0, "strategy.visits"] == {torch.device("cpu")}


@pytest.mark.slow
@pytest.mark.gpus(2)
@pytest.mark.parametrize("split", [TWO_STAGES, {"parallel": {"shards": 2}}], ids=["stages", "shards"])
@pytest.mark.parametrize("fused", [None, False], ids=["default", "unfused"])
def test_optimizer_state_and_personal_parameters_return_to_their_parameters_device(fused, split, tmp_path):
    optimizer = {"name": "Adam", "lr": 0.01, "fused": fused}
    training = {"keep_optimizer": True, "optimizer": optimizer, "personal": ["*bias"]}
    case = make_case("adam", ranks=1, rounds=2, strategy="fedadam", training=training, **split)
    stopped, resumed = assert_resume_is_bitwise_identical(case, tmp_path)
    assert resumed.devices_at_start == stopped.devices_at_end

    def devices(suffix):
        return {
            str(d) for (_, name), of in resumed.devices_at_start.items() if name.endswith(suffix) for d in of
        }

    assert devices(".exp_avg") == devices("server.m") == {"cuda:0", "cuda:1"}
    # A fused kernel reads the step count on the GPU.
    assert {device.partition(":")[0] for device in devices(".step")} == {"cpu" if fused is False else "cuda"}


def with_dropout():
    layers = [nn.Linear(12, 16), nn.Dropout(0.5), nn.Linear(16, 16), nn.Linear(16, 16), nn.Dropout(0.5)]
    return nn.Sequential(*layers, nn.Linear(16, 3))


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        *LAYOUTS,
        pytest.param({"training": {"executor": "hogwild"}}, id="hogwild"),
        pytest.param({"training": {"executor": "vmap"}}, id="vmap"),
        pytest.param({"strategy": {"name": "distil", "steps": 2}}, id="distillation"),
        pytest.param({"exchange": {"overlap": True}}, id="overlap"),
        pytest.param({"exchange": {"topology": "ring"}}, id="gossip"),
    ],
)
def test_resumed_run_with_dropout_is_bitwise_identical(changes, tmp_path):
    case = make_case("dropout", ranks=1, rounds=2, **changes)
    assert_resume_is_bitwise_identical(case, tmp_path, model=with_dropout)


def test_resumed_vertical_run_with_dropout_is_bitwise_identical(tmp_path):
    def model():
        towers = [nn.Sequential(nn.Linear(6, 12), nn.Dropout(0.5)) for _ in range(2)]
        return Towers(np.arange(12).reshape(2, 6), towers, with_dropout())

    case = make_case("dropout", ranks=1, rounds=2, parties=2, partition="vertical", model="towers")
    assert_resume_is_bitwise_identical(case, tmp_path, model=model)


def test_vmap_recognises_noise_from_a_gpu_generator(tmp_path):
    def noisy():
        module = with_dropout()
        module.register_forward_hook(lambda _module, _inputs, outputs: outputs + torch.randn_like(outputs))
        return module

    case = make_case("dropout", ranks=1, training={"executor": "vmap"})
    with pytest.raises(ModelError, match="draws random numbers"):
        run_leg(case, GPU, tmp_path / "run", model=noisy)


@pytest.mark.gpus(2)
def test_gpu_seed_depends_on_its_position_in_the_model_and_not_on_its_index():
    def draw(*indices):
        devices = [torch.device("cuda", index) for index in indices]
        seed_generators(7, devices)
        return [torch.rand(4, device=device).tolist() for device in devices]

    first, second = draw(0, 1)
    assert first != second
    assert draw(1, 0) == [first, second]


def cudnn_settings():
    return torch.backends.cudnn.deterministic, torch.backends.cudnn.benchmark


@pytest.mark.parametrize(("device", "expected"), [(GPU, (True, False)), (CPU, (False, True))])
def test_cudnn_is_deterministic_only_during_a_gpu_run(device, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    seen = []

    def model():
        module = nn.Linear(12, 3)
        module.register_forward_hook(lambda *_: seen.append(cudnn_settings()))
        return module

    run_leg(make_case("cudnn", ranks=1, rounds=1), device, tmp_path / "run", model=model)
    assert set(seen[-8:]) == {expected}
    assert cudnn_settings() == (False, True)


def test_a_run_that_overrides_cudnn_benchmark_names_a_key_that_a_resume_may_change(tmp_path, monkeypatch):
    case = make_case("cudnn", ranks=1, rounds=2)
    seen = []

    def model():
        module = nn.Linear(12, 3)
        module.register_forward_hook(lambda *_: seen.append(cudnn_settings()))
        return module

    with monkeypatch.context() as patch:
        patch.setattr(torch.backends.cudnn, "benchmark", True)
        run_leg(case, GPU, tmp_path / "run", model=model, one_round=True)
    before = cudnn_settings()
    run_leg(case, GPU | {"deterministic": False}, tmp_path / "run", model=model)
    assert set(seen[-8:]) == {(False, True)}
    assert cudnn_settings() == before
    assert (tmp_path / "run" / "events.jsonl").read_text().count("set deterministic=false") == 1


@pytest.mark.parametrize("deterministic", [True, False])
def test_executors_are_timed_with_the_cudnn_settings_of_the_run(deterministic, tmp_path, monkeypatch):
    """torch keeps the algorithm of a shape's first convolution, whether that was tuned or not."""
    seen = []
    choose = assembling.choose_executor
    monkeypatch.setattr(
        assembling,
        "choose_executor",
        lambda *args, **more: seen.append(cudnn_settings()) or choose(*args, **more),
    )
    run_leg(
        make_case("cudnn", ranks=1, rounds=1, parties=1),
        GPU | {"deterministic": deterministic},
        tmp_path / "run",
    )
    assert seen == [(deterministic, not deterministic)]


def test_cudnn_stays_deterministic_until_the_last_of_two_overlapping_runs_ends():
    before = cudnn_settings()
    first = deterministic_cudnn([torch.device("cuda", 0)])
    first.__enter__()
    with deterministic_cudnn([torch.device("cuda", 0)]):
        first.__exit__(None, None, None)
        assert cudnn_settings() == (True, False)
    assert cudnn_settings() == before
