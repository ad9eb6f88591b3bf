"""The models, data and hyperparameters of ``hpc-fl bench final_loss``."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import SGD, Adam, AdamW, Optimizer

from hpc_fl.bench.time_to_loss import protocol
from hpc_fl.bench.time_to_loss.glosses import Splits, read_glosses
from hpc_fl.bench.time_to_loss.model import Pretrained, model_folder
from hpc_fl.data import digits
from hpc_fl.errors import DataError
from hpc_fl.models.cnn import cnn
from hpc_fl.models.transformer import transformer

_CONTEXT: Final = 64
_HELD_OUT_WINDOWS: Final = 640
_EVALUATION_ROWS: Final = 32


@dataclass(frozen=True)
class Run:
    """One training run.

    Attributes:
        task: A key of :data:`TASKS`.
        sources: The paths that the task's ``locate`` has returned.
        steps: The number of steps.
        lr_factor: Multiplies the task's learning rate.
        seed: The seed of the weights and the batches.
        saving: The factor by which compression shrinks the bytes, or None for plain DDP.
    """

    task: str
    sources: Sequence[str]
    steps: int
    lr_factor: float
    seed: int
    saving: int | None


class Job(NamedTuple):
    """One rank's part of a run. The model maps a batch to its mean loss."""

    model: nn.Module
    optimizer: Optimizer
    schedule: Callable[[int], float]
    batches: Iterable[Sequence[Tensor]]
    held_out: Sequence[Sequence[Tensor]]
    max_norm: float | None = None


class _CrossEntropy(nn.Module):
    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, inputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self.network(inputs).flatten(0, -2), targets.flatten())


def _cosine(steps: int) -> Callable[[int], float]:
    """Return a schedule that warms up for a twelfth of the steps, and decays to a tenth of the peak."""
    return lambda done: min(12 * (done + 1) / steps, 0.55 + 0.45 * math.cos(math.pi * (done + 1) / steps))


def _read_text(path: Path) -> bytes:
    """Return a text file, or the definitions in WordNet's folder as shuffled lines."""
    if path.is_dir():
        rows = Splits.of(read_glosses(path), 0, 0, 0).train
        text = "\n".join(row.text for row in rows).encode()
    else:
        try:
            text = path.read_bytes()
        except OSError as error:
            raise DataError(
                f"text: cannot read {path} ({error.strerror}). Install WordNet with `apt-get install "
                "wordnet-base`, or set text= to a text file."
            ) from None
    if len(text) < (least := 20 * (_CONTEXT + 1)):
        raise DataError(f"text: {path} has {len(text)} bytes of text. Choose one of at least {least}.")
    return text


def _locate_text(options: Mapping[str, str]) -> list[str]:
    path = Path(options["text"] or options["data"]).resolve()
    _read_text(path)
    return [str(path)]


def _decoder(run: Run, rank: int, _: int) -> Job:
    symbols, text = np.unique(np.frombuffer(_read_text(Path(run.sources[0])), np.uint8), return_inverse=True)
    windows, border = torch.from_numpy(text).unfold(0, _CONTEXT + 1, 1), int(0.9 * len(text))
    starts = np.random.default_rng((run.seed, rank)).integers(border - _CONTEXT, size=(run.steps, 4))
    held_out = windows[border :: _CONTEXT + 1][:_HELD_OUT_WINDOWS]
    model = _CrossEntropy(transformer((_CONTEXT,), len(symbols), width=128, depth=4))
    return Job(
        model,
        AdamW(model.parameters(), 2e-3, (0.9, 0.99), weight_decay=0.1, fused=True),
        _cosine(run.steps),
        ((windows[rows, :-1], windows[rows, 1:]) for rows in torch.from_numpy(starts)),
        [(rows[:, :-1], rows[:, 1:]) for rows in torch.split(held_out, _EVALUATION_ROWS)],
        max_norm=1.0,
    )


def _locate_encoder(options: Mapping[str, str]) -> list[str]:
    data = Path(options["data"]).resolve()
    read_glosses(data)
    return [str(data), str(model_folder(options["model"]))]


def _encoder(run: Run, rank: int, ranks: int) -> Job:
    """Return the task of ``bench time_to_loss``, with the learning rate that its dense training chooses."""
    task, lr = protocol.Task(run.steps, batch=16, tokens=12, tuning=384, held_out=768), 1e-4
    splits = Splits.of(
        read_glosses(Path(run.sources[0])), task.tuning, task.held_out, ranks * task.batch * run.steps
    )
    pretrained = Pretrained(Path(run.sources[1]), task.tokens)
    model = pretrained.copy()
    groups = [
        {"params": model.encoder.parameters()},
        {"params": model.head.parameters(), "lr": lr * task.head_factor},
    ]
    batches = pretrained.batches(splits.stream(rank, ranks, run.seed, run.steps * task.batch), task.batch)
    held_out = pretrained.batches(splits.held_out, _EVALUATION_ROWS)
    return Job(model, Adam(groups, lr, fused=True), task.schedule, batches, held_out)


def _cnn(run: Run, rank: int, ranks: int) -> Job:
    data = digits()
    (x, y), held_out = (
        [torch.from_numpy(one) for one in split.rows(np.arange(first, len(split), stride))]
        for split, first, stride in ((data.train, rank, ranks), (data.test, 0, 1))
    )
    model = _CrossEntropy(cnn(tuple(x.shape[1:]), 10))
    rows = torch.from_numpy(np.random.default_rng((run.seed, rank)).integers(len(x), size=(run.steps, 16)))
    optimizer = SGD(model.parameters(), lr=0.05, momentum=0.9, weight_decay=5e-4)
    return Job(model, optimizer, _cosine(run.steps), ((x[one], y[one]) for one in rows), [held_out])


class Task(NamedTuple):
    """A task's size, and its functions that check the inputs in the main process and build a rank's job."""

    ranks: int
    steps: int
    locate: Callable[[Mapping[str, str]], list[str]]
    build: Callable[[Run, int, int], Job]
    has_targets: bool = True


TASKS: Final = {
    "decoder": Task(4, 600, _locate_text, _decoder),
    "minilm": Task(protocol.RANKS, 80, _locate_encoder, _encoder),
    "cnn": Task(4, 200, lambda _: [], _cnn, has_targets=False),
}
