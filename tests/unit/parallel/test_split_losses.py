"""With users' own losses and arguments, a split model matches plain torch on the whole batch."""

import warnings
from collections.abc import Callable
from typing import Any

import pytest
import torch
from laws.split_models import gradients
from torch import Tensor, nn
from torch.nn import functional

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.errors import ModelError
from hpc_fl.parallel import split
from hpc_fl.parallel.traced import loss_check, loss_weights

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
    module = nn.Sequential(nn.Embedding(CLASSES, 6), nn.Linear(6, CLASSES)).double()
    probes = []
    probe = loss_weights._LossProbe
    monkeypatch.setattr(loss_weights, "_LossProbe", lambda *given: probes.append(1) or probe(*given))
    x, y = torch.randint(0, CLASSES, (2, 9, TOKENS))
    model = split(module, x, microbatches=4)
    for padded in ([], [0, 1, 2], [8], [3, 4]):
        labels = y.index_fill(0, torch.tensor(padded, dtype=torch.int64), -100)
        torch.testing.assert_close(model.backward(x, labels, LOSSES[name]), LOSSES[name](module(x), labels))
    assert bool(probes) == (name == "a mean of one's own")


ce = functional.cross_entropy
bce = functional.binary_cross_entropy_with_logits
mse = functional.mse_loss
FIXED = WEIGHTS.float()
# The outputs are (b, TOKENS, CLASSES), and the targets are padded labels y, real numbers t and a mask w.
PROVEN = {
    "shifted": lambda o, y, _t, _w: ce(
        o[..., :-1, :].contiguous().view(-1, o.size(-1)), y[:, 1:].reshape(-1)
    ),
    "shifted by padding": lambda o, y, _t, _w: ce(
        o.float().view(len(o) * TOKENS, -1),
        functional.pad(y, (0, 1), value=-100)[:, 1:].flatten().to(o.device),
    ),
    "time first": lambda o, y, _t, _w: ce(o.transpose(0, 1).flatten(0, 1), y.permute(1, 0).flatten()),
    "scaled": lambda o, y, _t, _w: ce(o.movedim(2, 1) / 2, y.masked_fill(y == 1, -100), FIXED.to(o)).div_(4),
    "three denominators": lambda o, y, t, w: sum(
        [ce(o[:, 2], y[:, 2]), 0.5 * mse(o, t), (o * w).abs().sum()]
    ),
    "focal": lambda o, _y, t, _w: ((1 - (-(e := bce(o, t, reduction="none"))).exp()) ** 2 * e).sum(2).mean(),
    "batchmean": lambda o, _y, t, _w: functional.kl_div(o.log_softmax(2), t, reduction="batchmean"),
}
WEIGHTED_MEANS = {
    "normalised sum": lambda o, _y, t, w: bce(o, t, w / w.sum(), reduction="sum"),
    "normalised mean": lambda o, _y, t, w: bce(o, t, w / w.mean()),
    "a Python denominator": lambda o, _y, t, w: bce(o, t, w / w.sum().item(), reduction="sum"),
    "a guarded denominator": lambda o, _y, t, w: ((o - t).square() * w).sum() / (w.sum() + 1e-8),
    "divided by the length": lambda o, _y, t, _w: functional.l1_loss(o / len(o), t / len(o), reduction="sum"),
    "times the length": lambda o, _y, t, _w: mse(o, t) * len(o),
    "weights of the length": lambda o, y, _t, _w: ce(o[:, 0], y[:, 0], FIXED / len(y), reduction="sum"),
    "with a constant": lambda o, y, _t, _w: ce(o[:, 2], y[:, 2]) + 1,
    "selected": lambda o, y, _t, _w: ce(o[y > 0], y[y > 0]),
    "targets changed in place": lambda o, _y, t, _w: mse(o, t.sub_(1)),
}


class Normalised(torch.autograd.Function):
    forward = staticmethod(lambda _, x: x.clone())
    backward = staticmethod(lambda _, gradient: gradient / gradient.norm())


NO_MEANS = {
    "a normalised gradient": lambda o, _y, t, _w: mse(Normalised.apply(o), t),
    "InfoNCE": lambda o, _y, t, _w: ce(o[:, 0] @ t[:, 0].T, torch.arange(len(o))),
    "RMSE": lambda o, _y, t, _w: mse(o, t).sqrt(),
    "a product": lambda o, _y, t, w: mse(o, t) * mse(o, w),
    "counted classes": lambda o, y, _t, _w: ce(
        o[:, 0], y[:, 0], 1 / (1 + y[:, 0].bincount(minlength=CLASSES))
    ),
    "softmax over samples": lambda o, _y, t, _w: mse(o.softmax(0), t),
    "samples as classes": lambda o, _y, t, _w: ce(o.transpose(0, 1), t.transpose(0, 1)),
    "shifted samples": lambda o, _y, t, _w: mse(o[1:], t[:-1]),
    "shifted after flattening": lambda o, y, _t, _w: ce(o.flatten(0, 1)[:-1], y.flatten()[1:]),
    "two orders": lambda o, y, _t, _w: ce(o.transpose(0, 1).flatten(0, 1), y.flatten()),
    "all pairs": lambda o, _y, t, _w: (o[:, None] - t).abs().mean(),
    "confident only": lambda o, y, _t, _w: ce(o.transpose(1, 2), y.where(o.amax(2) > 1, -100)),
    "confident by comparison": lambda o, y, _t, _w: ce(o.transpose(1, 2), y.where(o[..., 0] > 0, -100)),
    "a sum with a constant": lambda o, _y, t, _w: mse(o, t, reduction="sum") + 1,
}


def _judged(loss, outputs, targets, sizes=(3, 3, 3, 2)):
    """Return whether micro-batches give the batch's loss and gradient, and whether the check says so."""
    whole = outputs.clone().requires_grad_()
    right = loss(whole, *map(torch.clone, targets))
    right.backward()
    weighted = loss_weights.BatchLoss(lambda o, y: loss(o, *y), targets, sizes, [0], [0] * len(targets))
    total = 0
    found = []
    for number, part in enumerate(outputs.split(sizes)):
        (value := weighted(part.requires_grad_(), number)).backward()
        total += value.detach()
        found.append(torch.zeros_like(part) if part.grad is None else part.grad)
    error = (torch.cat(found) - whole.grad).norm() / whole.grad.norm() + (total / right - 1).abs()
    return bool(error < 2e-5), weighted.check()


def _batch(seed=0):
    torch.manual_seed(seed)
    outputs = torch.randn(11, TOKENS, CLASSES)
    t = torch.rand(11, TOKENS, CLASSES)
    y = torch.randint(CLASSES, (11, TOKENS))
    w = (torch.rand_like(t) < torch.rand(11, 1, 1)).float()
    y[:4, 1:], y[7, 3:], w[:3] = -100, -100, 0
    return outputs, (y, t, w)


@pytest.mark.parametrize("name", PROVEN)
def test_a_loss_that_treats_each_sample_by_itself_is_exact_without_a_probe(name, monkeypatch):
    monkeypatch.setattr(loss_weights, "_LossProbe", lambda *_: pytest.fail("the loss was probed"))
    for sizes in ((3, 3, 3, 2), (2, *[1] * 9)):
        assert _judged(PROVEN[name], *_batch(), sizes) == (True, True)


@pytest.mark.parametrize("joint_bytes", [1, 10**6], ids=["in pairs", "whole"])
@pytest.mark.parametrize("name", [*WEIGHTED_MEANS, *NO_MEANS])
def test_a_weighted_mean_is_exact_and_any_other_loss_fails_the_check(name, joint_bytes, monkeypatch):
    monkeypatch.setattr(loss_check, "_JOINT_BYTES", joint_bytes)
    assert _judged((WEIGHTED_MEANS | NO_MEANS)[name], *_batch()) == (name in WEIGHTED_MEANS,) * 2


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("margin", [0, 8, 14])
def test_the_rounding_errors_of_a_well_fitted_model_pass_the_check(dtype, margin):
    outputs, targets = _batch()
    fitted = outputs + margin * functional.one_hot(targets[0].clamp(min=0), CLASSES)
    assert _judged(WEIGHTED_MEANS["selected"], fitted.to(dtype), targets)[1]


@pytest.mark.slow
def test_the_extra_calls_do_not_compile_a_loss_again():
    graphs = []
    loss = torch.compile(
        WEIGHTED_MEANS["a guarded denominator"],
        backend=lambda graph, _: graphs.append(graph) or graph,
        dynamic=False,
    )
    assert _judged(loss, *_batch()) == (True, True)
    assert len(graphs) == 3  # the whole batch, and micro-batches of two sizes


def test_every_rank_warns_in_the_first_step_whose_batch_shows_the_fault():
    x = torch.linspace(-1, 1, 32).view(8, 4)

    def steps(party):
        model = split(nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2)), x, cuts=["1"], party=party)

        def loss(outputs, y):
            return ce(outputs, y, 1 / (1 + y.bincount(minlength=2)))

        model.backward(x, torch.zeros(8, dtype=torch.int64), loss)
        with pytest.raises(UserWarning, match="Set microbatches"):
            model.backward(x, torch.tensor([0, 0, 0, 0, 0, 1, 1, 1]), loss)

    with warnings.catch_warnings(action="error", category=UserWarning):
        run_ranks(2, steps)


class _WithLoss(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(5, 5)
        self.last = nn.Linear(5, 5)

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
        self.first = nn.Linear(6, 6)
        self.last = nn.Linear(6, 6)

    def forward(self, x: Tensor, mask: Tensor, scale: Tensor, padding: Tensor) -> Tensor:
        hidden = self.first(x) * scale
        scores = (hidden @ hidden.transpose(1, 2) + mask).masked_fill(padding[:, None], -1e9)
        found: Tensor = self.last(scores.softmax(-1) @ hidden)
        return found


@pytest.mark.parametrize("samples", [6, 7])
def test_only_arguments_with_a_batch_dimension_are_split(samples: int) -> None:
    """A mask of (6, 6) and a scale of (6,) are whole, also where there are six samples."""
    torch.manual_seed(0)
    module = _Attention().double()
    x = torch.randn(samples, 6, 6).double()
    mask = torch.full((6, 6), -1e9).triu(1).double()
    scale = torch.rand(6).double()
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
        self.first = nn.Linear(6, 6)
        self.last = nn.Linear(6, 6)

    def forward(self, x: Tensor, bank: Tensor) -> Tensor:
        found: Tensor = self.last(self.first(x)) @ bank.T
        return found


def test_ambiguous_batch_dimension_requires_the_samples_option() -> None:
    torch.manual_seed(0)
    module = _Bank().double()
    x = torch.randn(8, 6).double()
    bank = torch.randn(8, 6).double()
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
        self.first = nn.Linear(6, 8)
        self.classes = nn.Linear(8, 3)
        self.value = nn.Linear(8, 1)

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        hidden = self.first(x).tanh()
        return {"classes": self.classes(hidden), "value": self.value(hidden).squeeze(-1)}


def test_outputs_and_targets_may_be_dicts() -> None:
    torch.manual_seed(0)
    module = _Heads().double()
    x = torch.randn(8, 6).double()
    y = {"classes": torch.arange(8) % 3, "value": x[:, 0]}

    def loss(found: dict[str, Tensor], y: dict[str, Tensor]) -> Tensor:
        errors = functional.mse_loss(found["value"], y["value"])
        return functional.cross_entropy(found["classes"], y["classes"]) + errors

    loss(module(x), y).backward()
    wanted = gradients(module)
    module.zero_grad()
    split(module, x, microbatches=3).backward(x, y, loss)
    torch.testing.assert_close(gradients(module), wanted, rtol=1e-10, atol=1e-13)
