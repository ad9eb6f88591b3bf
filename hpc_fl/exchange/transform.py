"""What is done to updates before they are summed, and to the aggregate after: clipping, noise, masks,
scores.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol

from torch import Tensor

from hpc_fl.flat import STATISTICS
from hpc_fl.privacy.noise import Noise
from hpc_fl.training.context import Round, serving


class Transform(Protocol):
    """One step on the way of an update; a class of :mod:`hpc_fl.privacy`, say.

    Where its class has an attribute ``round``, that is the :class:`hpc_fl.training.context.Round` under way:
    its cohort, weights and number of parties; in :meth:`aggregate` also who counted.
    """

    def per_party(self, rows: Mapping[str, Tensor], ids: Sequence[int], round_: int) -> None:
        """Changes in place what the parties ``ids`` of this rank bring: ``rows`` (B, length) by name."""
        ...

    def aggregate(self, mixed: Mapping[str, Tensor]) -> None:
        """Changes in place what all ranks hold alike, by name (length,): by the same bits on every rank."""
        ...


class Transforms:
    """Transforms in their order: the first sees the updates first, and the aggregate last."""

    def __init__(self, steps: Sequence[Transform] = ()) -> None:
        self._steps = tuple(steps)

    @property
    def always(self) -> bool:
        """Whether one of them has something to add to the aggregate of nobody."""
        return any(getattr(step, "always", False) for step in self._steps)

    @property
    def noise(self) -> Noise | None:
        """What hides single parties, where one of the steps does."""
        return next((step for step in self._steps if isinstance(step, Noise)), None)

    def serve(self, round_: Round) -> None:
        """Says which round it is."""
        self._steps = tuple(serving(step, round_) for step in self._steps)

    def state(self) -> dict[str, Tensor]:
        """What they have learned of the rounds, the same on every rank, for a checkpoint."""
        return {str(place): step.state() for place, step in self._learning()}

    @property
    def host_state(self) -> tuple[str, ...]:
        """The keys of :meth:`state` whose tensors stay in host memory when the model is on a GPU."""
        return tuple(str(place) for place, step in self._learning() if getattr(step, "state_on_host", False))

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """The inverse of :meth:`state`; what was not there then begins anew."""
        for place, step in self._learning():
            if str(place) in state:
                step.restore(state[str(place)])

    def _learning(self) -> Iterator[tuple[int, Any]]:
        return ((place, step) for place, step in enumerate(self._steps) if hasattr(step, "restore"))

    def per_party(self, rows: Mapping[str, Tensor], ids: Sequence[int], round_: int) -> None:
        """See :class:`Transform`. Averaged statistics (BatchNorm) are nobody's update, and left alone."""
        for step in self._steps:
            step.per_party({name: of for name, of in rows.items() if name != STATISTICS}, ids, round_)

    def aggregate(self, mixed: Mapping[str, Tensor]) -> None:
        """See :class:`Transform`."""
        for step in reversed(self._steps):
            step.aggregate({name: of for name, of in mixed.items() if name != STATISTICS})
