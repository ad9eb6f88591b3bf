"""Losses, labels and outputs as people write them for PyTorch, compared with a plain loop."""

import json
import logging
from collections import namedtuple
from copy import deepcopy

import pytest
import torch
from laws.training_laws import QUIET
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.core.forward import logits_of
from hpc_fl.engine.advice.memory import MemoryPlan
from hpc_fl.errors import ConfigError, DataError, MicrobatchError, ModelError

LR = 0.3
ROUNDS = 2
VOID = 255
WEIGHTED = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 5.0]))


def draw(make):
    """The samples (x, y) of two parties, and then of the test set."""
    torch.manual_seed(0)
    return [make(count) for count in (8, 6, 10)]


def classes(count):
    return torch.randn(count, 4), torch.arange(count) % 3


def masks(count, void=VOID):
    y = torch.randint(3, (count, 4, 5))
    y[::2, : count // 3] = void  # The parties differ in their shares of void pixels.
    return torch.randn(count, 1, 4, 5), y


def classifier():
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3))


def segmenter():
    torch.manual_seed(1)
    return nn.Conv2d(1, 3, 1)


def run(model, parts, settings=None, on_demand=False, **arguments):
    """Train with one step on each party's whole batch in a round."""
    a, b, test = (TensorDataset(*part) for part in parts)
    data = hpc_fl.from_torch({"a": a, "b": b}, test, on_demand=on_demand)
    training = {"epochs": 1, "batch_size": 16, "optimizer": {"name": "SGD", "lr": LR, "momentum": 0}}
    settings = {"rounds": ROUNDS, "telemetry": QUIET, "training": training} | (settings or {})
    config = hpc_fl.load_config(None, [f"{key}={json.dumps(value)}" for key, value in settings.items()])
    return hpc_fl.train(config, model=lambda: model, **{"dataset": data} | arguments)


def plain(model, parts, loss_of, weight_of=len):
    """FedAvg in plain PyTorch. ``loss_of`` takes (model, x, y)."""
    weights = [weight_of(y) for _, y in parts[:2]]
    for _ in range(ROUNDS):
        model.zero_grad()
        for (x, y), weight in zip(parts[:2], weights, strict=True):
            (loss_of(model, x, y) * weight / sum(weights)).backward()
        torch.optim.SGD(model.parameters(), LR).step()
    return model


def on_outputs(criterion):
    return lambda model, x, y: criterion(model(x), y)


def assert_same(result, expected):
    torch.testing.assert_close(result.model.state_dict(), expected.state_dict(), atol=1e-6, rtol=1e-5)


def records(result, name):
    return [json.loads(line) for line in (result.run_dir / f"{name}.jsonl").read_text().splitlines()]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


SPLIT = {"parallel.stages": 2, "parallel.devices": ["cpu", "cpu"]}


@pytest.mark.parametrize(
    ("settings", "on_demand"),
    [
        ({}, False),
        ({}, True),
        (SPLIT, False),
        (SPLIT | {"parallel.microbatches": 2}, False),
        (SPLIT | {"parallel.microbatches": 2}, True),
    ],
    ids=["memory", "on demand", "stages", "pipeline", "pipeline on demand"],
)
@pytest.mark.parametrize(
    "criterion", [WEIGHTED, nn.CrossEntropyLoss(reduction="sum")], ids=["weighted", "sum"]
)
@pytest.mark.filterwarnings("error:.*gradient")
def test_a_criterion_trains_as_in_pytorch(criterion, settings, on_demand):
    parts = draw(classes)
    result = run(classifier(), parts, settings, on_demand, loss=criterion)
    expected = plain(classifier(), parts, on_outputs(criterion))
    assert_same(result, expected)
    x, y = parts[2]
    assert result.loss == pytest.approx(criterion(expected(x), y).item(), rel=1e-5)
    assert result.accuracy == pytest.approx((expected(x).argmax(1) == y).float().mean().item())


@pytest.mark.parametrize(
    ("name", "criterion"),
    [(f"{__name__}:WEIGHTED", WEIGHTED), ("torch.nn:MultiMarginLoss", nn.MultiMarginLoss())],
    ids=["instance", "class"],
)
def test_a_configuration_names_a_criterion(name, criterion):
    parts = draw(classes)
    result = run(classifier(), parts, {"training.loss": name})
    assert_same(result, plain(classifier(), parts, on_outputs(criterion)))


def test_memory_is_planned_with_a_named_criterion():
    assert MemoryPlan(hpc_fl.make_config({"training": {"loss": "torch.nn:CrossEntropyLoss"}})).peaks


def test_a_scalar_loss_gets_flat_targets_as_they_were_given():
    def ranking(outputs, targets):  # With targets (b, 1), argsort would give zeros.
        return outputs[targets.argsort(), 0].logcumsumexp(0).mean()

    parts = draw(lambda count: (torch.randn(count, 4), torch.randn(count)))
    assert_same(run(classifier(), parts, loss=ranking), plain(classifier(), parts, on_outputs(ranking)))


def test_each_party_is_scored_in_batches_of_its_own():
    batches = []

    def recording(outputs, targets):
        batches.append(len(targets))
        return WEIGHTED(outputs, targets)

    run(classifier(), draw(classes), loss=recording)
    assert max(batches) == 10  # The two parties together have 14 samples.


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"training.executor": "vmap"}, ModelError),
        ({"training.dp": {"norm": 1.0, "multiplier": 1.0}}, ConfigError),
    ],
    ids=["vmap", "dp"],
)
def test_a_feature_that_needs_each_samples_loss_refuses_a_scalar(settings, error):
    with pytest.raises(error, match=r"each sample's loss.*reduction='none'"):
        run(classifier(), draw(classes), settings, loss=WEIGHTED)
    run(classifier(), draw(classes), settings, loss=nn.CrossEntropyLoss(WEIGHTED.weight, reduction="none"))


def test_a_pipeline_refuses_a_scalar_that_compares_samples():
    parts = draw(classes)
    pooled = hpc_fl.from_arrays("pooled", *parts[2], *parts[0])
    settings = SPLIT | {"parallel.microbatches": 2, "parties": 2, "partition": "shuffle"}
    run(classifier(), parts, settings, dataset=pooled, loss=WEIGHTED)
    with pytest.raises(MicrobatchError, match="compares the samples"):
        run(classifier(), parts, settings, dataset=pooled, loss=lambda out, _: out.var(0, correction=0).sum())


def test_a_resume_needs_the_loss_again():
    parts = draw(classes)
    run(classifier(), parts, {"rounds": 1}, loss=WEIGHTED, run_dir="run")
    with pytest.raises(ConfigError, match="the same loss="):
        run(classifier(), parts, run_dir="run", resume=True)
    result = run(classifier(), parts, loss=WEIGHTED, run_dir="run", resume=True)
    assert_same(result, plain(classifier(), parts, on_outputs(WEIGHTED)))


def test_a_criterions_own_parameters_are_named():
    scale = nn.Parameter(torch.ones(()))
    result = run(classifier(), draw(classes), loss=lambda outputs, y: cross_entropy(scale * outputs, y))
    assert "parameters of its own" in (result.run_dir / "events.jsonl").read_text()


def without_void(outputs, targets):
    return cross_entropy(outputs, targets, ignore_index=VOID)


KEY = {"training.ignore_label": VOID}


@pytest.mark.parametrize(
    ("settings", "on_demand", "loss"),
    [
        (KEY | {"training.executor": "loop"}, False, None),
        (KEY | {"training.executor": "vmap"}, False, None),
        (KEY | {"training.accumulate": 2}, False, None),
        (KEY | {"training.accumulate": 2}, True, None),
        (KEY, False, nn.CrossEntropyLoss()),
        (KEY | {"training.accumulate": 2}, False, without_void),
        ({"training.accumulate": 2}, True, nn.CrossEntropyLoss(ignore_index=VOID)),
    ],
    ids=["loop", "vmap", "accumulate", "on demand", "criterion", "function", "ignore_index"],
)
def test_a_void_label_counts_in_neither_the_loss_nor_the_accuracy(settings, on_demand, loss):
    parts = draw(masks)
    result = run(segmenter(), parts, settings, on_demand, loss=loss)
    expected = plain(segmenter(), parts, on_outputs(without_void), lambda y: (y != VOID).sum())
    assert_same(result, expected)
    x, y = parts[2]
    assert result.loss == pytest.approx(without_void(expected(x), y).item(), rel=1e-5)
    assert result.accuracy == pytest.approx((expected(x).argmax(1) == y)[y != VOID].float().mean().item())


@pytest.mark.parametrize("executor", ["loop", "vmap"])
def test_a_class_of_whole_samples_can_be_ignored(executor):
    parts = draw(classes)
    result = run(classifier(), parts, {"training.ignore_label": 0, "training.executor": executor})
    criterion = nn.CrossEntropyLoss(ignore_index=0)
    assert_same(result, plain(classifier(), parts, on_outputs(criterion), lambda y: (y != 0).sum()))


def test_a_label_that_only_the_users_loss_ignores_is_no_mistake():
    parts = draw(masks)
    result = run(segmenter(), parts, loss=without_void)
    x, y = parts[2]
    assert result.accuracy == pytest.approx((result.model(x).argmax(1) == y)[y != VOID].float().mean().item())


def test_a_batch_of_void_labels_has_the_loss_zero():
    parts = draw(masks)
    parts[0][1][1:] = VOID
    result = run(segmenter(), parts, KEY | {"training.batch_size": 2}, loss=without_void)
    for record in records(result, "metrics"):
        assert not record["left_out"]
        assert record["train_loss"] > 0


@pytest.mark.parametrize("first_void", [0, 4])
def test_the_error_for_a_void_label_names_the_key(first_void):
    parts = draw(lambda count: masks(count, void=0))
    parts[0][1][first_void] = VOID
    with pytest.raises(DataError, match=r"training\.ignore_label=255"):
        run(segmenter(), parts)
    with pytest.raises(ModelError, match=r"255.*training\.ignore_label"):
        run(segmenter(), parts, loss=nn.CrossEntropyLoss())
    with pytest.raises(DataError, match=r"training\.ignore_label=255"):
        run(
            segmenter(),
            parts,
            {"partition": "shuffle", "parties": 2},
            dataset=hpc_fl.from_arrays("d", *parts[0], *parts[2]),
        )


def test_a_regression_refuses_the_key():
    parts = draw(lambda count: (torch.randn(count, 4), torch.randn(count, 3)))
    with pytest.raises(ConfigError, match=r"training\.ignore_label: needs integer labels"):
        run(classifier(), parts, KEY)


class Stores(nn.Sequential):
    def forward(self, x):
        hidden = self[1](self[0](x))
        self.kl = hidden.square().mean()
        return self[2](hidden)


def with_kl(model, reduction="mean"):
    return lambda outputs, y: cross_entropy(outputs, y, reduction=reduction) + model.kl


@pytest.mark.parametrize("settings", [{}, SPLIT], ids=["whole", "stages"])
@pytest.mark.parametrize("reduction", ["mean", "none"])
def test_a_loss_adds_what_forward_has_stored(reduction, settings):
    parts = draw(classes)
    model = Stores(*classifier())
    result = run(model, parts, settings, loss=with_kl(model, reduction))
    expected = plain(Stores(*classifier()), parts, lambda model, x, y: with_kl(model)(model(x), y))
    assert_same(result, expected)
    x, y = parts[2]
    assert result.loss == pytest.approx(with_kl(expected)(expected(x), y).item(), rel=1e-5)


@pytest.mark.parametrize(
    "settings", [{"training.executor": "hogwild"}, SPLIT | {"parallel.trace": True}], ids=["hogwild", "trace"]
)
def test_a_stored_term_is_refused_where_the_loss_would_read_other_values(settings):
    model = Stores(*classifier())
    with pytest.raises(ConfigError, match="reads the model's own tensors"):
        run(model, draw(classes), settings, loss=with_kl(model))


class Terms(nn.Sequential):
    """Returns ``arrange(penalty, error, accuracy)``."""

    def forward(self, x, labels):
        logits = super().forward(x)
        accuracy = (logits.argmax(1) == labels).float().mean()
        return self.arrange(0.1 * logits.square().mean(), cross_entropy(logits, labels), accuracy)


def terms(arrange):
    model = Terms(*classifier())
    model.arrange = arrange
    return model


def test_a_first_term_that_ignores_the_targets_is_refused_except_on_a_resume(caplog):
    parts = draw(classes)
    with pytest.raises(ModelError, match=r"does not depend on the targets.*\{'loss'"):
        run(terms(lambda penalty, error, _: (penalty, error)), parts)
    run(terms(lambda penalty, *_: (penalty,)), parts, {"rounds": 1}, run_dir="run")
    with caplog.at_level(logging.WARNING):
        run(terms(lambda penalty, error, _: (penalty, error)), parts, run_dir="run", resume=True)
    assert "a later one does" in caplog.text


@pytest.mark.parametrize(
    "arrange",
    [
        lambda penalty, error, _: (penalty + error, penalty, error),
        lambda _, error, accuracy: (error, accuracy),
    ],
    ids=["total", "accuracy"],
)
@pytest.mark.parametrize("scale", [1.0, 0.0], ids=["drawn head", "zero head"])
def test_a_first_term_that_is_the_loss_trains(arrange, scale):
    parts = draw(classes)
    model = terms(arrange)
    for parameter in model[2].parameters():
        parameter.data *= scale
    expected = plain(deepcopy(model), parts, lambda model, x, y: model(x, y)[0])
    assert_same(run(model, parts), expected)


def trained_by(loss_of):
    def local(model, batches, context):
        optimizer = context.optimizer(model.parameters())
        for x, y in batches:
            optimizer.zero_grad()
            loss_of(model, x, y).backward()
            optimizer.step()

    return local


@pytest.mark.parametrize("on_demand", [False, True])
def test_an_autoencoder_under_local_is_not_scored_as_a_classifier(on_demand):
    local = trained_by(lambda model, x, _: mse_loss(model(x), x))
    with pytest.raises(ModelError, match=r"evaluate=.*training\.loss"):
        run(nn.Linear(4, 4), draw(classes), None, on_demand, local=local)


@pytest.mark.parametrize(("width", "loss"), [(7, "auto"), (4, "cross_entropy")])
def test_a_head_that_is_too_wide_trains_under_local(width, loss):
    parts = draw(classes)
    model = nn.Linear(4, width)
    expected = plain(deepcopy(model), parts, on_outputs(cross_entropy))
    result = run(model, parts, {"training.loss": loss}, local=trained_by(on_outputs(cross_entropy)))
    assert_same(result, expected)


@pytest.mark.parametrize("backend", ["x86", "qnnpack"])
@pytest.mark.filterwarnings("ignore")
def test_a_quantisation_aware_model_trains_once_its_observers_have_seen_data(backend):
    quantization = pytest.importorskip("torch.ao.quantization")
    parts = draw(classes)
    model = classifier()
    model.qconfig = quantization.get_default_qat_qconfig(backend)
    model = quantization.prepare_qat(model.train())
    with pytest.raises(ModelError, match=r"observers.*Call the model once"):
        run(model, parts)

    model(parts[0][0])
    parts[1] = parts[0]  # The mean of two equal parties is a single loop.
    expected = deepcopy(model)
    for _ in range(ROUNDS):
        expected.zero_grad()
        cross_entropy(expected(parts[0][0]), parts[0][1]).backward()
        torch.optim.SGD(expected.parameters(), LR).step()
    torch.testing.assert_close(
        dict(run(model, parts).model.named_parameters()), dict(expected.named_parameters())
    )


Outputs = namedtuple("Outputs", "logits aux_logits")


class TwoHeads(nn.Module):
    def __init__(self, wrap):
        super().__init__()
        self.wrap = wrap
        self.body = nn.Linear(4, 5)
        self.head = nn.Linear(5, 3)
        self.aux = nn.Linear(5, 3)
        self.idle_expert = nn.Linear(5, 3)

    def forward(self, x):
        hidden = self.body(x)
        self.aux_logits = self.aux(hidden)
        return self.wrap(self.head(hidden), self.aux_logits) if self.training else self.head(hidden)


def untrained_in_header(result):
    return records(result, "events")[0]["facts"].get("untrained", "")


@pytest.mark.parametrize(
    "wrap",
    [Outputs, lambda *both: both, lambda logits, aux: {"logits": logits, "aux": aux}],
    ids=["named", "tuple", "dict"],
)
def test_the_header_names_a_head_that_the_loss_never_reaches(wrap):
    model = TwoHeads(wrap)
    cross_entropy(logits_of(model(torch.ones(1, 4))), torch.tensor([0])).backward()
    assert model.aux.weight.grad is None
    assert untrained_in_header(run(TwoHeads(wrap), draw(classes))).startswith("aux.weight, aux.bias (")


def test_the_header_names_no_head_that_the_loss_reaches():
    assert not untrained_in_header(run(TwoHeads(lambda logits, aux: (logits + aux, aux)), draw(classes)))
    model = TwoHeads(Outputs)
    result = run(model, draw(classes), loss=lambda logits, y: cross_entropy(logits + model.aux_logits, y))
    assert not untrained_in_header(result)
