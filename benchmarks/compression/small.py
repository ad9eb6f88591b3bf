"""The small models of ``benchmarks.compression`` and their data. Their parameters differ in scale."""

from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from hpc_fl.data import Dataset, digits, from_arrays
from hpc_fl.data.builtin.embedded import raw_breast_cancer

_SAMPLES: Final = 6000
_USERS: Final = 300
_ITEMS: Final = 1000
_WORDS: Final = 200
_EMBEDDING: Final = 16
_ADAPTED: Final = 100
"""The width of the frozen layer that LoRA adapts."""


def _split(name: str, x: NDArray[Any], y: NDArray[Any]) -> Dataset:
    """Return a data set whose first fifth is held out, with real numbers as float32."""
    x, y = (array.astype(np.float32) if array.dtype.kind == "f" else array for array in (x, y))
    held_out = len(x) // 5
    return from_arrays(name, x[held_out:], y[held_out:], x[:held_out], y[:held_out])


def ratings(_: Path) -> Dataset:
    """Return noisy ratings of rank 3, for items whose popularity follows Zipf's law."""
    rng = np.random.default_rng(0)
    count = 30_000
    tastes = rng.normal(size=(_USERS, 3))
    traits = rng.normal(size=(_ITEMS, 3))
    popularity = 1 / np.arange(1, _ITEMS + 1)
    users = rng.integers(_USERS, size=count)
    items = rng.permutation(_ITEMS)[rng.choice(_ITEMS, count, p=popularity / popularity.sum())]
    y = (tastes[users] * traits[items]).sum(1, keepdims=True) + 0.3 * rng.normal(size=(count, 1))
    return _split("ratings", np.stack([users, items], 1), y)


class Factors(nn.Module):
    """Matrix factorisation, most of whose rows a batch does not touch."""

    def __init__(self) -> None:
        super().__init__()
        self.users = nn.Embedding(_USERS, _EMBEDDING)
        self.items = nn.Embedding(_ITEMS, _EMBEDDING)
        for table in self.parameters():
            nn.init.normal_(table, std=0.1)

    def forward(self, pairs: Tensor) -> Tensor:
        """Return the ratings (batch, 1) of pairs (batch, 2) of a user and an item."""
        products: Tensor = self.users(pairs[:, 0]) * self.items(pairs[:, 1])
        return products.sum(1, keepdim=True)


def padded_sentences(_: Path) -> Dataset:
    """Return sentences of 3 to 11 words, padded with 0 to 100, and labelled by the words' sentiment."""
    rng = np.random.default_rng(0)
    sentiment = rng.normal(size=_WORDS)
    sentiment[0] = 0
    x = rng.integers(1, _WORDS, (_SAMPLES, 100))
    lengths = rng.integers(3, 12, (_SAMPLES, 1))
    x[np.arange(100) >= lengths] = 0
    return _split("padded sentences", x, (sentiment[x].sum(1) > 0).astype(np.int64))


class BagOfWords(nn.Module):
    """Sums embeddings, including the padding row, which no ``nn.Embedding`` declares."""

    def __init__(self) -> None:
        super().__init__()
        table = 0.1 * torch.randn(_WORDS, _EMBEDDING)
        table[0] = 0
        self.table = nn.Parameter(table)
        self.head = nn.Linear(_EMBEDDING, 2)

    def forward(self, ids: Tensor) -> Tensor:
        """Return the logits of word ids (batch, words)."""
        logits: Tensor = self.head(nn.functional.embedding(ids, self.table, padding_idx=0).sum(1))
        return logits


def measurements(_: Path) -> Dataset:
    """Return a quantity that is linear in the first feature, apart from a smooth term in the others."""
    rng = np.random.default_rng(0)
    x = rng.uniform(-1, 1, (_SAMPLES, 4))
    y = 2 * x[:, :1] + np.sin(3 * x[:, 1:2]) * x[:, 2:3] + 0.05 * rng.normal(size=(_SAMPLES, 1))
    return _split("measurements", x, y)


class CorrectedLaw(nn.Module):
    """A linear physical law with a tiny coefficient ``k``, and a network that corrects the law."""

    def __init__(self) -> None:
        super().__init__()
        self.k = nn.Parameter(torch.tensor([0.001]))
        self.net = nn.Sequential(nn.Linear(3, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1))

    def forward(self, x: Tensor) -> Tensor:
        """Return the quantity (batch, 1)."""
        correction: Tensor = self.net(x[:, 1:])
        return 1000 * self.k * x[:, :1] + correction


def waves(_: Path) -> Dataset:
    """Return samples of a standing wave in the plane."""
    rng = np.random.default_rng(0)
    x = rng.uniform(-1, 1, (_SAMPLES, 2))
    y = np.sin(8 * x[:, :1]) * np.cos(6 * x[:, 1:]) + 0.03 * rng.normal(size=(_SAMPLES, 1))
    return _split("waves", x, y)


class Siren(nn.Module):
    """A sine network, whose weights are small and sensitive."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(2, 64)
        self.hidden = nn.Linear(64, 64)
        self.last = nn.Linear(64, 1)
        for layer in (self.hidden, self.last):
            nn.init.uniform_(layer.weight, -0.01, 0.01)

    def forward(self, points: Tensor) -> Tensor:
        """Return the height (batch, 1) at points (batch, 2)."""
        height: Tensor = self.last(torch.sin(30 * self.hidden(torch.sin(10 * self.first(points)))))
        return height


def smooth_function(_: Path) -> Dataset:
    """Return a smooth function from 6 to 4 dimensions, with little noise."""
    rng = np.random.default_rng(0)
    x = rng.uniform(-1, 1, (8000, 6))
    y = np.sin(x @ rng.normal(size=(6, 4))) + 0.02 * rng.normal(size=(len(x), 4))
    return _split("smooth function", x, y)


def surrogate() -> nn.Module:
    """Build an MLP for :func:`smooth_function`."""
    return nn.Sequential(nn.Linear(6, 96), nn.GELU(), nn.Linear(96, 96), nn.GELU(), nn.Linear(96, 4))


def small_digits(_: Path) -> Dataset:
    """Return scikit-learn's digits."""
    return digits()


def normed_cnn() -> nn.Module:
    """Build a CNN with BatchNorm for :func:`small_digits`."""
    layers: list[nn.Module] = []
    for inputs, outputs in ((1, 16), (16, 32)):
        layers += [nn.Conv2d(inputs, outputs, 3, bias=False), nn.BatchNorm2d(outputs), nn.ReLU()]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, 10))


def _frozen_weights() -> NDArray[np.float64]:
    return np.random.default_rng(1).normal(size=(_ADAPTED, _ADAPTED)) / 10


def shifted_layer(_: Path) -> Dataset:
    """Return the outputs of a layer that differs from the frozen one of :class:`Adapters` by rank 3."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(_SAMPLES, _ADAPTED))
    change = rng.normal(size=(_ADAPTED, 3)) @ rng.normal(size=(3, _ADAPTED)) / 40
    return _split("shifted layer", x, x @ (_frozen_weights() + change) + 0.1 * rng.normal(size=x.shape))


class Adapters(nn.Module):
    """LoRA of rank 4 on a frozen layer. The second factor starts at zero."""

    def __init__(self) -> None:
        super().__init__()
        self.frozen = nn.Parameter(torch.from_numpy(_frozen_weights()).float(), requires_grad=False)
        self.down = nn.Linear(_ADAPTED, 4, bias=False)
        self.up = nn.Linear(4, _ADAPTED, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Tensor:
        """Return the adapted layer's outputs."""
        change: Tensor = self.up(self.down(x))
        return x @ self.frozen + 4 * change


def raw_columns(_: Path) -> Dataset:
    """Return 8 classes, which depend on 60 one-hot columns and on 4 columns with a spread of 30."""
    rng = np.random.default_rng(0)
    count = 8000
    categories = rng.integers(60, size=count)
    x = np.concatenate([np.eye(60)[categories], 30 * rng.normal(size=(count, 4))], 1)
    # The wide columns get small weights. With Gumbel noise, the argmax samples a class from the softmax.
    weights = rng.normal(size=(64, 8)) * np.repeat([2.0, 0.03], [60, 4])[:, None]
    return _split("raw columns", x, (x @ weights + rng.gumbel(size=(count, 8))).argmax(1))


def separable_classes(_: Path) -> Dataset:
    """Return five distant clusters, on which the loss tends to 0."""
    rng = np.random.default_rng(0)
    y = rng.integers(5, size=3000)
    centres = 2 * rng.normal(size=(5, 30))
    return _split("separable classes", centres[y] + rng.normal(size=(len(y), 30)), y)


def unscaled_table(_: Path) -> Dataset:
    """Return the Wisconsin breast cancer data (Street et al. 1993), without standardising the columns."""
    x, y = raw_breast_cancer()
    order = np.random.default_rng(0).permutation(len(y))
    return _split("unscaled table", x[order], y[order])
