"""Measures how far the noise of rotated 1-bit moves the loss, and warns if a model is too sensitive to it.

A rotation gives all elements of a block an equal error. That ruins a model whose loss depends far more on a
few weights than on their neighbours. To find such a model without a dense run, the last server step is
replaced by its own encoding. The noise is the mean share by which that changes the loss on some test samples.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from math import ceil, pi
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.compression import Codec, RotatedOneBit
from hpc_fl.core.generators import restored_generators
from hpc_fl.core.multidevice import place_like
from hpc_fl.engine.callbacks.server import ServerCallback
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.state.undo import trial
from hpc_fl.parallel.capacity import free_bytes
from hpc_fl.strategies.delay import TRAIN
from hpc_fl.training.evaluation.evaluate import Evaluator, Scores
from hpc_fl.training.evaluation.measure import Values, loading_weights

logger = logging.getLogger(__name__)

_KEY: Final = "codec_noise"
_NO_MISTAKE_KEY: Final = "codec_noise_without_mistakes"
_SAMPLES: Final = 256
_ROTATIONS: Final = 8
_FIRST_ROTATION: Final = 10**6
"""A step consists of signs in its own round's rotation, which would therefore encode it without error."""
_EARLY_ROUNDS: Final = 10
_EARLY_LIMIT: Final = 0.5
_FINAL_LIMIT: Final = 0.2
"""The limits separate the ruined runs of ``benchmarks.panel`` from the healthy ones."""
_CHUNKS: Final = 16
"""The step is encoded in this many parts, whose temporaries fit into the memory of the freed gradients."""


@dataclass(eq=False, kw_only=True)
class CodecNoise(ServerCallback):
    """Measures the noise in an early round and in the last one. Nothing that the run computes changes.

    Attributes:
        evaluator: Has the working model and the test samples.
        exact: The ranges of the model that bypass the codec.
        warmup: The number of initial rounds that are not compressed.
        rounds: The number of rounds of the run.
        warn: Receives the text of the warning.
        keeps_working_model: Whether the working model holds the aggregate, and must get its values back.
        may_stop: Returns whether early stopping may end the run after this many rounds.
    """

    evaluator: Evaluator
    exact: Sequence[slice]
    warmup: int
    rounds: int
    warn: Callable[[str], None]
    keeps_working_model: bool = False
    may_stop: Callable[[int], bool] = lambda _: False

    def __post_init__(self) -> None:
        self._rounds_done = 0
        self._measured_after = 0
        self._noise: float | None = None
        self._makes_no_mistake = False
        self._has_warned = False
        self._if_last: Callable[[], None] | None = None
        """Measures the latest step, in case early stopping ends the run with it."""

    def before_round(self, round_: int) -> None:
        self._rounds_done = round_ + 1

    @contextmanager
    def around_server_step(self, params: Tensor) -> Iterator[None]:
        """Measure the step that the block takes on ``params`` (n,), if the round is due (collective)."""
        done = self._rounds_done
        is_early = done == self.warmup + _EARLY_ROUNDS
        if done <= self.warmup or not (is_early or done == self.rounds or self.may_stop(done)):
            yield
            return
        previous = None
        with _logging_failure():
            if self._copies_fit(params):
                previous = _host_copy(params)
        yield
        if is_early or done == self.rounds:
            self._measure(previous, params)
        else:
            self._if_last = partial(self._measure, previous, params)
        if is_early:
            self._warn_from(_EARLY_LIMIT)

    def _copies_fit(self, params: Tensor) -> bool:
        """Return whether the host has room for the copies of all its ranks."""
        copies = 2 if self.keeps_working_model else 1
        nbytes = params.numel() * params.element_size()
        return copies * nbytes * self.evaluator.transport.local_size <= free_bytes(torch.device("cpu"))

    def _measure(self, previous: Tensor | None, params: Tensor) -> None:
        """Measure the step from ``previous``, which is None if it could not be kept (collective)."""
        # A rank that fails still takes part in the sum, and its NaNs tell the others.
        sums = np.full(2 + _ROTATIONS, np.nan)
        if previous is not None:
            with _logging_failure():
                sums = self._summed_scores(previous, params)
        self.evaluator.transport.allreduce(sums)

        mistakes = sums[0]
        loss = sums[1]
        noisy_losses = sums[2:]
        is_valid = np.isfinite(sums[1:]).all() and loss > 0
        self._noise = float(np.abs(noisy_losses / loss - 1).mean()) if is_valid else None
        self._makes_no_mistake = bool(mistakes == 0)
        self._measured_after = self._rounds_done

    @torch.no_grad()
    def _summed_scores(self, previous: Tensor, params: Tensor) -> Values:
        """Return the mistakes and the loss of this rank's samples at ``params``, and each noisy loss."""
        model = self.evaluator.model
        with ExitStack() as undo:
            if self.keeps_working_model:
                undo.callback(model.values.copy_, _host_copy(model.values))
            undo.enter_context(self.evaluator.buffers.attributes.hidden())
            undo.enter_context(trial(model.module, weights=False))
            self._load(params)
            undo.enter_context(eager_trial())
            undo.callback(self._load, params)
            with restored_generators():
                mistakes = self.evaluator.sampled_mistakes(_SAMPLES)
            summed_loss = self.evaluator.sampled_loss(_SAMPLES)
            losses = []
            for rotation in (None, *range(_FIRST_ROTATION, _FIRST_ROTATION + _ROTATIONS)):
                if rotation is not None:
                    with loading_weights(model.module):
                        self._load_encoded_step(previous, params, RotatedOneBit(rotation))
                with restored_generators():  # A model that draws in evaluation draws alike in each pass.
                    losses.append(summed_loss())
        return np.array([mistakes, *losses])

    def _load(self, params: Tensor) -> None:
        model = self.evaluator.model
        with loading_weights(model.module):
            model.load(params)

    def _load_encoded_step(self, previous: Tensor, params: Tensor, codec: Codec) -> None:
        """Load ``previous``, plus the encoding of its step to ``params``, into the working model."""
        model = self.evaluator.model
        for place in self.exact:  # The codec sees no step there.
            previous[place].copy_(params[place])
        model.values.copy_(params)

        length = codec.grain * ceil(model.shared / (_CHUNKS * codec.grain))
        for first in range(0, model.shared, length):
            chunk = slice(first, min(first + length, model.shared))
            values = model.values[chunk]
            start = place_like(previous[chunk], values)
            codec.decode(codec.encode(values.sub_(start)), values)
            # One encoding sends 2/pi of the step. Error feedback sends the rest later, so that is no noise.
            values.mul_(pi / 2).add_(start)
        for place in self.exact:
            model.values[place].copy_(params[place])
        model.publish()

    @property
    def _current(self) -> float | None:
        """The noise of the latest round, if it was measured."""
        return self._noise if self._measured_after == self._rounds_done else None

    def _warn_from(self, limit: float) -> None:
        if self._has_warned or self._current is None or self._current < limit:
            return
        if self._makes_no_mistake:  # The loss is then near 0, where a harmless change is a large share of it.
            return
        self._has_warned = True
        self.warn(
            f"exchange.codec: the noise of 1-bit moves this model's loss by {self._current:.0%} in round "
            f"{self._rounds_done}, so the run may end far worse than a dense one. Standardise the inputs, "
            f"name the sensitive parameters in exchange.exact, or send 4 bits with {TRAIN.four_bits}."
        )

    def final_scores(self, scores: Scores) -> Scores:
        if self._if_last is not None:
            self._if_last()
        self._warn_from(_FINAL_LIMIT)
        return scores

    def after_record(self, rounds_done: int, bytes_sent: Mapping[str, int]) -> None:
        self._if_last = None  # This frees the copy of the model before a checkpoint.

    def metrics(self) -> Mapping[str, Any]:
        return {} if self._current is None else {_KEY: self._current}

    def checkpoint_meta(self) -> Mapping[str, Any]:
        return {
            _KEY: [self._measured_after, self._noise, self._has_warned],
            _NO_MISTAKE_KEY: self._makes_no_mistake,
        }

    def restore_meta(self, meta: Mapping[str, Any]) -> None:
        if _KEY in meta:
            self._measured_after, self._noise, self._has_warned = meta[_KEY]
        self._makes_no_mistake = meta.get(_NO_MISTAKE_KEY, False)

    def summary(self) -> Mapping[str, str]:
        if not self._measured_after:
            return {}
        if self._noise is None:
            causes = "the loss is not positive and finite, host memory is short, or the measurement failed"
            return {"1-bit noise": f"unknown: {causes}"}
        return {"1-bit noise": f"{self._noise:.1%} of the loss, in round {self._measured_after}"}


def _host_copy(vector: Tensor) -> Tensor:
    return torch.empty(len(vector), dtype=vector.dtype, device="cpu").copy_(vector)


@contextmanager
def _logging_failure() -> Iterator[None]:
    """Log any error of the block instead of raising it, because a diagnostic must not end a run."""
    try:
        yield
    except Exception:
        logger.info("the noise of 1-bit could not be measured", exc_info=True)
