"""The methods that both kinds of split have, before and after the model is placed."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.core.flat import FlatModel
from hpc_fl.data import PartyStore
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.trials.module import BuiltModule
from hpc_fl.parallel.workers import Workers
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.executors.loop import Backward

if TYPE_CHECKING:
    from rich.table import Table

    from hpc_fl.parallel.display import TimelineEntry
    from hpc_fl.parallel.traced.plan import Plan
    from hpc_fl.parallel.untraced.plan import UntracedPlan


@dataclass(frozen=True)
class SplitTask:
    """A module that is to be split, with the run's configuration and data, and this rank's devices."""

    config: Config
    built: BuiltModule
    parties: Parties
    workers: Workers

    @property
    def batch_size(self) -> int:
        """The configured batch size, or the largest party's samples for full batches."""
        return self.config.training.batch_size or int(self.parties.sizes.max())

    @property
    def largest_batch(self) -> int:
        """The most samples that a batch really has."""
        return min(self.batch_size, int(self.parties.sizes.max()))


class PlannedSplit(Protocol):
    """A split whose cuts are chosen, and whose tensors are not yet on their devices."""

    @property
    def plan(self) -> Plan | UntracedPlan:
        """The layers and the predicted memory of each stage."""

    def warnings(self) -> Iterator[str]:
        """Yield a warning for each way in which the split does less than the user has asked for."""

    def report(self) -> Iterator[str | Table]:
        """Yield the lines and tables that ``hpc-fl plan`` prints."""

    def require_fit(self, rank: int, world: Transport) -> None:
        """Raise ModelError on all ranks if the stages of a ``rank`` in its party cannot fit."""

    def place(self, world: Transport, party: Transport | None) -> tuple[FlatModel, Stages]:
        """Load this rank's layers on their devices, and flatten them. Every rank must call this.

        Raises:
            ModelError: If the module does not fit.
            ConfigError: If the model has fewer trainable tensors than a party has ranks.
        """


class Stages(Protocol):
    """A model whose layers are on their devices."""

    def settings(self) -> Mapping[str, object]:
        """Return the keys of ``parallel`` that a resumed run keeps, because they affect the rounding."""

    def describe(self) -> str:
        """Return the split's entry in the run's header."""

    def notices(self, model: FlatModel) -> Iterator[str]:
        """Yield the plan's warnings, and a sentence for each consequence that the user may not expect."""

    def around[**Arguments, Returned](
        self, function: Callable[Arguments, Returned]
    ) -> Callable[Arguments, Returned]:
        """Return a user's function in a form that can call the model."""

    def make_backward(self, model: FlatModel, store: PartyStore, work: LocalWork) -> Backward:
        """Return the function that runs a batch forward and backward."""

    def last_step(self) -> tuple[list[TimelineEntry], list[TimelineEntry]] | None:
        """Return a pipeline's planned and measured timeline, or None. The party's ranks must all call it."""
