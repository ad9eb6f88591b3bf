"""A user's function in place of the built-in local training."""

import random
import runpy
import threading
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.local_functions import Gan, adversarial, keeping, plain
from torch import nn
from torch.utils.data import default_collate

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.sites.policy.functions import references_in

EXAMPLE = Path(__file__).parents[3] / "docs/examples/flower"
X = torch.randn(83, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
ARRAYS = hpc_fl.from_arrays("mine", X.numpy(), Y.numpy(), X.numpy(), Y.numpy())
BASE = "rounds=3 parties=3 partition=shuffle training.epochs=2 training.batch_size=8 device=cpu model=mlp"
QUIET = "telemetry={progress: false, tensorboard: false, report: false}"
NOISE = "exchange.transforms=[{name: clip, norm: 1}, {name: noise, multiplier: 1}]"


def mlp(*more):
    return nn.Sequential(nn.Linear(6, 5), *more, nn.Tanh(), nn.Linear(5, 2))


def train(folder, local, *settings, ranks=1, model=mlp, dataset=ARRAYS, **more):
    config = hpc_fl.load_config(None, [*BASE.split(), QUIET, *settings])
    more |= {"model": model, "dataset": dataset, "local": local, "run_dir": folder}
    result = run_ranks(ranks, lambda transport: hpc_fl.train(config, transport=transport, **more), 120)[0]
    return result.model.state_dict(), read_jsonl(folder / "metrics.jsonl")


@pytest.mark.parametrize(
    ("ranks", "settings"),
    [
        (1, ["training.schedule={name: StepLR, step_size: 1}", "strategy=fedadam"]),
        # The function is promised the global model, so only the built-in loop would start ahead.
        (
            4,
            ["exchange.codec={name: topk, k: 9}", "exchange.delay_compensation=false", "partition=dirichlet"],
        ),
        (2, ["exchange.topology=ring"]),
        (2, ["exchange.aggregator=median", "training.personal=['*bias']"]),
        (3, ["exchange.secure={}", "exchange.transforms=[{name: clip, norm: 1}]"]),
        (2, ["pace=asynchronous", "strategy={name: fedbuff, buffer: 2}", "simulate.periods=[1, 2, 3]"]),
    ],
)
def test_a_plain_function_equals_the_built_in_loop(tmp_path, ranks, settings):
    expected, expected_records = train(tmp_path / "loop", None, *settings, ranks=ranks)
    found, records = train(tmp_path / "own", plain, *settings, ranks=ranks)
    torch.testing.assert_close(found, expected)
    assert records[-1]["train_loss"] == pytest.approx(expected_records[-1]["train_loss"], rel=1e-4)
    assert ("train_metrics" in records[-1]) == ("exchange.secure={}" not in settings)


def test_dropout_batch_norm_and_a_torch_data_set_also_equal_the_loop(tmp_path):
    samples = list(zip(X, Y, strict=True))
    task = {
        "model": lambda: mlp(nn.BatchNorm1d(5), nn.Dropout()),
        "dataset": hpc_fl.from_torch(samples, samples),
    }
    found, records = train(tmp_path / "own", None, "training.local=support.local_functions:plain", **task)
    torch.testing.assert_close(found, train(tmp_path / "loop", None, **task)[0])
    assert records[0]["train_metrics"] == {"party": pytest.approx((28 + 2 * 27) / 83)}


def test_the_state_follows_its_party_to_another_rank(tmp_path):
    adam = "training.optimizer=Adam"
    train(tmp_path / "own", keeping, adam, "rounds=1", ranks=3)
    with pytest.raises(ConfigError, match=r"training\.local"):
        train(tmp_path / "own", None, adam, resume=True)
    found, _ = train(tmp_path / "own", keeping, adam, ranks=2, resume=True)
    torch.testing.assert_close(found, train(tmp_path / "loop", None, adam, "training.keep_optimizer=true")[0])


def test_a_gan_with_a_gradient_penalty_learns_and_resumes_exactly(tmp_path):
    samples = list(1 + X / 10)
    task = {"model": Gan, "dataset": hpc_fl.from_torch(samples, samples)}
    expected, records = train(tmp_path / "whole", adversarial, "rounds=8", **task)
    assert records[-1]["loss"] < 0.3 * records[0]["loss"]
    assert records[-1]["train_loss"] is None
    train(tmp_path / "parts", adversarial, **task)
    found, _ = train(tmp_path / "parts", adversarial, "rounds=8", resume=True, **task)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.parametrize("form", [lambda x, y: {"img": x, "label": y}, lambda x, y: (x, y.float())])
def test_batches_have_a_data_loaders_form_and_a_new_order_in_each_pass(tmp_path, form):
    samples = list(map(form, X, Y))
    seen = []
    task = {"model": lambda: nn.Linear(6, 1), "dataset": hpc_fl.from_torch(samples, samples)}
    train(
        tmp_path,
        lambda _, batches, __: seen.extend(next(iter(batches)) for _ in "ab"),
        "training.loss=bce",
        **task,
    )
    torch.testing.assert_close(seen[0], default_collate(samples[:8]), rtol=0, atol=100)
    assert str(seen[0]) != str(seen[1])


def test_a_party_that_diverges_is_left_out_and_keeps_its_old_state(tmp_path):
    def local(model, _, context):
        context.state["calls"] = context.state.get("calls", 0) + 1
        model[0].bias.data = model[0].bias.data + (
            torch.nan if (context.round, context.party) == (1, 0) else 1
        )
        return {f"calls{context.party}": context.state["calls"]}

    found, records = train(tmp_path, local)
    assert records[-1]["train_metrics"] == {"calls0": 2, "calls1": 3, "calls2": 3}
    assert (found["0.bias"] - 3).abs().max() < 0.5


@pytest.mark.parametrize(
    "setting",
    [
        "training.dp={multiplier: 1}", "strategy=scaffold", "strategy=fedprox", "training.executor=vmap",
        "parallel.party_ranks=2", "training.clip_norm=1", "training.keep_optimizer=true",
    ],
)  # fmt: skip
def test_options_that_need_the_built_in_steps_are_rejected_by_name(tmp_path, setting):
    with pytest.raises(ConfigError, match=r"training\.local") as error:
        train(tmp_path / "run", plain, setting)
    assert setting.partition("=")[0] in str(error.value)
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("local", "message"),
    [
        (lambda _model, _loader: None, r"a function of \(model, batches, context\)"),
        (lambda model, *_: model, "Train the model in place"),
        (lambda model, _, context: context.state.update(model=model), "holds a Sequential"),
        (lambda model, *_: model[1].weight.add_(1).sum(), r"has changed 1\.weight"),
        (lambda model, *_: setattr(model, "0", nn.Linear(6, 5)), r"0\.weight"),
    ],
)
def test_a_function_whose_work_would_be_lost_is_an_error(tmp_path, local, message):
    with pytest.raises((ConfigError, ModelError), match=message):
        train(tmp_path, local, model=lambda: mlp(nn.PReLU().requires_grad_(False)))


def test_the_state_has_the_values_that_it_had_when_the_function_returned(tmp_path):
    returned = {}

    def local(model, batches, context):
        if context.round:
            torch.testing.assert_close(context.state["previous"], returned[context.party], rtol=0, atol=0)
            context.state.clear()
        plain(model, batches, context)
        context.state["previous"] = model.state_dict()
        returned[context.party] = {name: one.clone() for name, one in model.state_dict().items()}

    train(tmp_path, local, model=lambda: mlp(nn.BatchNorm1d(5)))
    assert len(returned) == 3


class Slotted:
    __slots__ = ("scale", "shift")


class Adjustable(nn.Module):
    """Its output depends on one Python object of each kind."""

    def __init__(self):
        super().__init__()
        self.net = mlp(nn.Dropout(0.0))
        self.options = SimpleNamespace(scales={"out": [1.0]}, skipped=set())
        self.mask = torch.ones(6)
        self.table = np.ones(6, np.float32)
        self.slotted = Slotted()
        self.generators = torch.Generator(), random.Random(0), np.random.default_rng(0)
        self.legacy_generator, self.slotted.scale = np.random.RandomState(0), 1
        self.calls = iter(range(100))
        self.register_buffer("constant", torch.ones(2))

    def forward(self, x):
        scale = self.options.scales["out"][-1] * self.slotted.scale * (1 + len(self.options.skipped))
        x = x * self.mask * torch.from_numpy(self.table) + getattr(self.slotted, "shift", 0)
        return self.net(x) * scale * getattr(self, "temperature", 1)


def _draws(model):
    own, python, numpy = model.generators
    return (
        float(torch.rand((), generator=own)),
        python.random(),
        numpy.random(),
        model.legacy_generator.rand(),
    )


MEDDLING = {
    "layers": lambda model: (setattr(model.net[1], "p", 0.9), setattr(model.net, "2", nn.ReLU())),
    "added": lambda model: (
        model.register_buffer("temperature", torch.tensor(3.0)),
        model.net.append(nn.Tanh()),
    ),
    "class": lambda model: setattr(model.net[2], "__class__", nn.Sigmoid),
    "forward": lambda model: setattr(model.net[2], "forward", torch.sin),
    "module hook": lambda model: model.net.register_forward_hook(lambda _, __, out: 2 * out),
    "gradient hook": lambda model: model.net[0].weight.register_hook(torch.zeros_like),
    "step hook": lambda model: model.net[0].bias.register_post_accumulate_grad_hook(
        lambda bias: setattr(bias, "grad", None)
    ),
    "containers": lambda model: (model.options.scales["out"].append(2.0), model.options.skipped.add(1)),
    "values": lambda model: (model.mask.data.zero_(), model.table.fill(2)),
    "slots": lambda model: (setattr(model.slotted, "scale", 2), setattr(model.slotted, "shift", 1)),
}


@pytest.mark.parametrize("change", MEDDLING)
def test_what_a_function_does_to_the_model_object_reaches_no_other_party(tmp_path, change):
    draws = {0: set(), 1: set()}

    def local(model, batches, context):
        metrics = plain(model, batches, context)
        draws[context.round].add(_draws(model))
        # A party keeps data, so it changes those only in its last round. Hooks and layers are always removed.
        if context.round or change not in ("layers", "containers", "values", "slots"):
            MEDDLING[change](model)
        return metrics

    found, _ = train(tmp_path / "meddling", local, "rounds=2", model=Adjustable)
    expected, _ = train(tmp_path / "plain", plain, "rounds=2", model=Adjustable)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    # The parties' copies of a generator start equal, and each continues.
    assert len(draws[0]) == len(draws[1]) == 1
    assert draws[0] != draws[1]


@pytest.mark.parametrize(
    ("local", "message"),
    [
        (lambda model, *_: next(model.calls), "changed the calls.range_iterator object.*cannot be undone"),
        (lambda model, *_: model.constant.data.add_(1).sum(), "changed constant.*training.buffers"),
    ],
)
def test_a_change_that_cannot_be_undone_is_an_error(tmp_path, local, message):
    with pytest.raises(ModelError, match=message):
        train(tmp_path, local, model=Adjustable)


def normalised_gan():
    gan = Gan()
    gan.critic.insert(1, nn.BatchNorm1d(16))
    return gan


def test_the_manuals_gan_trains_on_labelled_data_and_averages_its_statistics(tmp_path):
    def local(model, batches, context):
        return adversarial(model, (x for x, _ in batches), context)

    found, records = train(tmp_path, local, model=normalised_gan, ranks=2)
    assert found["critic.1.running_mean"].abs().min() > 0
    score = (found["generator.bias"] - X).square().mean()
    assert (records[-1]["loss"], records[-1].get("accuracy")) == (pytest.approx(float(score)), None)


def test_noise_claims_no_epsilon_where_the_function_sees_several_parties(tmp_path):
    settings = NOISE, "strategy.weighting=equal"
    assert train(tmp_path / "loop", None, *settings)[1][-1]["epsilon"] > 0
    with pytest.raises(ConfigError, match=r"training\.local.*noise_without_guarantee"):
        train(tmp_path / "own", plain, *settings)
    record = train(tmp_path / "own", plain, *settings, "accept=[noise_without_guarantee]")[1][-1]
    assert (record.get("epsilon"), record.get("train_metrics")) == (None, None)
    with pytest.raises(ConfigError, match=r"training\.local"):
        train(tmp_path / "budget", plain, *settings, "privacy.epsilon=50")


def own_data():
    source = hpc_fl.ArraySource(X.numpy(), Y.numpy())
    return hpc_fl.LocalData("sites", {f"site{threading.get_ident()}": hpc_fl.LocalParty(source, source)}, 2)


def test_noise_has_the_loops_epsilon_where_each_rank_holds_only_its_party(tmp_path):
    settings = NOISE, "strategy.weighting=equal", "data={name: 'test_local_function:own_data', local: true}"
    loop, own = (
        train(tmp_path / name, local, *settings, ranks=3, dataset=None)[1][-1]["epsilon"]
        for name, local in (("loop", None), ("own", plain))
    )
    assert own == loop > 0


def test_a_policy_sees_the_function_as_user_code():
    assert [one.name for one in references_in({"training.local": "os:mkdir"})] == ["os:mkdir"]


@pytest.mark.usefixtures("silent")
def test_the_port_of_a_flower_client_learns(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLE)
    runpy.run_path(f"{EXAMPLE}/with_hpc_fl.py", run_name="__main__")
    record = read_jsonl(next(tmp_path.glob("runs/*/metrics.jsonl")))[-1]
    assert record["accuracy"] > 0.85
    assert record["metrics"] == {"num-examples": 297}
