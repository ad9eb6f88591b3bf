"""Learnable synthetic data of any size, generated on demand, for benchmarks and tests.

Every sample is a function of (seed, part, row): a rank makes only the rows that it hosts, and the data do not
depend on how many ranks there are. Tasks:

- classification: x = mean of its class + noise; two class means are about 4.2 apart, so noise 1 leaves some
  overlap.
- tokens: each token has four successors, with probabilities 1/2, 1/4, 1/8 and 1/8 (1.21 nats a token); with
  probability `noise` the next token is uniformly random. y is x shifted by one token.
- regression: y = <w, x> + noise, with x of variance 1 in each feature and w of length about 1.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from math import inf, prod
from typing import ClassVar, Final, Literal

import numpy as np

from hpc_fl.core import rng
from hpc_fl.core.memory_limit import require_memory
from hpc_fl.data.provenance import PUBLIC
from hpc_fl.data.source import Array, Dataset, Int64Array, check_indices, repeatable
from hpc_fl.errors import DataError

_SEPARATION: Final = 3.0
"""The approximate length of a class mean, so that two of them are 3 * sqrt(2) apart."""
_BRANCHES: Final = np.array([0, 0, 0, 0, 1, 1, 2, 3], np.int64)
"""Maps three random bits to one of the four successors, with the probabilities 1/2, 1/4, 1/8 and 1/8."""
_CHUNK: Final = 1 << 15
"""The number of values generated at a time, small enough to stay in the CPU cache."""
_DRAW_BYTES: Final = 32
"""The peak bytes for each label or ground-truth value that is drawn: four 64-bit temporaries."""
_MODEL, _LABELS, _FEATURES, _NOISE = range(4)
_TRAIN = 1
_TEST = 2


class _Synthetic(ABC):
    """Base class of sources that generate the rows of a synthetic task on demand."""

    default_noise: ClassVar[float]
    most_noise: ClassVar[float] = inf
    groups: Int64Array | None = None

    def __init__(
        self, samples: int, shape: tuple[int, ...], classes: int | None, seed: int, part: int, noise: float
    ) -> None:
        self._samples = samples
        self.shape = shape
        self._noise = noise
        self._key = {purpose: rng.key(seed, part, purpose) for purpose in (_LABELS, _FEATURES, _NOISE)}
        self._draw_model(rng.key(seed, 0, _MODEL), classes)
        self.labels = self._labels(np.arange(samples))

    def __len__(self) -> int:
        return self._samples

    @repeatable
    def rows(self, indices: Int64Array) -> tuple[Array, Array]:
        indices = check_indices(indices, self._samples)
        if len(indices) > 2 * self._samples:  # Most rows repeat, and copying is faster than generating.
            x, y = self.rows(np.arange(self._samples))
            return x[indices], y[indices]

        x, y = self._make(indices[:0])  # Only for the shapes and dtypes.
        x = np.empty((len(indices), *x.shape[1:]), x.dtype)
        y = np.empty((len(indices), *y.shape[1:]), y.dtype)
        step = max(1, _CHUNK // prod(self.shape))
        for start in range(0, len(indices), step):
            part = slice(start, start + step)
            x[part], y[part] = self._make(indices[part])
        return x, y

    @abstractmethod
    def _draw_model(self, key: int, classes: int | None) -> None:
        """Draw the ground truth that both splits share. Raise DataError for invalid ``classes``."""

    def _labels(self, rows: Int64Array) -> Int64Array | None:
        return None

    @abstractmethod
    def _make(self, rows: Int64Array) -> tuple[Array, Array]:
        """Generate the inputs and targets of these rows."""


class _Classification(_Synthetic):
    default_noise = 1.0

    def _draw_model(self, key: int, classes: int | None) -> None:
        if classes is None or classes < 2:
            raise DataError(f"classes={classes}: a synthetic classification needs at least 2 classes")
        means = rng.normal(key, np.arange(classes), prod(self.shape))
        self._means = means * np.float32(_SEPARATION * prod(self.shape) ** -0.5)

    def _labels(self, rows: Int64Array) -> Int64Array:
        return rng.below(len(self._means), self._key[_LABELS], rows, 1)[:, 0]

    def _make(self, rows: Int64Array) -> tuple[Array, Array]:
        y = self._labels(rows)
        x = rng.normal(self._key[_NOISE], rows, prod(self.shape))
        x *= np.float32(self._noise)
        x += self._means[y]
        return x.reshape(-1, *self.shape), y


class _Tokens(_Synthetic):
    default_noise = 0.0
    most_noise = 1.0

    def _draw_model(self, key: int, classes: int | None) -> None:
        if classes is None or classes < 2 or len(self.shape) != 1:
            raise DataError(
                f"shape={list(self.shape)}, classes={classes}: synthetic tokens need shape [length] "
                "and a vocabulary of at least 2 classes"
            )
        self._successors = rng.below(classes, key, np.arange(classes), 4)

    def _make(self, rows: Int64Array) -> tuple[Array, Array]:
        length = self.shape[0]
        classes = np.uint64(len(self._successors))
        words = rng.words(self._key[_FEATURES], rows, length + 1)
        # Of a random word, 3 bits choose the successor, 29 whether a random token replaces it, 32 that token.
        branch = _BRANCHES[(words & np.uint64(7)).astype(np.int64)]
        is_random = ((words >> np.uint64(3)) & np.uint64(2**29 - 1)) < np.uint64(round(self._noise * 2**29))
        random_tokens = (((words >> np.uint64(32)) * classes) >> np.uint64(32)).astype(np.int64)

        tokens = random_tokens.copy()
        for t in range(1, length + 1):
            successors = self._successors[tokens[:, t - 1], branch[:, t]]
            tokens[:, t] = np.where(is_random[:, t], random_tokens[:, t], successors)
        return tokens[:, :-1], tokens[:, 1:]


class _Regression(_Synthetic):
    default_noise = 0.1

    def _draw_model(self, key: int, classes: int | None) -> None:
        if classes is not None:
            raise DataError(f"classes={classes}: a synthetic regression has none; leave classes out")
        weights = rng.normal(key, np.arange(1), prod(self.shape))
        self._weights = weights.astype(np.float64) * prod(self.shape) ** -0.5

    def _make(self, rows: Int64Array) -> tuple[Array, Array]:
        x = rng.normal(self._key[_FEATURES], rows, prod(self.shape))
        # A row's sum, not a matrix product: BLAS rounds differently for different numbers of rows.
        y = (x * self._weights).sum(axis=1, keepdims=True)
        y += self._noise * rng.normal(self._key[_NOISE], rows, 1)
        return x.reshape(-1, *self.shape), y.astype(np.float32)


TaskName = Literal["classification", "tokens", "regression"]
TASKS: Final[dict[str, type[_Synthetic]]] = {
    "classification": _Classification,
    "tokens": _Tokens,
    "regression": _Regression,
}


def synthetic(
    *,
    samples: int,
    shape: Sequence[int],
    classes: int | None = None,
    test_samples: int,
    seed: int = 0,
    task: TaskName = "classification",
    noise: float | None = None,
) -> Dataset:
    """Create a synthetic data set whose rows are generated on demand.

    Args:
        samples: The number of training samples.
        shape: The shape of one input. For tokens, ``[length]``.
        classes: The number of classes, or the vocabulary size. None for regression.
        test_samples: The number of test samples, from the same distribution.
        seed: The seed of the data.
        task: "classification" (Gaussian clusters), "tokens" (a Markov chain) or "regression" (linear).
        noise: The standard deviation of the noise or, for tokens, the probability of a random token. By
            default 1 for classification, 0 for tokens and 0.1 for regression.

    Returns:
        A data set with float32 inputs or int64 tokens. Its targets are int64 labels (n,), int64 tokens (n,
        length) or float32 values (n, 1).

    Raises:
        DataError: If an argument is invalid.
    """
    shape = tuple(shape)
    if task not in TASKS:
        raise DataError(f"task={task!r}: use one of {', '.join(TASKS)}")
    kind = TASKS[task]
    noise = kind.default_noise if noise is None else noise
    if samples < 1 or test_samples < 1:
        raise DataError(f"samples={samples}, test_samples={test_samples}: both must be at least 1")
    if not shape or min(shape) < 1:
        raise DataError(f"shape={list(shape)}: give the sizes of one sample, each at least 1")
    if not 0 <= noise <= kind.most_noise:
        raise DataError(f"noise={noise}: {task} takes 0..{kind.most_noise}")

    require_memory(
        f"{samples:,} training and {test_samples:,} test samples",
        _DRAW_BYTES * (samples + test_samples),
        "lower data.samples or data.test_samples",
    )
    # The task's ground truth has a row for each class, or four successors for each token.
    truth = 4 * (classes or 1) + prod(shape) if task == "tokens" else (classes or 1) * prod(shape)
    require_memory(
        f"shape={list(shape)} with classes={classes}", _DRAW_BYTES * truth, "lower data.shape or data.classes"
    )

    train = kind(samples, shape, classes, seed, _TRAIN, noise)
    test = kind(test_samples, shape, classes, seed, _TEST, noise)
    return Dataset("synthetic", train, test, classes, provenance=PUBLIC)
