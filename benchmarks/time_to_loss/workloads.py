"""The models, data and optimisers that ``benchmarks.time_to_loss`` and ``benchmarks.final_loss`` train."""

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import ClassVar, Final, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Adam, AdamW, Optimizer

from benchmarks.time_to_loss.glosses import FILES, Splits, read_glosses
from benchmarks.time_to_loss.model import MODEL_FILES, Pretrained, model_folder
from benchmarks.time_to_loss.protocol import DEFAULT, DENSE, RANKS, Knobs, Setting, Split, Task
from hpc_fl.errors import DataError
from hpc_fl.models.transformer import transformer

Batches: TypeAlias = Sequence[Sequence[Tensor]]
_EVALUATION_ROWS: Final = 32


class Workload(ABC):
    """A model that maps a batch to its mean loss, with its data and optimiser.

    Args:
        task: The sizes of the training.
        sources: The paths that :meth:`locate` has returned.
    """

    title: ClassVar[str]
    default: ClassVar[Task]
    lr: ClassVar[float]
    """The peak learning rate, at which the tuning of dense training starts."""
    starts: ClassVar[Mapping[str, Knobs]]
    """The options at which ``time_to_loss`` starts to tune each of the other curves."""
    known: ClassVar[Sequence[Setting]]
    """The settings of ``case=default``: the best that the search has found, and the dense rate for ours."""
    max_norm: ClassVar[float | None] = None
    """The norm to which gradients are clipped."""

    def __init__(self, task: Task, sources: Sequence[str]) -> None:
        self.task = task
        self._sources = [Path(source) for source in sources]

    @classmethod
    @abstractmethod
    def locate(cls, task: Task, options: Mapping[str, str]) -> list[str]:
        """Check the inputs that the benchmark's options name, and return their paths."""

    @classmethod
    @abstractmethod
    def files(cls, sources: Sequence[str]) -> list[Path]:
        """Return the files that determine the results."""

    @abstractmethod
    def build(self, seed: int, lr: float) -> tuple[nn.Module, Optimizer]:
        """Return a new model, which is equal on all ranks, and its optimiser at the peak learning rate."""

    @abstractmethod
    def schedule(self, steps_done: int) -> float:
        """Return the learning rate's factor after ``steps_done``. It is constant from ``task.steps`` on."""

    @abstractmethod
    def batches(self, rank: int, ranks: int, seed: int, steps: int) -> Batches:
        """Return a rank's batches for the first ``steps`` steps, or fewer if the data ends."""

    @abstractmethod
    def evaluation(self, split: Split) -> Batches:
        """Return all batches of a split."""


class FineTuning(Workload):
    """A pretrained encoder learns the classes of WordNet's definitions, with Adam."""

    title = "Fine-tuning a pretrained encoder"
    default = Task(steps=80, batch=16, tokens=12, tuning=384, held_out=768)
    lr = 1e-4
    starts: ClassVar[Mapping[str, Knobs]] = {
        "powersgd": {"rank": 2},
        "local_sgd": {"period": 40},
        "compensated": {"ratio": 0.04},
        "diloco": {"period": 4, "keep": 256, "momentum": 0},
    }
    known = Setting(DENSE, 1.5 * lr), Setting(DEFAULT, 1.5 * lr), Setting("powersgd", 1.5 * lr, {"rank": 2})
    _HEAD_FACTOR: Final = 50.0
    """The head's learning rate, as a multiple of the encoder's."""
    _FLOOR: Final = 0.25

    def __init__(self, task: Task, sources: Sequence[str]) -> None:
        super().__init__(task, sources)
        self._splits = self._split(task, self._sources[0])
        self._pretrained = Pretrained(self._sources[1], task.tokens)

    @staticmethod
    def _split(task: Task, data: Path) -> Splits:
        return Splits.of(read_glosses(data), task.tuning, task.held_out, RANKS * task.batch * task.limit)

    @classmethod
    def locate(cls, task: Task, options: Mapping[str, str]) -> list[str]:
        data = Path(options["data"]).resolve()
        cls._split(task, data)
        return [str(data), str(model_folder(options["model"]))]

    @classmethod
    def files(cls, sources: Sequence[str]) -> list[Path]:
        data, model = map(Path, sources)
        return [*(data / name for name in FILES), *(model / name for name in MODEL_FILES)]

    def build(self, seed: int, lr: float) -> tuple[nn.Module, Optimizer]:
        model = self._pretrained.copy()
        head = {"params": model.head.parameters(), "lr": lr * self._HEAD_FACTOR}
        return model, Adam([{"params": model.encoder.parameters()}, head], lr, fused=True)

    def schedule(self, steps_done: int) -> float:
        """Warm up for a tenth of the steps, and decay linearly to the floor."""
        warmup = max(1, self.task.steps // 10)
        decayed = 1 - (1 - self._FLOOR) * (steps_done + 1 - warmup) / max(1, self.task.steps - warmup)
        return min((steps_done + 1) / warmup, max(self._FLOOR, decayed))

    def batches(self, rank: int, ranks: int, seed: int, steps: int) -> Batches:
        rows = self._splits.stream(rank, ranks, seed, steps * self.task.batch)
        return self._pretrained.batches(rows, self.task.batch)

    def evaluation(self, split: Split) -> Batches:
        return self._pretrained.batches(getattr(self._splits, split), _EVALUATION_ROWS)


class FromScratch(Workload):
    """A small decoder learns to predict a text's next character, with AdamW and clipping.

    The last tenth of the text is not trained on. It holds the held-out rows, and then the tuning rows.
    """

    title = "Training a decoder from scratch"
    default = Task(steps=600, batch=4, tokens=64, tuning=256, held_out=640)
    lr = 3e-3
    starts: ClassVar[Mapping[str, Knobs]] = {
        "powersgd": {"rank": 8},
        "local_sgd": {"period": 10},
        "compensated": {"ratio": 0.04},
        "diloco": {"period": 4, "keep": 512, "momentum": 0},
    }
    known = Setting(DENSE, lr), Setting(DEFAULT, lr), Setting("powersgd", 1.5 * lr, {"rank": 8})
    max_norm = 1.0

    def __init__(self, task: Task, sources: Sequence[str]) -> None:
        super().__init__(task, sources)
        raw = np.frombuffer(self._read(task, self._sources[0]), np.uint8)
        # ``text`` has each character's number among those that occur.
        symbols, text = np.unique(raw, return_inverse=True)
        self.symbols = len(symbols)
        self._border = int(0.9 * len(text))
        # Row i is a view of the tokens + 1 characters from position i: the inputs, and one more target.
        self._windows = torch.from_numpy(text).unfold(0, task.tokens + 1, 1)
        self.training_rows = self._windows[: self._border - task.tokens]

    @staticmethod
    def _read(task: Task, path: Path) -> bytes:
        """Return a text file, or the definitions in WordNet's folder as shuffled lines."""
        if path.is_dir():
            rows = Splits.of(read_glosses(path), tuning=0, held_out=0, train=0).train
            text = "\n".join(row.text for row in rows).encode()
        else:
            try:
                text = path.read_bytes()
            except OSError as error:
                raise DataError(
                    f"text: cannot read {path} ({error.strerror}). Install WordNet with `apt-get install "
                    "wordnet-base`, or set text= to a text file."
                ) from None
        # The last tenth must hold the tuning rows and two more.
        if len(text) < (least := 10 * (task.tuning + 2) * (task.tokens + 1)):
            raise DataError(f"text: {path} has {len(text)} bytes of text. Choose one of at least {least}.")
        return text

    @classmethod
    def locate(cls, task: Task, options: Mapping[str, str]) -> list[str]:
        path = Path(options["text"] or options["data"]).resolve()
        cls._read(task, path)
        return [str(path)]

    @classmethod
    def files(cls, sources: Sequence[str]) -> list[Path]:
        [path] = map(Path, sources)
        return [path / name for name in FILES] if path.is_dir() else [path]

    def build(self, seed: int, lr: float) -> tuple[nn.Module, Optimizer]:
        torch.manual_seed(seed)
        model = CrossEntropy(transformer((self.task.tokens,), self.symbols, width=128, depth=4))
        return model, AdamW(model.parameters(), lr, (0.9, 0.99), weight_decay=0.1, fused=True)

    def schedule(self, steps_done: int) -> float:
        return cosine(steps_done, self.task.steps)

    def batches(self, rank: int, ranks: int, seed: int, steps: int) -> Batches:
        shape = (steps, self.task.batch)
        draws = np.random.default_rng((seed, rank))
        starts = torch.from_numpy(draws.integers(len(self.training_rows), size=shape))
        return [(rows[:, :-1], rows[:, 1:]) for rows in self.training_rows[starts]]

    def evaluation(self, split: Split) -> Batches:
        # The windows of the last tenth, at a stride at which they do not overlap.
        unseen = self._windows[self._border :: self.task.tokens + 1]
        first_tuning = len(unseen) - self.task.tuning
        rows = unseen[first_tuning:] if split == "tuning" else unseen[: min(first_tuning, self.task.held_out)]
        return [(batch[:, :-1], batch[:, 1:]) for batch in torch.split(rows, _EVALUATION_ROWS)]


WORKLOADS: Final[Mapping[str, type[Workload]]] = {"minilm": FineTuning, "decoder": FromScratch}


class CrossEntropy(nn.Module):
    """Maps a network's inputs and the targets to the mean cross-entropy, in nats."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, inputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self.network(inputs).flatten(0, -2), targets.flatten())


def cosine(steps_done: int, steps: int) -> float:
    """Return a factor that warms up for a twelfth of the steps, and decays to a tenth at their end."""
    # The cosine falls from 0.55 + 0.45 = 1 to 0.55 - 0.45 = 0.1.
    step = steps_done + 1
    return min(12 * step / steps, 0.55 + 0.45 * math.cos(math.pi * min(step, steps) / steps))
