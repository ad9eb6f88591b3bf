"""Tasks that train for seconds, each with a trait that gradient compression can get wrong."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Final, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import SGD, AdamW, Optimizer

from benchmarks.final_loss.job import Job, Run, Task
from benchmarks.time_to_loss.workloads import CrossEntropy, FromScratch, cosine
from hpc_fl.data import fashion_mnist
from hpc_fl.errors import ConfigError

Columns: TypeAlias = Sequence[Tensor]
HELD_OUT: Final = 10_000
_TEXT: Final = replace(FromScratch.default, tokens=32, tuning=0, held_out=768)
_WIDTH: Final = 32
_MUON_REST_LR: Final = 0.01
"""AdamW's learning rate for the embeddings, norms and biases, which Muon does not train."""
_IDS: Final = 1500
"""The number of users, and of items."""


def _batches(
    train: Columns, size: int, run: Run, rank: int, ranks: int, *, iid: bool = True
) -> Iterator[Columns]:
    """Yield a rank's part of each global batch of ``size`` rows. Without ``iid``, it has a slice of rows."""
    random = torch.Generator().manual_seed(run.seed)
    n = len(train[0])
    for _ in range(run.steps):
        rows = torch.randint(n, (size,), generator=random).tensor_split(ranks)[rank]
        if not iid:
            rows = rows // ranks + n // ranks * rank  # Map the draws into this rank's n / ranks rows.
        yield [column[rows] for column in train]


def _schedule(run: Run) -> Callable[[int], float]:
    return partial(cosine, steps=run.steps)


class _Block(nn.Module):
    """A transformer block with two heads. Its attention is unfused, because ``vmap`` can batch only that."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(_WIDTH)
        self.qkv = nn.Linear(_WIDTH, 3 * _WIDTH)
        self.out = nn.Linear(_WIDTH, _WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(_WIDTH), nn.Linear(_WIDTH, 4 * _WIDTH), nn.ReLU(), nn.Linear(4 * _WIDTH, _WIDTH)
        )

    def forward(self, x: Tensor) -> Tensor:
        # Each is (batch, heads, tokens, width / heads).
        query, key, value = self.qkv(self.norm(x)).unflatten(-1, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        future = torch.full((x.shape[1],) * 2, -1e4).triu(1)  # the causal mask (tokens, tokens)
        weights = (query @ key.mT / query.shape[-1] ** 0.5 + future).softmax(-1)
        x = x + self.out((weights @ value).transpose(1, 2).flatten(2))
        output: Tensor = x + self.mlp(x)
        return output


def _embedding(rows: int, width: int) -> nn.Parameter:
    return nn.Parameter(0.1 * torch.randn(rows, width))


class _Decoder(nn.Module):
    def __init__(self, symbols: int) -> None:
        super().__init__()
        self.tokens = _embedding(symbols, _WIDTH)
        self.positions = _embedding(_TEXT.tokens, _WIDTH)
        self.blocks = nn.Sequential(_Block(), _Block())
        self.head = nn.Sequential(nn.LayerNorm(_WIDTH), nn.Linear(_WIDTH, symbols))

    def forward(self, text: Tensor) -> Tensor:
        logits: Tensor = self.head(self.blocks(functional.embedding(text, self.tokens) + self.positions))
        return logits


@cache
def _text(source: str) -> FromScratch:
    return FromScratch(_TEXT, [source])


def _decoder(run: Run, lr: float, rank: int, ranks: int, *, muon: bool = False) -> Job:
    text = _text(*run.sources)
    model = CrossEntropy(_Decoder(text.symbols))
    optimizers: list[Optimizer]
    if muon:
        # Muon takes the blocks' matrices, and AdamW whatever is left in ``rest``.
        rest = dict(model.named_parameters())
        hidden = [
            rest.pop(name) for name, param in list(rest.items()) if "blocks" in name and param.ndim == 2
        ]
        optimizers = [torch.optim.Muon(hidden, lr), AdamW(rest.values(), _MUON_REST_LR, fused=True)]
    else:
        optimizers = [AdamW(model.parameters(), lr, fused=True)]
    rows = text.training_rows
    # The target of each character is the next one.
    batches = _batches((rows[:, :-1], rows[:, 1:]), 16, run, rank, ranks)
    return Job(model, optimizers, _schedule(run), batches, text.evaluation("held_out"), max_norm=1.0)


def _locate_for_muon(options: Mapping[str, str]) -> list[str]:
    if not hasattr(torch.optim, "Muon"):
        raise ConfigError(f"task: torch {torch.__version__} has no Muon. Upgrade torch, or leave muon out.")
    return FromScratch.locate(_TEXT, options)


@cache
def _images(folder: str) -> tuple[Columns, Columns]:
    """Return Fashion-MNIST's training and test rows, roughly standardised and at half the resolution."""
    data = fashion_mnist(folder)
    train, test = (
        (functional.avg_pool2d(torch.from_numpy(x), 2) * (255 / 90) - 0.8, torch.from_numpy(y))
        for x, y in (split.rows(np.arange(len(split))) for split in (data.train, data.test))
    )
    return train, test


@cache
def _images_by_label(folder: str) -> Columns:
    (x, y), _ = _images(folder)
    order = y.argsort(stable=True)
    return x[order], y[order]


def _locate_images(options: Mapping[str, str]) -> list[str]:
    folder = str(Path(options["fashion"]).resolve())
    _images(folder)  # Fail now if the files are missing.
    return [folder]


def _convolutional(run: Run, lr: float, rank: int, ranks: int, *, iid: bool) -> Job:
    def stage(inputs: int, outputs: int) -> list[nn.Module]:
        norm = nn.BatchNorm2d(outputs, track_running_stats=False)
        return [nn.Conv2d(inputs, outputs, kernel_size=3, stride=2, padding=1, bias=False), norm, nn.ReLU()]

    head = nn.Flatten(), nn.Linear(512, 32), nn.ReLU(), nn.Linear(32, 10)
    model = CrossEntropy(nn.Sequential(*stage(1, 16), *stage(16, 32), *head))
    optimizer = SGD(model.parameters(), lr, momentum=0.9, weight_decay=5e-4, nesterov=iid)
    train, test = _images(*run.sources)
    batches = _batches(train if iid else _images_by_label(*run.sources), 64, run, rank, ranks, iid=iid)
    return Job(model, [optimizer], _schedule(run), batches, [test])


class _Factors(nn.Module):
    """Predicts a rating as the dot product of a user's and an item's embedding."""

    def __init__(self) -> None:
        super().__init__()
        self.users = _embedding(_IDS, 16)
        self.items = _embedding(_IDS, 16)

    def forward(self, user: Tensor, item: Tensor, rating: Tensor) -> Tensor:
        products = functional.embedding(user, self.users) * functional.embedding(item, self.items)
        return functional.mse_loss(products.sum(-1), rating)


@cache
def _ratings() -> Columns:
    """Return noisy ratings of rank 4. The ids follow Zipf's law, so most rows get no gradient in a step."""
    random = torch.Generator().manual_seed(0)
    n = 210_000
    zipf = 1 / torch.arange(5.0, 5 + _IDS)
    user, item = (
        torch.randperm(_IDS, generator=random)[zipf.multinomial(n, replacement=True, generator=random)]
        for _ in range(2)
    )
    users, items = torch.randn(2, _IDS, 4, generator=random)
    return user, item, (users[user] * items[item]).sum(-1) / 2 + 0.3 * torch.randn(n, generator=random)


class _Regressor(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(16, 128), nn.SiLU(), nn.Linear(128, 64), nn.SiLU(), nn.Linear(64, 4)
        )

    def forward(self, x: Tensor, y: Tensor) -> Tensor:
        return functional.mse_loss(self.layers(x), y)


@cache
def _function_values() -> Columns:
    """Return a random network's inputs and outputs. Without noise, the loss falls by orders of magnitude."""
    normal = partial(torch.randn, generator=torch.Generator().manual_seed(0))
    x = normal(110_000, 16)
    return x, (x @ normal(16, 8) / 6).tanh() @ normal(8, 4) / 1.5


def synthetic(kind: Callable[[], nn.Module], data: Callable[[], Columns], size: int) -> Callable[..., Job]:
    """Return the ``build`` of a task that trains with AdamW, on global batches of ``size`` rows."""

    def build(run: Run, lr: float, rank: int, ranks: int) -> Job:
        model = kind()
        batches = _batches([column[HELD_OUT:] for column in data()], size, run, rank, ranks)
        optimizer = AdamW(model.parameters(), lr, fused=True)
        return Job(model, [optimizer], _schedule(run), batches, [[column[:HELD_OUT] for column in data()]])

    return build


small_task: Final = partial(Task, 4, has_global_batch=True)
SMALL_TASKS: Final = {
    "small_decoder": small_task(400, 0.008, partial(FromScratch.locate, _TEXT), _decoder),
    "muon": small_task(400, 0.04, _locate_for_muon, partial(_decoder, muon=True)),
    "nesterov": small_task(300, 0.05, _locate_images, partial(_convolutional, iid=True)),
    "non_iid": small_task(300, 0.00625, _locate_images, partial(_convolutional, iid=False)),
    "rare_rows": small_task(400, 0.03, lambda _: [], synthetic(_Factors, _ratings, 256), unit="MSE"),
    "regression": small_task(
        500, 0.08, lambda _: [], synthetic(_Regressor, _function_values, 128), unit="MSE", tolerance=1.2
    ),
}
