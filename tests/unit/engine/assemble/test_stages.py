"""Runs with pipeline parallelism: the plan, the report, and the configurations that are rejected."""

import re
from pathlib import Path
from typing import Any

import pytest
import torch
from laws.stage_laws import SMALL
from laws.training_laws import QUIET, config, params_of, run
from rich.console import Console
from torch import Tensor, nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.config import make_config
from hpc_fl.config.split_choice import SplitKind, choose_split
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.advice.memory import MemoryPlan
from hpc_fl.engine.advice.notices import run_notices
from hpc_fl.engine.report import write_report
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.parallel import display


def test_the_plan_lists_each_stage_and_whether_splitting_pays() -> None:
    memory = MemoryPlan(config(**SMALL, parallel={"stages": 2, "microbatches": 3}))
    memory.require_fit()
    plan = memory.stages
    assert sum(sum(cost.parameters for cost in stage) for stage in plan.stages) == 5 * 9 + 9 + 80 + 63 + 24
    assert [plan.memory(stage) > 0 for stage in range(2)] == [True, True]
    table = display.table(plan)
    assert table.row_count == 2
    assert Console().measure(table).maximum < 80
    for number, (line, costs) in enumerate(zip(display.layers(plan), plan.stages, strict=True)):
        assert line.startswith(f"stage {number} has the layer")
        assert line.endswith(repr(costs[-1].layer.name))
    first, second = display.lines(display.planned(plan))
    assert first.startswith("device 0  0")
    assert "c" in second.removeprefix("device 1  .")
    assert "Warning: the split slows this model" in display.advice(plan, plan.step_seconds / 2)
    assert "2.00x as fast" in display.advice(plan, 2 * plan.step_seconds)
    assert memory.split.unsplit_seconds() > 0


@pytest.mark.slow
def test_the_report_shows_the_step_as_planned_and_as_measured(tmp_path: Path) -> None:
    run(solo(), tmp_path / "run", **SMALL, rounds=1, parallel={"stages": 2, "microbatches": 3})
    (event,) = (one for one in read_jsonl(tmp_path / "run" / "events.jsonl") if one["event"] == "StagesRan")
    for step in (event["planned"], event["measured"]):
        assert sorted(task[:3] for task in step) == sorted(
            [device, kind, microbatch]
            for device in range(2)
            for kind in ("forward", "backward")
            for microbatch in range(3)
        )
        assert all(0 <= begin <= end for *_, begin, end in step)
    page = write_report(tmp_path / "run").read_text()
    assert "device, measured" in page


def test_stages_match_the_unsplit_model_under_autocast(tmp_path: Path) -> None:
    training = config(**SMALL).training.model_dump() | {"autocast": "bfloat16"}
    settings: dict[str, Any] = {**SMALL, "rounds": 1, "training": training}
    whole = run(solo(), tmp_path / "whole", **settings)
    divided = run(solo(), tmp_path / "divided", **settings, parallel={"stages": 2, "microbatches": 1})
    torch.testing.assert_close(params_of(divided), params_of(whole), rtol=1e-2, atol=1e-3)


class _Centred(nn.Module):
    """Subtracts the mean of the batch."""

    def forward(self, x: Tensor) -> Tensor:
        return x - x.mean(0)


def contrast(outputs: Tensor, targets: Tensor) -> Tensor:
    """A loss that compares samples."""
    return torch.cdist(outputs, outputs).mean(1) + 0 * targets


@pytest.mark.parametrize(
    ("what", "changes"),
    [
        ("the model", {}),
        (
            "training.loss",
            {"training": {**SMALL["training"], "loss": "unit.engine.assemble.test_stages:contrast"}},
        ),
    ],
)
def test_micro_batches_reject_models_and_losses_that_mix_samples(
    what: str, changes: dict[str, Any], tmp_path: Path
) -> None:
    def make() -> nn.Module:
        return nn.Sequential(nn.Linear(5, 8), nn.Tanh(), *([] if changes else [_Centred()]), nn.Linear(8, 3))

    asked = SMALL | changes | {"rounds": 1, "telemetry": QUIET}
    data = config().data
    for microbatches in (2, 1):
        whole = config(**asked, parallel={"stages": 2, "microbatches": microbatches})
        assert whole.data == data
        if microbatches == 1:
            Session(whole, solo(), model=make, run_dir=tmp_path / "run").run()
            continue
        with pytest.raises(ConfigError, match=rf"parallel.microbatches: {what} compares the samples"):
            Session(whole, solo(), model=make, run_dir=tmp_path / "run")


def weighted_mean(outputs, y):
    weights = torch.tensor([1.0, 5.0, 0.2])[y]
    return nn.functional.cross_entropy(outputs, y, reduction="none") * weights / weights.mean()


def counted_classes(outputs, y):
    return nn.functional.cross_entropy(outputs, y, reduction="none") / y.bincount()[y]


class _OwnLoss(nn.Module):
    def __init__(self, counts_classes):
        super().__init__()
        self.first = nn.Linear(5, 8)
        self.last = nn.Linear(8, 3)
        self.counts_classes = counts_classes

    def forward(self, x, labels):
        logits = self.last(self.first(x).tanh())
        counts = (labels[:, None] == torch.arange(3)).sum(0)
        weights = 1 / (1 + counts) if self.counts_classes else None
        return {"loss": nn.functional.cross_entropy(logits, labels, weights), "logits": logits}


class _OwnWeights(_OwnLoss):
    def __init__(self, only_in_training=False):
        super().__init__(False)
        self.weights = nn.Buffer(torch.tensor([1.0, 5.0, 0.2]))
        self.only_in_training = only_in_training

    def forward(self, x, labels):
        logits = self.last(self.first(x).tanh())
        weights = self.weights if self.training or not self.only_in_training else None
        return {"loss": nn.functional.cross_entropy(logits, labels, weights), "logits": logits}


def _trained(folder, parallel, loss=None, model=None, world=None):
    training = SMALL["training"] | {"batch_size": 11} | ({"loss": f"{__name__}:{loss}"} if loss else {})
    settings = SMALL | {"rounds": 1, "telemetry": QUIET, "training": training, "parallel": parallel}
    session = Session(config(**settings), world or solo(), model=model, run_dir=folder)
    session.run()
    return session


@pytest.mark.filterwarnings("error:.*micro-batches")
@pytest.mark.parametrize(
    ("loss", "model"),
    [
        ("weighted_mean", None),
        ("weighted_mean", lambda: _OwnLoss(False)),
        (None, lambda: _OwnLoss(False)),
        (None, _OwnWeights),
    ],
    ids=["a weighted mean", "with labels as an argument", "the model's own mean", "its own class weights"],
)
def test_stages_train_a_mean_like_the_unsplit_model(loss, model, tmp_path):
    whole, divided = (
        _trained(tmp_path / str(stages), {"stages": stages, "trace": True}, loss, model) for stages in (1, 2)
    )
    torch.testing.assert_close(params_of(divided), params_of(whole))


@pytest.mark.parametrize(("ranks", "parallel"), [(1, {"stages": 2, "trace": True}), (2, {"party_ranks": 2})])
def test_stages_warn_of_an_own_loss_that_is_no_mean_only_in_training(ranks, parallel, tmp_path):
    with pytest.warns(UserWarning, match="the model's own loss is not a plain mean"):
        run_ranks(ranks, lambda world: _trained(tmp_path, parallel, None, lambda: _OwnWeights(True), world))


@pytest.mark.usefixtures("silent")
def test_stages_alone_keep_batchnorm_and_a_loss_over_the_batch_exact(tmp_path):
    def model():
        return nn.Sequential(nn.Linear(5, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))

    runs = [_trained(tmp_path / str(n), {"stages": n}, "counted_classes", model) for n in (1, 2)]
    torch.testing.assert_close(*map(params_of, runs))


@pytest.mark.every_case
@pytest.mark.parametrize(
    "setting",
    [
        "trace=true", "microbatches=1", "microbatches=2", "schedule=zero_bubble", "checkpointing=always",
        "deferred_batchnorm=false", "shards=2", "party_ranks=2",
    ],
)  # fmt: skip
def test_a_pipelines_own_setting_selects_the_trace(setting):
    chosen = make_config({"parallel": {"stages": 2}}, [f"parallel.{setting}"])
    assert choose_split(chosen).kind is SplitKind.TRACED


def test_stages_warn_of_class_weights_from_the_batch(tmp_path):
    with pytest.warns(UserWarning, match="the loss's normalisation cannot be inferred"):
        _trained(tmp_path / "custom", {"stages": 2, "trace": True}, "counted_classes")
    with pytest.warns(UserWarning, match="the model's own loss is not a plain mean"):
        run_ranks(
            2,
            lambda world: _trained(tmp_path / "own", {"party_ranks": 2}, None, lambda: _OwnLoss(True), world),
        )


def test_micro_batches_reject_a_time_first_layer_on_batch_first_data(tmp_path):
    def make():
        layer = nn.TransformerEncoderLayer(4, 2, 8)
        return nn.Sequential(nn.Linear(5, 8), nn.Unflatten(1, (2, 4)), layer, nn.Flatten(), nn.Linear(8, 3))

    traced = config(**SMALL, parallel={"stages": 2, "trace": True})
    with pytest.raises(ConfigError, match="batch_first=True"):
        Session(traced, solo(), model=make, run_dir=tmp_path / "run")


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"training": {"executor": "vmap"}}, "training.executor: got 'vmap'"),
        ({"cohort": {"name": "all", "first": 2}, "parallel": {"party_ranks": 2}}, "cohort.first"),
        (
            {"exchange": {"transforms": [{"name": "clip", "norm": 1}]}, "parallel": {"party_ranks": 2}},
            "transforms",
        ),
        ({"exchange": {"topology": "ring"}, "strategy": "adpsgd", "parallel": {"party_ranks": 2}}, "adpsgd"),
        ({"partition": "vertical", "model": "logistic"}, "parallel.stages: got 2 with partition: vertical"),
    ],
)
def test_options_incompatible_with_stages_are_rejected(changes: dict[str, Any], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        make_config({"parallel": {"stages": 2}, **changes})


@pytest.mark.parametrize(("aggregator", "warns"), [("geometric_median", True), ("median", False)])
def test_a_rule_that_sees_partial_norms_is_reported(aggregator, warns, tmp_path):
    chosen = config(**SMALL, exchange={"aggregator": aggregator}, parallel={"party_ranks": 2})
    remarks = run_ranks(
        2, lambda ranks: list(run_notices(Session(chosen, ranks, run_dir=tmp_path / "run").context))
    )
    assert any("each rank's layers separately" in line for line in remarks[0]) == warns


@pytest.mark.usefixtures("silent")
def test_a_check_of_the_own_loss_that_fails_ends_no_run(tmp_path, monkeypatch):
    def out_of_memory(*_):
        raise torch.OutOfMemoryError

    monkeypatch.setattr("hpc_fl.training.pipeline.own_loss_check.mean_loss", out_of_memory)
    runs = [
        _trained(tmp_path / str(n), {"stages": n, "trace": True}, None, lambda: _OwnLoss(False))
        for n in (1, 2)
    ]
    torch.testing.assert_close(*map(params_of, runs))


class _Recurrent(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.lstm = nn.LSTM(5, 3, num_layers=4)

    def forward(self, x):
        return self.lstm(x[None])[0][0]


def data():
    x = torch.randn(24, 5, generator=torch.Generator().manual_seed(0))
    y = torch.arange(24) % 3
    return x, y, x, y


@pytest.mark.every_case
@pytest.mark.parametrize("trace", [True, False])
def test_the_error_names_the_only_layer_if_it_cannot_be_divided(tmp_path, trace) -> None:
    settings = config(**SMALL, parallel={"stages": 2, "microbatches": 1, "trace": trace})
    with pytest.raises(ModelError, match=r"2 stages for 1 layer, and 'lstm' \(LSTM\) cannot be divided"):
        hpc_fl.train(settings, model=_Recurrent, run_dir=tmp_path)


def test_the_header_does_not_repeat_its_label_for_a_function_called_data(tmp_path) -> None:
    tree = {"rounds": 1, "parties": 2, "model": "logistic", "data": f"{__name__}:data"}
    hpc_fl.train(hpc_fl.make_config(tree), run_dir=tmp_path)
    started = read_jsonl(tmp_path / "events.jsonl")[0]
    assert re.fullmatch(r"\d+ to \d+ samples a party", started["facts"]["data"])
