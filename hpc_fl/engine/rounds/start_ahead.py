"""Starts a rank's parties ahead of the global model, as :mod:`hpc_fl.strategies.step_ahead` defines.

The start is the global model plus a shift. The shift anticipates the part of earlier updates that is still
unsent, in the error-feedback residual of the codec.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from math import ceil
from typing import Final

import torch
from torch import Tensor

from hpc_fl.collectives import Compressed
from hpc_fl.core.flat import FlatModel
from hpc_fl.strategies.step_ahead import Shift, write_shift
from hpc_fl.strategies.strategy import ServerState, Strategy
from hpc_fl.training.executor import Trained

_CHUNKS: Final = 4
"""A start that is not stored is computed again in this many parts. Each costs about four launches."""

Train = Callable[[Tensor | None], Iterator[Trained]]
"""Trains this rank's parties from a start (n,), or with None from the global model."""


@dataclass(frozen=True, kw_only=True)
class StartAhead:
    """Trains parties from their start. Every rank must call alike, since a node's ranks may share a residual.

    The methods take the rank's ``share`` of the round's weight.

    Attributes:
        reduction: The compressed exchange, which holds the error-feedback residual.
        shift: How far the parties start ahead.
        strategy: The server's update rule, which scales the shift.
        state: The server state.
        params: The global model (n,).
        model: The working model.
        exact: The ranges that bypass the codec, of which nothing is unsent.
    """

    reduction: Compressed
    shift: Shift
    strategy: Strategy
    state: ServerState
    params: Tensor
    model: FlatModel
    exact: Sequence[slice]

    def stored(self, share: float) -> Tensor | None:
        """Return the start (n,) in a buffer of its own, or None if there is no residual yet."""
        if (unsent := self._unsent(share)) is None:
            return None
        # The exchange's spare buffer is float32, and large enough only if the whole model is exchanged.
        start = self.reduction.spare()
        if start is None or start.dtype != self.params.dtype or self.model.shared != self.model.n:
            start = torch.empty_like(self.params)
        return self._write(start, 0, *unsent, self.state)

    def train_in_place(self, train: Train, share: float) -> Iterator[Trained]:
        """Train at most one party from a start that only the working model holds, and yield its update."""
        values = self.model.values
        if (unsent := self._unsent(share)) is None:
            yield from train(None)
            return
        self.model.module.train()  # An override may write to the weights, so it must precede the start.
        self._write(values, 0, *unsent, self.state)
        if self.reduction.gathers_on_gpus:  # That is fast, so the copy need not take memory meanwhile.
            unsent = None
        trained = list(train(values))
        unsent = unsent or self._unsent(share)
        assert unsent is not None
        self._subtract_start(*unsent)
        del unsent
        yield from trained

    def _unsent(self, share: float) -> tuple[Tensor, float] | None:
        """Return the error-feedback residual and its weight, or None if there is no residual yet."""
        return self.reduction.unsent(self.params[: self.model.shared], share)

    def _subtract_start(self, residual: Tensor, weight: float) -> None:
        """Turn the trained values of the working model into their update."""
        length = ceil(self.model.n / _CHUNKS)
        for first in range(0, self.model.n, length):
            chunk = slice(first, first + length)
            values = self.model.values[chunk]
            state = {name: vector[chunk] for name, vector in self.state.items()}
            values.sub_(self._write(torch.empty_like(values), first, residual[chunk], weight, state))

    def _write(self, out: Tensor, first: int, residual: Tensor, weight: float, state: ServerState) -> Tensor:
        """Fill and return ``out``. It begins at element ``first``, as ``residual`` and ``state`` do."""
        stop = first + len(out)
        write_shift(out[: len(residual)], residual, weight, self.strategy, state, self.shift)
        # Ranges that bypass the codec, and elements that are not shared, get no shift.
        for place in (*self.exact, slice(self.model.shared, self.model.n)):
            if place.start < stop and place.stop > first:
                out[max(place.start - first, 0) : place.stop - first].zero_()
        return out.add_(self.params[first:stop])
