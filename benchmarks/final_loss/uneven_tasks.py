"""Tasks in which neighbouring parameters have gradients of very different sizes, which Adam evens out."""

from functools import cache, partial
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.final_loss.small_tasks import HELD_OUT, Columns, small_task, synthetic

_ROWS: Final = 40_000
_SERIES: Final = 256
_COLUMNS: Final = 32
_CELLS: Final = (6, 12, 24, 48)
"""The cells per side of each level of the hash grid."""
_TABLE_ROWS: Final = 512
_HASH_PRIME: Final = 2654435761


class _Series(nn.Module):
    """Four parameters for each series. The squared error of a series counts in the units of its ``size``."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(0.01 * torch.randn(_SERIES, 4))

    def forward(self, basis: Tensor, values: Tensor, size: Tensor) -> Tensor:
        return functional.mse_loss(size * (basis @ self.weight.T).exp(), size * values)


@cache
def _series() -> Columns:
    """Return noisy series whose sizes range from 1 to 1,000. The held-out rows count all series alike."""
    random = torch.Generator().manual_seed(0)
    normal = partial(torch.randn, generator=random)
    uniform = partial(torch.rand, generator=random)
    time = 2 * uniform(_ROWS) - 1
    basis = torch.stack([torch.ones(_ROWS), time, (6 * time).sin(), (6 * time).cos()], 1)
    size = (10 ** (3 * uniform(_SERIES))).repeat(_ROWS, 1)
    size[:HELD_OUT] = 1
    return basis, (0.3 * basis @ normal(4, _SERIES)).exp() + 0.1 * normal(_ROWS, _SERIES), size


class _UnscaledInputs(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        first = nn.Linear(_COLUMNS, 48)
        self.layers = nn.Sequential(first, nn.ReLU(), nn.Linear(48, 32), nn.ReLU(), nn.Linear(32, 1))
        first.weight.data /= 30  # about the root mean square of the columns

    def forward(self, x: Tensor, y: Tensor) -> Tensor:
        return functional.mse_loss(self.layers(x), y)


@cache
def _columns() -> Columns:
    """Return columns whose standard deviations range from 1 to 100, and which all matter equally."""
    random = torch.Generator().manual_seed(0)
    normal = partial(torch.randn, generator=random)
    x = normal(_ROWS, _COLUMNS)
    spreads = 10 ** (2 * torch.rand(_COLUMNS, generator=random))
    return x * spreads, (x @ normal(_COLUMNS, 8) / 8).tanh() @ normal(8, 1) + 0.1 * normal(_ROWS, 1)


class _HashGrid(nn.Module):
    """A multiresolution hash encoding of a point, as in Instant NGP (Mueller et al., 2022), and an MLP."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Parameter(1e-4 * torch.randn(len(_CELLS) * _TABLE_ROWS, 2))
        self.head = nn.Sequential(nn.Linear(2 * len(_CELLS), 32), nn.ReLU(), nn.Linear(32, 1))

    def forward(self, rows: Tensor, weights: Tensor, value: Tensor) -> Tensor:
        # Interpolate between the four corners of each level's cell: (points, levels, 2).
        features = (functional.embedding(rows, self.table) * weights[..., None]).sum(-2)
        return functional.mse_loss(self.head(features.flatten(-2)), value)


@cache
def _image() -> Columns:
    """Return the table rows of each point's corners (points, levels, 4), their weights and a wavy image."""
    random = torch.Generator().manual_seed(0)
    points = torch.rand(_ROWS, 2, generator=random)

    # Each point in units of each level's cells (points, levels, 1, 2), and the four corners of its cell.
    places = points[:, None, None] * torch.tensor(_CELLS)[:, None, None]
    corners = places.long() + torch.tensor([[0, 0], [0, 1], [1, 0], [1, 1]])

    # Hash each corner to a row. Every level has its own section of the table.
    rows = (corners[..., 0] ^ corners[..., 1] * _HASH_PRIME) % _TABLE_ROWS
    rows += _TABLE_ROWS * torch.arange(len(_CELLS))[:, None]

    # The image is a mean of 12 plane waves. The weights are those of bilinear interpolation.
    value = (9 * points @ torch.randn(2, 12, generator=random)).sin().mean(1, keepdim=True)
    return rows, (1 - (places - corners).abs()).prod(-1), value


_task: Final = partial(small_task, locate=lambda _: [], unit="MSE")
UNEVEN_TASKS: Final = {
    "series": _task(300, 0.025, build=synthetic(_Series, _series, 32), tolerance=1.03),
    "columns": _task(400, 0.006, build=synthetic(_UnscaledInputs, _columns, 64), tolerance=1.1),
    "hash_grid": _task(300, 0.08, build=synthetic(_HashGrid, _image, 128), tolerance=1.3),
}
