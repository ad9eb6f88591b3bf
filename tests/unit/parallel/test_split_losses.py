"""With users' own losses and arguments, a split model matches plain torch on the whole batch."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from laws.split_models import gradients
from torch import Tensor, nn
from torch.nn import functional

from hpc_fl.errors import ModelError
from hpc_fl.parallel import loss_weights, split

CLASSES, TOKENS = 7, 5
WEIGHTS = torch.linspace(0.1, 2, CLASSES, dtype=torch.float64)


def _tokens(**options: Any) -> Callable[[Tensor, Tensor], Tensor]:
    return lambda outputs, y: functional.cross_entropy(outputs.flatten(0, 1), y.flatten(), **options)


def _squares(outputs: Tensor, y: Tensor) -> Tensor:
    return functional.mse_loss(outputs, functional.one_hot(y.clamp(min=0), CLASSES).to(outputs))


def _own_mean(outputs: Tensor, y: Tensor) -> Tensor:
    """Return the mean loss over the unmasked tokens."""
    each = functional.cross_entropy(outputs.transpose(1, 2), y.clamp(min=0), reduction="none")
    counted = (y != -100) & (y != 2)
    return (each * counted).sum() / counted.sum()


LOSSES: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "mean": _squares,
    "ignored labels": _tokens(),
    "sum": _tokens(reduction="sum"),
    "class weights": _tokens(weight=WEIGHTS),
    "label smoothing": _tokens(weight=WEIGHTS, label_smoothing=0.1),
    "a mean of one's own": _own_mean,
    "a module, on shifted tokens": lambda outputs, y: nn.NLLLoss(ignore_index=-100)(
        outputs[:, :-1].log_softmax(2).transpose(1, 2), y[:, 1:]
    ),
    "probabilities": lambda outputs, y: functional.cross_entropy(
        outputs.transpose(1, 2),
        functional.one_hot(y.clamp(min=0), CLASSES).to(outputs).transpose(1, 2),
        WEIGHTS,
    ),
    "a mean over the batch only": lambda outputs, y: functional.kl_div(
        outputs.log_softmax(2), functional.one_hot(y.clamp(min=0), CLASSES).to(outputs), reduction="batchmean"
    ),
    "selected tokens": lambda outputs, y: functional.l1_loss(outputs[y > 0][:, 0], y[y > 0].to(outputs)),
    "a multiple": lambda outputs, y: _tokens()(outputs, y).mul_(3),
}


@pytest.mark.sampled
@pytest.mark.parametrize("microbatches", [1, 3, 4, 11])
def test_any_loss_is_that_of_the_whole_batch(microbatches: int) -> None:
    """The first samples are padding only, so that some micro-batches have nothing that counts."""
    torch.manual_seed(0)
    module = nn.Sequential(
        nn.Embedding(CLASSES, 6), nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, CLASSES)
    ).double()
    x, y = torch.randint(0, CLASSES, (2, 11, TOKENS))
    y[:4], y[6, 1:] = -100, -100
    model = split(module, x, microbatches=microbatches)
    for loss in LOSSES.values():
        module.zero_grad()
        whole = loss(module(x), y)
        whole.backward()
        wanted = gradients(module)
        module.zero_grad()
        torch.testing.assert_close(model.backward(x, y, loss), whole.detach(), rtol=1e-11, atol=0)
        torch.testing.assert_close(gradients(module), wanted, rtol=1e-10, atol=1e-13)


@pytest.mark.parametrize("name", ["ignored labels", "class weights", "a mean of one's own"])
def test_the_weights_follow_a_padding_that_changes_and_only_an_unknown_loss_is_probed(name, monkeypatch):
    torch.manual_seed(0)
    module, probes = nn.Sequential(nn.Embedding(CLASSES, 6), nn.Linear(6, CLASSES)).double(), []
    probe = loss_weights._LossProbe
    monkeypatch.setattr(loss_weights, "_LossProbe", lambda *given: probes.append(1) or probe(*given))
    x, y = torch.randint(0, CLASSES, (2, 9, TOKENS))
    model = split(module, x, microbatches=4)
    for padded in ([], [0, 1, 2], [8], [3, 4]):
        labels = y.index_fill(0, torch.tensor(padded, dtype=torch.int64), -100)
        torch.testing.assert_close(model.backward(x, labels, LOSSES[name]), LOSSES[name](module(x), labels))
    assert bool(probes) == (name == "a mean of one's own")


class _WithLoss(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(5, 5), nn.Linear(5, 5)

    def forward(self, x: Tensor, y: Tensor) -> dict[str, Tensor]:
        logits = self.last(self.first(x))
        return {"loss": functional.cross_entropy(logits, y), "logits": logits}


@pytest.mark.parametrize(
    "loss",
    [
        lambda found, _: (found["logits"] @ found["logits"].T).logsumexp(1).mean(),
        lambda found, _: found["loss"],
    ],
    ids=["samples are compared", "the module's own"],
)
def test_loss_with_unknown_normalisation_warns(loss: Callable[[Any, Tensor], Tensor]) -> None:
    batch = torch.randn(8, 5), torch.arange(8) % 5
    model = split(_WithLoss(), batch)
    with pytest.warns(UserWarning, match="the loss's normalisation cannot be inferred"):
        model.backward(batch, batch[1], loss)


class _Attention(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(6, 6), nn.Linear(6, 6)

    def forward(self, x: Tensor, mask: Tensor, scale: Tensor, padding: Tensor) -> Tensor:
        hidden = self.first(x) * scale
        scores = (hidden @ hidden.transpose(1, 2) + mask).masked_fill(padding[:, None], -1e9)
        found: Tensor = self.last(scores.softmax(-1) @ hidden)
        return found


@pytest.mark.sampled
@pytest.mark.parametrize("samples", [6, 7])
def test_only_arguments_with_a_batch_dimension_are_split(samples: int) -> None:
    """A mask of (6, 6) and a scale of (6,) are whole, also where there are six samples."""
    torch.manual_seed(0)
    module, x = _Attention().double(), torch.randn(samples, 6, 6).double()
    mask, scale = torch.full((6, 6), -1e9).triu(1).double(), torch.rand(6).double()
    batch = x, mask, scale, torch.arange(6) > torch.arange(samples)[:, None] % 3 + 2
    model = split(module, batch, microbatches=3)
    for some in (batch, (x[:5], mask, scale, batch[3][:5])):
        module.zero_grad()
        functional.mse_loss(module(*some), some[0]).backward()
        wanted = gradients(module)
        module.zero_grad()
        model.backward(some, some[0], functional.mse_loss)
        torch.testing.assert_close(gradients(module), wanted, rtol=1e-10, atol=1e-13)
    with pytest.raises(ModelError, match="one tensor of the batch has 5 samples"):
        model.backward((x[:5], *batch[1:]), x[:5], functional.mse_loss)


class _Bank(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(6, 6), nn.Linear(6, 6)

    def forward(self, x: Tensor, bank: Tensor) -> Tensor:
        found: Tensor = self.last(self.first(x)) @ bank.T
        return found


def test_ambiguous_batch_dimension_requires_the_samples_option() -> None:
    torch.manual_seed(0)
    module, x, bank = _Bank().double(), torch.randn(8, 6).double(), torch.randn(8, 6).double()
    with pytest.raises(ModelError, match=r"8 samples, and bank as many.* samples=\['x'\] or"):
        split(module, (x, bank))
    with pytest.raises(ModelError, match="got 'y', expected arguments of the module: x, bank"):
        split(module, (x, bank), samples=["y"])
    y = torch.arange(8)
    for model in (split(module, (x, bank), samples=["x"]), split(module, (x, bank[:5]))):
        module.zero_grad()
        functional.cross_entropy(module(x, bank), y).backward()
        wanted = gradients(module)
        module.zero_grad()
        model.backward((x, bank), y, functional.cross_entropy)
        torch.testing.assert_close(gradients(module), wanted, rtol=1e-10, atol=1e-13)


class _Heads(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.classes, self.value = nn.Linear(6, 8), nn.Linear(8, 3), nn.Linear(8, 1)

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        hidden = self.first(x).tanh()
        return {"classes": self.classes(hidden), "value": self.value(hidden).squeeze(-1)}


def test_outputs_and_targets_may_be_dicts() -> None:
    torch.manual_seed(0)
    module, x = _Heads().double(), torch.randn(8, 6).double()
    y = {"classes": torch.arange(8) % 3, "value": x[:, 0]}

    def loss(found: dict[str, Tensor], y: dict[str, Tensor]) -> Tensor:
        errors = functional.mse_loss(found["value"], y["value"])
        return functional.cross_entropy(found["classes"], y["classes"]) + errors

    loss(module(x), y).backward()
    wanted = gradients(module)
    module.zero_grad()
    split(module, x, microbatches=3).backward(x, y, loss)
    torch.testing.assert_close(gradients(module), wanted, rtol=1e-10, atol=1e-13)
