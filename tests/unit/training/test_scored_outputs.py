"""The reported score is the model's, also if it returns probabilities or several tensors."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional

import hpc_fl
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.training.objectives.losses import ProbabilityCrossEntropy

X = torch.randn(101, 3, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0.6).long()
BCE_LOSS = nn.BCELoss(reduction="none")


def weighted_bce(outputs, targets):
    return BCE_LOSS(outputs.view(-1), targets.float().view(-1)) * (1 + targets.view(-1))


def squared_error(outputs, targets):
    return (outputs - targets).square()


class Ends(nn.Linear):
    def __init__(self, end, width=1):
        super().__init__(3, width)
        self.end = end

    def forward(self, x):
        return self.end(super().forward(x))


class OwnBce(nn.Linear):
    def forward(self, x, labels):
        probabilities = super().forward(x).sigmoid()
        return nn.BCELoss()(probabilities, labels.float().view(-1, 1)), probabilities


@pytest.fixture
def train(tmp_path):
    """Return a function that takes 20 steps on all samples, and returns the result and the events."""

    def run(model, y=Y, **training):
        usual = {
            "steps": 20,
            "batch_size": len(X),
            "executor": "loop",
            "optimizer": {"name": "SGD", "lr": 1.0},
        }
        quiet = {"progress": False, "report": False, "tensorboard": False}
        tree = {"rounds": 1, "parties": 1, "partition": "shuffle", "telemetry": quiet}
        config = hpc_fl.make_config(tree | {"training": usual | training})
        data = hpc_fl.from_arrays("x", X, y, X, y)
        result = hpc_fl.train(config, model=model, dataset=data, run_dir=tmp_path)
        return result, (tmp_path / "events.jsonl").read_text()

    return run


def accuracy(outputs, threshold=0.5):
    return pytest.approx(((outputs.view(-1) > threshold) == Y).double().mean().item())


@pytest.mark.parametrize(
    ("end", "width", "executor"),
    [
        (nn.Sigmoid(), 1, "loop"),
        (lambda x: functional.interpolate(x.sigmoid()[:, None], 3).max(2).values, 1, "loop"),
        (lambda x: x.sigmoid().squeeze(-1).clamp(1e-9, 1), 1, "vmap"),
        (lambda x: functional.softmax(x, 1)[:, 1], 2, "loop"),
        (lambda x: 1 / (1 + (-x).exp()), 1, "loop"),
        (lambda x: 1 - x.sigmoid(), 1, "loop"),
        (lambda x: (x[:, 0].sigmoid() + (x[:, 1].tanh() + 1) * 0.5) / 2, 2, "loop"),
    ],
)
def test_bce_trains_and_scores_probabilities_as_torch_does(train, end, width, executor):
    torch.manual_seed(0)
    plain = Ends(end, width)
    result, said = train(lambda: copy.deepcopy(plain), loss="bce", executor=executor)
    optimizer = torch.optim.SGD(plain.parameters(), 1.0)
    for _ in range(20):
        optimizer.zero_grad()
        BCE_LOSS(plain(X).view(-1), Y.float()).mean().backward()
        optimizer.step()
    assert result.loss == pytest.approx(BCE_LOSS(plain(X).view(-1), Y.float()).mean().item(), rel=1e-4)
    assert 0.9 < result.accuracy == accuracy(plain(X))
    assert "warning" not in said


def test_saturated_probabilities_have_torchs_loss_and_a_finite_gradient():
    outputs = torch.tensor([0.0, 0.0, 1.0, 1.0], requires_grad=True)
    targets = torch.tensor([0.0, 1.0] * 2)
    losses = ProbabilityCrossEntropy().per_sample(outputs, targets)
    torch.testing.assert_close(losses, BCE_LOSS(outputs, targets))
    assert torch.autograd.grad(losses.sum(), outputs)[0].isfinite().all()


@pytest.mark.parametrize(
    "end",
    [
        lambda x: x * x.sigmoid(),
        lambda x: x.sigmoid().clone().sub_(0.5),
        lambda x: x / 99 + 0.5,
        lambda x: x.sigmoid() / (x.abs() + 1).detach(),
    ],
)
def test_other_outputs_stay_logits_whatever_their_values(train, end):
    result, said = train(lambda: Ends(end), loss="bce")
    assert result.accuracy == accuracy(result.model(X), 0)
    assert "as probabilities" not in said
    assert ("probabilities and no logits" in said) == (result.model(X)[Y == 0] > 0).all()


@pytest.mark.parametrize(
    ("loss", "y", "end"),
    [
        ("BCE_LOSS", Y.float(), torch.sigmoid),
        ("weighted_bce", Y, lambda x: 1 / (1 + (-x).exp())),
        ("squared_error", Y, lambda x: x.sigmoid()[:, 0]),
    ],
)
def test_a_users_loss_on_probabilities_gets_the_true_accuracy(train, loss, y, end):
    result, _ = train(lambda: Ends(end), y, loss=f"{__name__}:{loss}")
    assert 0.85 < result.accuracy == accuracy(result.model(X))


def test_a_models_own_bce_loss_gets_an_accuracy_and_stays_the_monitored_score(train):
    result, said = train(lambda: OwnBce(3, 1))
    assert 0.9 < result.accuracy == accuracy(result.model(X, Y)[1])
    assert "no accuracy" not in said
    manifest = "".join(next(result.run_dir.glob("checkpoints/round-*/manifest.json")).read_text().split())
    assert '"monitor":["loss",-1]' in manifest
    assert '"key":"loss"' in manifest


@pytest.mark.parametrize(("end", "width", "loss"), [(nn.Sigmoid(), 1, "bce"), (nn.Softmax(1), 2, "auto")])
def test_probabilities_in_evaluation_alone_are_refused(train, end, width, loss):
    class InEvaluation(nn.Module):
        def forward(self, x):
            return x if self.training else end(x)

    with pytest.raises(ModelError, match="in evaluation mode alone"):
        train(lambda: Ends(InEvaluation(), width), loss=loss)


@pytest.mark.parametrize(
    ("end", "executor"),
    [(nn.Softmax(1), "loop"), (nn.Softmax(1), "vmap"), (lambda x: x.log_softmax(1).exp(), "loop")],
)
def test_a_final_softmax_trains_and_scores_as_torchs_nll_loss(train, end, executor):
    torch.manual_seed(0)
    plain = Ends(end, 2)
    result, said = train(lambda: copy.deepcopy(plain), executor=executor)
    optimizer = torch.optim.SGD(plain.parameters(), 1.0)
    for _ in range(20):
        optimizer.zero_grad()
        functional.nll_loss(plain(X).log(), Y).backward()
        optimizer.step()
    torch.testing.assert_close(result.model.weight, plain.weight, rtol=1e-4, atol=1e-5)
    assert result.loss == pytest.approx(functional.nll_loss(plain(X).log(), Y).item(), rel=1e-4)
    assert result.accuracy == accuracy(plain(X)[:, 1])
    assert "warning" not in said


def test_a_softmax_of_unknown_operations_is_refused_until_the_loss_is_named(train):
    def model():
        return Ends(lambda x: x.exp() / x.exp().sum(1, keepdim=True), 2)

    with pytest.raises(ModelError, match="look like probabilities"):
        train(model)
    result, said = train(model, loss="cross_entropy")
    assert result.loss == pytest.approx(functional.cross_entropy(result.model(X), Y).item(), rel=1e-4)
    assert "warning: the model's outputs look like probabilities" in said


def test_an_option_that_needs_logits_refuses_a_final_softmax(train):
    with pytest.raises(ConfigError, match="balance_classes needs logits"):
        train(lambda: Ends(nn.Softmax(1), 2), balance_classes=True)


def slices(widths):
    return lambda: Ends(lambda x: tuple(x[:, :width] for width in widths), 8)


@pytest.mark.parametrize("widths", [(8, 2), (8, 1)])
def test_a_tuple_is_refused_if_a_later_tensor_fits_the_classes_and_the_first_does_not(train, widths):
    with pytest.raises(ModelError, match="may hold features"):
        train(slices(widths))


@pytest.mark.parametrize("widths", [(2, 8), (2, 2), (8, 5), (8,)])
def test_the_first_tensor_of_other_tuples_is_scored(train, widths):
    result, said = train(slices(widths))
    assert result.loss == pytest.approx(functional.cross_entropy(result.model(X)[0], Y).item(), rel=1e-4)
    assert "warning" not in said


class WithHead(nn.Module):
    def __init__(self, features, outputs, form=lambda features, logits: (features, logits)):
        super().__init__()
        self.body = nn.Linear(3, features)
        self.head = nn.Sequential(nn.Dropout(0.1), nn.Linear(features, outputs))
        self.form = form

    def forward(self, x):
        features = self.body(x)
        return self.form(features, self.head(features))


@pytest.mark.parametrize(("features", "outputs", "y"), [(2, 2, Y), (8, 5, Y), (3, 3, X)])
def test_features_before_their_heads_outputs_are_refused_whatever_their_width(train, features, outputs, y):
    with pytest.raises(ModelError, match="may hold features"):
        train(lambda: WithHead(features, outputs), y)
    assert "warning" not in train(lambda: WithHead(features, outputs, lambda *both: both[::-1]), y)[1]


def test_the_error_for_one_output_covers_a_sigmoid(train):
    with pytest.raises(ModelError, match=r"training\.loss is bce.*sigmoid"):
        train(lambda: Ends(torch.sigmoid))
