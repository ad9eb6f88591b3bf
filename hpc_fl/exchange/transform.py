"""Transforms of the updates before they are summed and of the aggregate after, such as clipping."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol

from torch import Tensor

from hpc_fl.core.flat import STATISTICS
from hpc_fl.privacy.stateful import AdaptiveTransform, CountingTransform
from hpc_fl.training.context import Round, with_round


class Transform(Protocol):
    """One step between a party's update and the aggregate, such as the classes of :mod:`hpc_fl.privacy`.

    If the class has an attribute ``round``, that attribute holds the current
    :class:`hpc_fl.training.context.Round`. During :meth:`aggregate` it also says which parties counted.
    """

    def per_party(self, rows: Mapping[str, Tensor], ids: Sequence[int], round_: int) -> None:
        """Change the updates of the hosted parties ``ids`` in place. ``rows`` are (B, length), by name."""
        ...

    def aggregate(self, mixed: Mapping[str, Tensor]) -> None:
        """Change the aggregates (length,) in place, with bitwise identical results on every rank."""
        ...


class Transforms:
    """A chain of transforms. The first one sees the updates first and the aggregate last.

    Args:
        steps: The transforms, in the order in which they see the updates.
    """

    def __init__(self, steps: Sequence[Transform] = ()) -> None:
        self._steps = tuple(steps)

    @property
    def always(self) -> bool:
        """Whether a transform changes the model even in a round in which no update counted."""
        return any(getattr(step, "always", False) for step in self._steps)

    def find[T](self, kind: type[T]) -> T | None:
        """Return the first transform of a class, if there is one."""
        return next((step for step in self._steps if isinstance(step, kind)), None)

    def serve(self, round_: Round) -> None:
        """Tell the transforms which round is running."""
        self._steps = tuple(with_round(step, round_) for step in self._steps)

    def state(self) -> dict[str, Tensor]:
        """Return the state for a checkpoint, which is identical on every rank."""
        return {str(place): step.state() for place, step in self._stateful()}

    @property
    def host_state(self) -> tuple[str, ...]:
        """The keys of :meth:`state` whose tensors stay in host memory when the model is on a GPU."""
        return tuple(str(place) for place, step in self._stateful() if getattr(step, "state_on_host", False))

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """Load the result of :meth:`state`. A transform without an entry keeps its initial state."""
        for place, step in self._stateful():
            if str(place) in state:
                step.restore(state[str(place)])

    def _stateful(self) -> Iterator[tuple[int, Any]]:
        return ((place, step) for place, step in enumerate(self._steps) if hasattr(step, "restore"))

    def adapt(self) -> None:
        """End a round that has no aggregate, as under gossip: adaptive norms move (collective)."""
        for step in self._steps:
            if isinstance(step, AdaptiveTransform):
                step.adapt()

    def discard(self) -> None:
        """End a round whose updates were refused, without learning from them."""
        for step in self._steps:
            if isinstance(step, CountingTransform):
                step.discard()

    def per_party(self, rows: Mapping[str, Tensor], ids: Sequence[int], round_: int) -> None:
        """Apply all transforms to the updates in place. Averaged statistics (BatchNorm) stay unchanged."""
        for step in self._steps:
            step.per_party({name: buffer for name, buffer in rows.items() if name != STATISTICS}, ids, round_)

    def aggregate(self, mixed: Mapping[str, Tensor]) -> None:
        """Apply the transforms in reverse order to the aggregates in place, except to averaged statistics."""
        for step in reversed(self._steps):
            step.aggregate({name: buffer for name, buffer in mixed.items() if name != STATISTICS})
