"""A layer that a callback freezes stays, and one that cannot be unfrozen is refused."""

import json
import threading
from types import SimpleNamespace

import pytest
import torch
from laws.training_laws import QUIET
from support.dying_ranks import Death, train_with_deaths
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.flat import FlatModel
from hpc_fl.engine.assemble.models.kept_module import KeptModule
from hpc_fl.errors import ModelError
from hpc_fl.models.hidden import hidden_matrices
from hpc_fl.privacy.per_sample import PerSampleGradients
from hpc_fl.training.objectives.losses import LOSSES

DATA = {"name": "synthetic", "samples": 60, "shape": [6], "classes": 3, "test_samples": 20}
SETTINGS = {"rounds": 4, "parties": 3, "data": DATA, "partition": "shuffle", "telemetry": QUIET}
TRAINING = {"executor": "loop", "batch_size": 8}
DECAY = "training.optimizer={name: SGD, lr: 0.1, momentum: 0.9, weight_decay: 0.1}"
ACCEPT = "accept=[unfrozen_layers_do_not_train]"
DP = "training.dp={norm: 1.0, multiplier: 1.0}"


class Freezer(hpc_fl.Callback):
    """Builds the model, freezes its first layer in some rounds, and notes what moves."""

    def __init__(self, frozen_in, built_frozen=False):
        self.frozen_in = frozen_in
        self.built_frozen = built_frozen
        self.trained_in = set()
        self.moved_in = set()

    def build(self):
        self.model = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3))
        self.model[0].requires_grad_(not self.built_frozen)
        return self.model

    def before_round(self, round_):
        self.round = round_
        self.model[0].requires_grad_(round_ not in self.frozen_in)

    def on_trained(self, trained, params, weights):
        self.before = params[: 7 * 16].clone()
        if trained.update[:, : 7 * 16].any():
            self.trained_in.add(self.round)

    def after_server_step(self, params, round_):
        if not torch.equal(params[: 7 * 16], self.before):
            self.moved_in.add(self.round)


def own_loop(model, batches, context):
    optimizer = context.optimizer(model.parameters())
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


def train(freezer, folder, *settings, **arguments):
    config = hpc_fl.make_config(SETTINGS | {"training": TRAINING}, list(settings))
    return hpc_fl.train(config, model=freezer.build, callbacks=[freezer], run_dir=folder, **arguments)


def warnings_of(folder):
    events = map(json.loads, (folder / "events.jsonl").read_text().splitlines())
    return [event["text"] for event in events if "unfrozen" in event.get("text", "")]


@pytest.mark.parametrize(
    "settings",
    [
        [DECAY, "training.keep_optimizer=true", "strategy=fedprox"],
        ["strategy=scaffold"],
        ["strategy=fedadam"],
        ["training.executor=vmap"],
        ["training.executor=vmap", DECAY, "strategy=scaffold"],
        ["training.executor=hogwild"],
        [DP, DECAY],
        ["parallel={stages: 2, trace: true}", DECAY],
        ["parallel={stages: 2}", DECAY],
    ],
    ids=str,
)
def test_a_layer_stays_while_it_is_frozen(settings, tmp_path):
    freezer = Freezer({1, 2})
    train(freezer, tmp_path, *settings)
    assert freezer.trained_in == freezer.moved_in == {0, 3}
    assert not warnings_of(tmp_path)


@pytest.mark.parametrize("unfreezes", [False, True])
def test_a_frozen_layer_stays_unless_the_training_function_unfreezes_it(unfreezes, tmp_path):
    def local(model, batches, context):
        assert model[0].weight.requires_grad == (context.round not in (1, 2))
        if unfreezes:
            model.requires_grad_()
        own_loop(model, batches, context)

    freezer = Freezer({1, 2})
    train(freezer, tmp_path, DECAY, local=local)
    assert freezer.trained_in == freezer.moved_in == ({0, 1, 2, 3} if unfreezes else {0, 3})
    assert not warnings_of(tmp_path)


def test_the_background_thread_follows_the_freezing(tmp_path):
    freezer = Freezer({0, 1})
    train(freezer, tmp_path, "rounds=6", "exchange.overlap=true")
    assert freezer.trained_in == freezer.moved_in == {4, 5}


@pytest.mark.parametrize("on_all_ranks", [True, False])
def test_a_codec_moves_no_layer_that_all_ranks_have_frozen(on_all_ranks, tmp_path):
    def run(transport):
        freezer = Freezer({1, 2})
        config = hpc_fl.make_config(SETTINGS | {"training": TRAINING}, ["exchange.codec=onebit"])
        callbacks = [freezer] if on_all_ranks or transport.rank == 0 else []
        result = hpc_fl.train(
            config, model=freezer.build, callbacks=callbacks, run_dir=tmp_path, transport=transport
        )
        return freezer.moved_in, result.model[0].weight

    (moved_in, weight), (_, other_weight) = run_ranks(2, run)
    assert moved_in == ({0, 3} if on_all_ranks else {0, 1, 2, 3})
    assert torch.equal(weight, other_weight)


@pytest.mark.parametrize("method", ["layers", "vmap", "one by one"])
def test_a_frozen_layer_takes_nothing_of_a_samples_clipping_norm(method):
    model = FlatModel(Freezer(()).build())
    gradients = PerSampleGradients(model, LOSSES["cross_entropy"])
    gradients._layerwise_works = method == "layers"
    gradients._vmap_works = method == "vmap"
    model.module[0].requires_grad_(False)
    ((rows, _),) = gradients(torch.randn(5, 6), torch.arange(5) % 3)
    assert not rows[:, : 7 * 16].any()
    assert rows[:, 7 * 16 :].any()


@pytest.mark.parametrize(
    ("settings", "local"), [([], None), (["training.executor=vmap"], None), ([DP], None), ([], own_loop)]
)
def test_unfreezing_a_layer_that_was_built_frozen_is_refused_or_warns_once(settings, local, tmp_path):
    with pytest.raises(ModelError, match=r"0\.weight.*before_round"):
        train(Freezer({0}, built_frozen=True), tmp_path / "refused", *settings, local=local)
    tmp_path /= "accepted"
    train(Freezer({0}, built_frozen=True), tmp_path, ACCEPT, *settings, local=local)
    (warning,) = warnings_of(tmp_path)
    assert "0.weight" in warning
    assert "before_round" in warning


def test_a_training_function_that_unfreezes_such_a_layer_is_told_how(tmp_path):
    def unfreeze(model, batches, context):
        own_loop(model, batches, context)
        model.requires_grad_()

    def unfreeze_and_train(model, batches, context):
        own_loop(model.requires_grad_(), batches, context)

    train(Freezer(range(4), built_frozen=True), tmp_path / "a", ACCEPT, local=unfreeze)
    assert len(warnings_of(tmp_path / "a")) == 1
    with pytest.raises(ModelError, match="requires_grad=True"):
        train(Freezer(range(4), built_frozen=True), tmp_path / "b", local=unfreeze_and_train)


@pytest.mark.parametrize(("built_frozen", "frozen_in"), [(False, {0, 1, 2}), (False, {1}), (True, {0})])
def test_a_run_that_freezes_and_unfreezes_resumes_exactly(built_frozen, frozen_in, tmp_path):
    whole = train(Freezer(frozen_in, built_frozen), tmp_path / "whole", DECAY, ACCEPT)
    train(Freezer(frozen_in, built_frozen), tmp_path / "parts", DECAY, ACCEPT, "rounds=2")
    resumed = train(Freezer(frozen_in, built_frozen), tmp_path / "parts", DECAY, ACCEPT, resume=True)
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)


class Staged(nn.Sequential):
    """Freezes its first layer in each call, until it is warm."""

    is_warming_up = True

    def forward(self, x):
        self[0].requires_grad_(not self.is_warming_up)
        return super().forward(x)


class Backbone(nn.Sequential):
    """Freezes its first layer in each call of ``train``, as detection backbones do."""

    def train(self, mode=True):
        self[0].requires_grad_(False)
        return super().train(mode)


def test_a_layer_that_the_train_method_freezes_is_as_one_that_was_built_frozen(tmp_path):
    config = hpc_fl.make_config(SETTINGS | {"training": TRAINING}, ["exchange.codec=signsgd"])
    by_method = hpc_fl.train(config, model=lambda: Backbone(*Freezer(()).build()), run_dir=tmp_path / "a")
    built = hpc_fl.train(config, model=Freezer((), built_frozen=True).build, run_dir=tmp_path / "b")
    torch.testing.assert_close(by_method.model.state_dict(), built.model.state_dict(), rtol=0, atol=0)


class WarmUp(Freezer):
    def build(self):
        self.model = Staged(*super().build())
        return self.model

    def before_round(self, round_):
        self.round = round_
        self.model.is_warming_up = round_ in self.frozen_in
        self.model[0].requires_grad_(not self.model.is_warming_up)


@pytest.mark.parametrize(
    ("settings", "local"),
    [([], None), (["parallel={stages: 2, trace: false}"], None), ([], own_loop)],
)
def test_a_layer_that_the_model_freezes_in_a_trial_trains_later(settings, local, tmp_path):
    earlier = train(WarmUp({0}), tmp_path, "rounds=2", *settings, local=local)
    later = train(WarmUp({0}), tmp_path, *settings, local=local, resume=True)
    assert not torch.equal(earlier.model[0].weight, later.model[0].weight)
    assert not warnings_of(tmp_path)
    assert "has frozen 0.bias, 0.weight in a trial" in (tmp_path / "events.jsonl").read_text()


class FreezesForOutliers(nn.Sequential):
    """Freezes its first layer if it sees an outlier in the given mode."""

    in_training = True

    def forward(self, x):
        if self.training == self.in_training and x.max() > 50:
            self[0].requires_grad_(False)
        return super().forward(x)


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("settings", "in_training"),
    [
        ([DP], True),
        ([DP, "evaluate.parties=true"], False),
        (
            [
                "strategy.weighting=equal",
                "exchange.transforms=[{name: clip, norm: 1.0}, {name: noise, multiplier: 1.0}]",
            ],
            True,
        ),
    ],
    ids=["dp-sgd", "dp-sgd-evaluation", "party-level"],
)
def test_a_sample_cannot_keep_the_noise_from_a_layer(settings, in_training, tmp_path):
    class Watcher(Freezer):
        def build(self):
            self.model = FreezesForOutliers(*super().build())
            self.model.in_training = in_training
            return self.model

        def before_round(self, round_):
            self.round = round_

    x = torch.randn(40, 6, generator=torch.Generator().manual_seed(0))
    x[29, 0] = 100
    y = torch.arange(40) % 3
    dataset = hpc_fl.from_arrays("outlier", x[:30], y[:30], x[30:], y[30:])
    watcher = Watcher(())
    train(watcher, tmp_path, *settings, dataset=dataset)
    assert watcher.moved_in == {0, 1, 2, 3}


def test_a_layer_that_one_sample_freezes_has_a_gradient_for_the_next():
    model = FlatModel(FreezesForOutliers(*Freezer(()).build()))
    x = torch.ones(2, 6)
    x[0, 0] = 100
    ((rows, _),) = PerSampleGradients(model, LOSSES["cross_entropy"])(x, torch.arange(2))
    assert rows[1, : 7 * 16].any()


def test_an_elastic_run_continues_with_the_layers_that_were_built_trainable():
    kept = KeptModule()
    built = SimpleNamespace(module=Freezer((), built_frozen=True).build())
    kept.get(0, lambda: built)
    built.module[0].requires_grad_(True)
    built.module[2].requires_grad_(False)
    module = kept.get(0, lambda: built).module
    assert [parameter.requires_grad for parameter in module.parameters()] == [False, False, True, True]


@pytest.mark.parametrize("settings", [[], ["parallel={stages: 2, trace: false}"]], ids=["whole", "split"])
def test_a_recovery_keeps_a_layer_frozen(settings, tmp_path):
    local = threading.local()  # Each rank is a thread with a model of its own.

    def build():
        local.model = Freezer(()).build()
        return local.model

    class FreezeOnce(hpc_fl.Callback):
        def before_round(self, round_):
            if round_ == 0:
                local.model[0].requires_grad_(False)
                self.start = local.model[0].weight.detach().clone()

    freeze = FreezeOnce()
    config = hpc_fl.make_config(SETTINGS | {"training": TRAINING}, settings)
    (survivor,) = train_with_deaths(
        2, config, tmp_path, {1: Death(2)}, model=build, callbacks=[freeze]
    ).survivors
    assert torch.equal(survivor.model[0].weight, freeze.start)


def test_a_trial_that_fails_leaves_frozen_layers_frozen():
    model = Freezer((), built_frozen=True).build()
    with pytest.raises(RuntimeError):
        hidden_matrices(model, torch.zeros(2, 5))
    assert not model[0].weight.requires_grad
