"""Keeps a round's aggregate valid for callbacks, although it is in the memory of the working model.

An aggregate is promised to last until the next exchange, but an evaluation overwrites the working model. A
copy is therefore made, and only if somebody reads the aggregate or still holds the round's result.
"""

import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from hpc_fl.exchange.exchange import ExchangeResult


class _Buffers(Mapping[str, Tensor]):
    """Tensors by name, which move to the memory in ``copies`` before the first of them is read."""

    def __init__(self, tensors: Mapping[str, Tensor], copies: dict[str, Tensor]) -> None:
        self._tensors = tensors
        self._copies = copies

    def move(self) -> None:
        if self._tensors is self._copies:
            return
        for name, tensor in self._tensors.items():
            if name not in self._copies:
                self._copies[name] = torch.empty_like(tensor)
            self._copies[name].copy_(tensor)
        self._tensors = self._copies

    def __getitem__(self, name: str) -> Tensor:
        self.move()
        return self._tensors[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._tensors)

    def __len__(self) -> int:
        return len(self._tensors)


class _LentResult(ExchangeResult):
    """A result that shows its buffers as the plain dictionary that a callback may save or copy."""

    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        return dict(value) if isinstance(value, _Buffers) else value


class LentAggregate:
    """Hands out the aggregates of a run. All rounds share one copy, as they would share an outbox."""

    def __init__(self) -> None:
        self._copies: dict[str, Tensor] = {}
        self._lent: Callable[[], _Buffers | None] = lambda: None

    def lend(self, result: ExchangeResult) -> ExchangeResult:
        """Return ``result`` with buffers that outlast :meth:`reclaim`."""
        # The reference is weak, so that ``reclaim`` copies nothing once the result has been dropped.
        lent = _Buffers(result.buffers, self._copies)
        self._lent = weakref.ref(lent)
        arguments: dict[str, Any] = vars(result) | {"buffers": lent}
        return _LentResult(**arguments)

    def reclaim(self) -> None:
        """Free the working model for other values."""
        if (lent := self._lent()) is not None:
            lent.move()
