"""The automatic choice of executor: measured only if worthwhile, equal on all ranks, and cached."""

import json
import random
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from laws.training_laws import QUIET, run
from torch import nn

import hpc_fl
from hpc_fl.comm.measurement_cache import cache_path
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import FlatModel
from hpc_fl.data import PartyStore
from hpc_fl.training.batching.batches import LocalSteps
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.executors import auto
from hpc_fl.training.objectives.losses import CrossEntropy, CustomLoss
from hpc_fl.training.optim import OptimizerSpec

WORK = LocalWork(LocalSteps(4, 2), OptimizerSpec(), CrossEntropy(), seed=0)


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture
def two_threads() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(2)
    yield
    torch.set_num_threads(before)


def store_of(parties: int) -> PartyStore:
    rng = torch.Generator().manual_seed(0)
    n = 8 * parties
    return PartyStore(
        torch.randn(n, 6, generator=rng),
        torch.randint(0, 4, (n,), generator=rng),
        range(parties),
        [8] * parties,
    )


def choose(
    model: nn.Module, transport: Transport, *, parties: int = 20, rounds: int = 10**6, **options: bool
) -> auto.ExecutorChoice:
    torch.manual_seed(0)
    store = store_of(parties)
    return auto.measure_fastest_executor(
        FlatModel(model), store, WORK, transport, cohort=parties, rounds=rounds, progress=True, **options
    )


def test_a_short_run_is_not_worth_measuring() -> None:
    assert choose(nn.Linear(6, 4), solo(), rounds=1).name == "loop"


@pytest.mark.parametrize(
    ("large_from", "step_seconds", "messages"), [(29, 0.0, 0), (28, 0.0, 1), (29, 1.0, 1), (28, 1.0, 1)]
)
def test_only_a_slow_measurement_is_announced(
    large_from: int,
    step_seconds: float,
    messages: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(auto, "_LARGE_MODEL", large_from)  # The model has 28 parameters.
    monkeypatch.setattr(auto, "_time_executor", lambda *_: (0.0, step_seconds))
    choose(nn.Linear(6, 4), solo())
    assert capsys.readouterr().err.count("measuring") == messages


def test_many_small_models_are_trained_together() -> None:
    choice = choose(nn.Linear(6, 4), solo())
    assert choice.name == "vmap", choice.reason


def test_dropout_is_batched_on_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auto, "_time_executor", lambda executor, *_: (0.0, 1 / executor.side_by_side))
    assert choose(nn.Sequential(nn.Linear(6, 4), nn.Dropout()), solo()).name == "vmap"
    assert choose(nn.Sequential(nn.Linear(6, 4), nn.Dropout()), solo(), own_hooks=True).name == "loop"
    assert choose(nn.Linear(6, 4), solo(), own_hooks=True).name == "vmap"


def test_vmap_is_not_tried_where_arithmetic_dominates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auto, "_time_executor", lambda *_: (0.0, 1.0))
    monkeypatch.setattr(auto, "VmapExecutor", None)
    wide = nn.Unflatten(1, (6, 1)), nn.Upsample(50_000), nn.Conv1d(6, 4, 1), nn.AdaptiveAvgPool1d(1)
    choice = choose(nn.Sequential(*wide, nn.Flatten()), solo())
    assert choice.name == "loop"
    assert "bound by arithmetic" in choice.reason


@pytest.mark.parametrize("running", [True, False])
def test_unbatchable_model_gets_the_loop_with_a_reason(running: bool) -> None:
    choice = choose(nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4, track_running_stats=running)), solo())
    assert choice.name == "loop"
    assert "BatchNorm" in choice.reason


def test_choice_is_cached_for_an_identical_run(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    first = choose(nn.Linear(6, 4), solo())
    assert "measuring" in capsys.readouterr().err
    assert len(json.loads(cache_path("executor").read_text())) == 1

    def never(*_: object) -> auto.ExecutorChoice:
        raise AssertionError("measured again")

    monkeypatch.setattr(auto, "_measure", never)
    assert choose(nn.Linear(6, 4), solo()).name == first.name
    assert capsys.readouterr().err == ""
    with pytest.raises(AssertionError, match="measured again"):
        choose(nn.Linear(6, 4), solo(), parties=21)


def test_cached_choice_is_dropped_when_the_users_code_changes() -> None:
    class Mine(nn.Linear):
        centred = False

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            outputs = super().forward(x)
            return outputs - outputs.mean(0) if self.centred else outputs

    assert choose(Mine(6, 4), solo()).name == "vmap"
    Mine.centred = True
    choice = choose(Mine(6, 4), solo())
    assert choice.name == "loop"
    assert "others of its batch" in choice.reason


def test_a_damaged_or_unwritable_cache_costs_a_measurement_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache_path("executor").parent.mkdir(parents=True)
    cache_path("executor").write_text("{ half")
    assert choose(nn.Linear(6, 4), solo(), rounds=1).name == "loop"
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    assert choose(nn.Linear(6, 4), solo(), rounds=1).name == "loop"


def test_all_ranks_choose_alike_even_one_without_parties() -> None:
    def rank(transport: Transport) -> str:
        torch.manual_seed(0)
        store = store_of(0 if transport.rank == 1 else 12)
        return auto.measure_fastest_executor(
            FlatModel(nn.Linear(6, 4)), store, WORK, transport, cohort=12, rounds=10**6
        ).name

    assert run_ranks(1, rank) == ["vmap"]
    assert len(set(run_ranks(2, rank))) == 1


@pytest.mark.usefixtures("two_threads")
def test_one_thread_is_taken_where_it_is_enough_on_every_rank() -> None:
    def rank(transport: Transport, slower: float) -> int | None:
        torch.set_num_threads(2)
        threads = auto._ThreadTrial(transport, 2, sparing=True)
        seconds, enough = threads.fewest(
            lambda: slower if transport.rank == 0 and torch.get_num_threads() == 1 else 1.0
        )
        assert seconds == (slower if enough else 1.0)
        assert torch.get_num_threads() == 2
        return enough

    assert run_ranks(2, partial(rank, slower=1.02)) == [1, 1]
    assert run_ranks(2, partial(rank, slower=1.5)) == [None, None]


@pytest.mark.usefixtures("two_threads")
@pytest.mark.parametrize("enough", [1, None])
def test_resumed_run_keeps_the_chosen_thread_count(
    enough: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr(auto, "_measure", lambda *_: auto.ExecutorChoice("loop", "because", enough))
    changes = {"training": {"epochs": 1, "executor": "auto"}}
    for rounds in (1, 2):
        torch.set_num_threads(2)
        run(solo(), tmp_path / "run", resume=rounds == 2, rounds=rounds, **changes)
        assert torch.get_num_threads() == (enough or 2)
        monkeypatch.setattr(auto, "_measure", None)


@pytest.mark.usefixtures("two_threads")
def test_threads_that_the_user_has_set_stay() -> None:
    assert choose(nn.Linear(6, 4), solo(), rounds=1).threads is None
    assert torch.get_num_threads() == 2


class DrawsEverywhere(nn.Linear):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x) * (random.random() + np.random.rand() + torch.rand(()))  # noqa: NPY002


@pytest.mark.parametrize("timing", ["executor", "speed"])
@pytest.mark.parametrize("norm", [nn.BatchNorm1d, nn.Identity])
def test_a_timing_leaves_no_trace_in_buffers_or_generators(timing: str, norm: type[nn.Module]) -> None:
    module = nn.Sequential(norm(6), DrawsEverywhere(6, 4))
    store = store_of(4)
    model = FlatModel(module)

    def state() -> tuple[object, ...]:
        tensors = [tensor.tolist() for tensor in (*module.state_dict().values(), torch.get_rng_state())]
        return tensors, random.getstate(), repr(np.random.get_state())  # noqa: NPY002

    before = state()
    if timing == "executor":
        auto.measure_fastest_executor(model, store, WORK, solo(), cohort=4, rounds=10**6, own_hooks=True)
    else:
        auto.measure_steps_per_second(model, store, WORK)
    assert state() == before


class Gain(nn.Linear):
    """Reads a setting that no trace can watch."""

    settings = {"gain": 0.1}  # noqa: RUF012

    def forward(self, x):
        return super().forward(x) * self.settings["gain"]


class Ramp(hpc_fl.Callback):
    def before_round(self, round_):
        Gain.settings["gain"] = 0.1 + round_


def train_with_gain(folder, executor="auto", rounds=3, **arguments):
    Gain.settings["gain"] = 0.1
    x = np.random.default_rng(0).normal(size=(80, 6)).astype(np.float32)
    data = hpc_fl.from_arrays("random", x, x[:, :4].argmax(1), x, x[:, :4].argmax(1))
    settings = {"rounds": rounds, "training": {"executor": executor}, "telemetry": QUIET | {"progress": True}}
    config = hpc_fl.make_config(settings | {"parties": 10, "partition": "shuffle"})
    return hpc_fl.train(config, model=lambda: Gain(6, 4), dataset=data, run_dir=folder, **arguments)


@pytest.fixture
def vmap_wins(monkeypatch):
    monkeypatch.setattr(auto, "WORTH_MEASURING", 0.0)
    monkeypatch.setattr(auto, "_MARGIN", np.inf)


@pytest.mark.usefixtures("vmap_wins")
def test_auto_follows_what_a_callback_changes_and_says_how_to_ask_for_vmap(tmp_path, capsys):
    chosen = train_with_gain(tmp_path / "auto", callbacks=[Ramp()])
    assert "set training.executor=vmap" in " ".join("".join(capsys.readouterr()).split())
    loop = train_with_gain(tmp_path / "loop", "loop", callbacks=[Ramp()])
    assert torch.equal(chosen.model.weight, loop.model.weight)


@pytest.mark.usefixtures("vmap_wins")
def test_a_resume_under_auto_leaves_vmap_for_a_callback(tmp_path):
    def executor_of(result):
        return hpc_fl.load_config(result.run_dir / "config.yaml").training.executor

    assert executor_of(train_with_gain(tmp_path, rounds=1)) == "vmap"
    assert executor_of(train_with_gain(tmp_path, resume=True, callbacks=[Ramp()])) == "loop"


@pytest.mark.usefixtures("vmap_wins")
def test_no_timing_calls_the_users_loss():
    calls = []

    def counted(outputs, targets):
        calls.append(len(outputs))
        return nn.functional.cross_entropy(outputs, targets, reduction="none")

    work = replace(WORK, loss=CustomLoss(counted, classifies=True))
    model = FlatModel(nn.Linear(6, 4))
    choice = auto.measure_fastest_executor(model, store_of(5), work, solo(), cohort=5, rounds=10**6)
    assert choice.name == "loop"
    assert auto.measure_steps_per_second(model, store_of(5), work) > 0
    assert not calls


class Features(nn.Module):
    """A copy's hook writes into the original, so a copy cannot run."""

    def __init__(self):
        super().__init__()
        self.body = nn.Linear(6, 4)
        self.features = {}
        self.body.register_forward_hook(lambda _, __, output: self.features.update(body=output))

    def forward(self, x):
        return self.body(x) + self.features.pop("body")


def test_a_timing_that_fails_on_one_rank_selects_the_loop_on_all():
    models = [nn.Linear(6, 4), Features()]
    choices = run_ranks(2, lambda transport: choose(models[transport.rank], transport), 60)
    assert [choice.name for choice in choices] == ["loop", "loop"]
    assert auto.measure_steps_per_second(FlatModel(Features()), store_of(5), WORK) > 0
