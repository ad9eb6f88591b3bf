"""Unusual modules are split without changes and get the gradients of plain torch."""

from collections.abc import Callable
from copy import deepcopy

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parametrizations

from hpc_fl.core.forward import Keywords
from hpc_fl.errors import ModelError
from hpc_fl.parallel import split
from hpc_fl.parallel.traced import capture


class Tagger(nn.Module):
    """A recurrent layer, and an embedding that leaves padding out."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(9, 6, padding_idx=0)
        self.layer = nn.LSTM(6, 4, batch_first=True, bidirectional=True)
        self.tags = nn.Linear(8, 3)

    def forward(self, x: Tensor) -> Tensor:
        found: Tensor = self.tags(self.layer(self.words(x.abs().mul(3).long()))[0])
        return found


class Experts(nn.Module):
    """A gate chooses between layers, which take the same input."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(6, 8)
        self.gate = nn.Linear(8, 3)
        self.last = nn.Linear(8, 4)
        self.experts = nn.ModuleList(nn.Linear(8, 8) for _ in range(3))

    def forward(self, x: Tensor) -> Tensor:
        hidden = torch.relu(self.first(x))
        shares = self.gate(hidden).softmax(-1).unbind(-1)
        mixed = [share.unsqueeze(-1) * one(hidden) for share, one in zip(shares, self.experts, strict=True)]
        found: Tensor = self.last(torch.stack(mixed).sum(0))
        return found


class Looped(nn.Module):
    """One layer used four times, so that several stages share it."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(6, 8)
        self.again = nn.Linear(8, 8)
        self.last = nn.Linear(8, 4)

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.first(x)
        for _ in range(4):
            hidden = hidden + torch.tanh(self.again(hidden))
        found: Tensor = self.last(hidden)
        return found


class Moving(nn.Module):
    """A running mean of its own, and a branch that does not learn."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(6, 8)
        self.second = nn.Linear(8, 8)
        self.last = nn.Linear(8, 4)
        self.register_buffer("mean", torch.zeros(8))

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.first(x)
        mean = self.get_buffer("mean")
        with torch.no_grad():
            mean.mul_(0.9).add_(hidden.mean(0), alpha=0.1)
        found: Tensor = self.last(hidden.detach() * self.second(hidden - mean))
        return found


MODULES: dict[str, Callable[[], nn.Module]] = {
    "recurrent": Tagger,
    "experts": Experts,
    "looped": Looped,
    "moving": Moving,
    "weight norm": lambda: nn.Sequential(
        parametrizations.weight_norm(nn.Linear(6, 8)),
        nn.ReLU(),
        parametrizations.weight_norm(nn.Linear(8, 8)),
        nn.Hardtanh(inplace=True),
        nn.Linear(8, 4),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MODULES)
@pytest.mark.parametrize(("schedule", "shards"), [("zero_bubble", 1), ("1f1b", 2)])
def test_unmodified_module_gets_the_gradients_of_plain_torch(name: str, schedule: str, shards: int) -> None:
    torch.manual_seed(0)
    module = MODULES[name]().double()
    x = torch.randn(12, 6, dtype=torch.float64)
    whole = deepcopy(module)
    model = split(module, x, stages=2, shards=shards, microbatches=3, schedule=schedule)
    for batch in x.tensor_split(3):
        whole(batch).square().mean().div(3).backward()
    model.backward(x, x, lambda outputs, _: outputs.square().mean())
    for found, wanted in zip(module.parameters(), whole.parameters(), strict=True):
        torch.testing.assert_close(found.grad, wanted.grad, rtol=1e-10, atol=1e-12)
    torch.testing.assert_close(dict(module.named_buffers()), dict(whole.named_buffers()))


def test_a_buffer_that_torch_fx_would_differentiate_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """torch.fx traces code that torch.export cannot, but it does not see ``no_grad()``."""
    monkeypatch.setattr(capture, "_trace_with_export", lambda *_: 1 / 0)
    with pytest.raises(ModelError, match=r"the gradients of first\.(weight|bias) would differ"):
        split(Moving(), torch.randn(12, 6))


def test_a_wrapper_that_passes_on_any_keywords_is_split() -> None:
    class Wrapper(Looped):
        def forward(self, *arguments: Tensor, **keywords: Tensor) -> Tensor:
            return super().forward(*arguments, **keywords)

    module = Wrapper()
    x = torch.randn(6, 6)
    loss = split(module, (Keywords(x=x),)).backward((Keywords(x=x),), x, lambda outputs, _: outputs.sum())
    torch.testing.assert_close(loss, module(x).sum())
