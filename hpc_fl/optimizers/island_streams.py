"""Streaming DiLoCo's schedule, applied to this rank's shard of an island's model."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives.residual import RESIDUAL
from hpc_fl.comm.control import allgather_integers
from hpc_fl.core.state import substate
from hpc_fl.exchange import Updates
from hpc_fl.optimizers.across_islands import AcrossIslands
from hpc_fl.optimizers.local_shard import LocalShard, checksum
from hpc_fl.strategies.streams import Fragment, PartyModel, Streams

logger = logging.getLogger(__name__)


class OuterState(NamedTuple):
    """The flat global values, the outer momentum and any error-feedback residual of one parameter."""

    values: Tensor
    momentum: Tensor
    residual: Tensor | None


@dataclass(eq=False, kw_only=True)
class IslandStreams(Streams):
    """Streams whose only party is an island, so the ``parties`` of its methods are empty.

    The first replica of each shard holds that shard's global model and momentum, and exchanges its
    pseudo-gradient. On the other replicas ``agreed`` and the fragments have no elements: these follow the
    same schedule and receive the new weights inside the island.

    Attributes:
        shard: This rank's part of the model.
        across: The connection to the other islands.
        names: The names of the parameters in each fragment.
        idle: Whether the island has ended its inner steps before the others. It then contributes only the
            changes that it has left.
    """

    shard: LocalShard
    across: AcrossIslands
    names: Mapping[Fragment, Sequence[str]]
    idle: bool = False
    _compared = False

    def sends(self, step: int) -> bool:
        """Return whether a fragment is sent after step number ``step``."""
        return bool(self._due_to_send(step))

    def next_send(self, steps: int) -> int:
        """Return the first step after ``steps`` at which a fragment is sent."""
        return next(step for step in range(steps + 1, steps + 1 + self.every) if self.sends(step))

    def wait_before(self, step: int) -> None:
        """Wait for the fragments that are due before ``step``, in the order in which steps apply them."""
        for fragment in sorted(self.fragments, key=lambda fragment: fragment.due):
            if fragment.due < step:
                fragment.wait()

    def apply_in_flight(self) -> None:
        """Apply the fragments in flight now, before they are due."""
        for fragment in self.fragments:
            if fragment.due:
                self._apply(fragment, {})

    def restart_from(self, values: Tensor) -> None:
        """Discard the fragments in flight, and make this rank's ``values`` the global model."""
        for fragment in self.fragments:
            fragment.wait()
            fragment.due = 0
        if self.across.island.leads:
            self.agreed.copy_(values)

    def outer_states(self) -> dict[str, OuterState]:
        """Return views of the state by parameter. Only the first replica of a shard has any."""
        states: dict[str, OuterState] = {}
        for fragment, names in self.names.items() if self.across.island.leads else ():
            values, momentum = (
                self.shard.split(names, x[fragment.place]) for x in (self.agreed, self.momentum)
            )
            residual = self._whole_residual(fragment)
            residuals = {} if residual is None else self.shard.split(names, residual)
            states |= {name: OuterState(values[name], momentum[name], residuals.get(name)) for name in names}
        return states

    def _whole_residual(self, fragment: Fragment) -> Tensor | None:
        """Return all that error feedback has yet to send of a fragment from this rank, on the host."""
        state = substate(fragment.exchange.state().get(self.across.transport.rank, {}), "update")
        if RESIDUAL not in state:
            return None
        residual = state[RESIDUAL].to("cpu", copy=True)
        if "server" in state:  # A sharded reduction also has a residual of the sums that this rank encodes.
            residual[int(state["place"][0]) :][: len(state["server"])] += state["server"].cpu()
        return residual

    def take_over(self, states: Mapping[str, OuterState]) -> None:
        """Continue from the :meth:`outer_states` of streams over other parameters (collective)."""
        own = self.outer_states()
        for name in own.keys() & states.keys():
            own[name].values.copy_(states[name].values)
            own[name].momentum.copy_(states[name].momentum)
        residuals = {name: state.residual for name, state in states.items() if state.residual is not None}
        for fragment, names in self.names.items():
            kept = {}
            if residuals.keys() & names:
                parts = [residuals.get(name, torch.zeros(self.shard.numel([name]))) for name in names]
                kept[self.across.transport.rank] = {f"update.{RESIDUAL}": torch.cat(parts)}
            fragment.exchange.restore(kept)

    def global_params(self) -> Tensor:
        """Return this rank's shard of the global model. Every rank of the island must call this."""
        island = self.across.island
        return island.from_leader(self.agreed if island.leads else self.shard.empty(self.shard.parameters))

    def _updates(self, fragment: Fragment, parties: Mapping[int, PartyModel]) -> Iterator[Updates]:
        island, number = self.across.island, self.across.transport.rank
        change = self._own(fragment)
        if island.leads:
            self.shard.subtract_written(self.names[fragment], change, self.agreed[fragment.place])
        if not self._compared:
            self._compared = True
            self._warn_if_identical(change)
        if self.idle and not island.max(int(change.any()))[0]:
            return
        if island.all_finite(change):
            yield Updates([number], {"update": change[None]}, np.ones(1, np.float32), torch.zeros(1))
            return
        if island.first:
            logger.warning(
                "DiLoCo: the update of island %d is not finite. The island is excluded from this outer step "
                "and continues from the global model.",
                number,
            )
        self.shard.write(self.shard.parameters, self.global_params())

    def _apply(self, fragment: Fragment, parties: Mapping[int, PartyModel]) -> None:
        super()._apply(fragment, parties)
        island, names = self.across.island, self.names[fragment]
        values = agreed = self.agreed[fragment.place]
        if self.local or (self.strategy.blend and not self.idle):
            merged = self.merge(agreed, self._own(fragment), fragment.update)
            values = merged if island.all_finite(merged) else agreed
        self.shard.write(names, island.from_leader(values if island.leads else self.shard.empty(names)))

    def _own(self, fragment: Fragment) -> Tensor:
        """Return a copy of the island's values at ``fragment.place``."""
        own = self.across.island.replica_mean(self.shard.read(self.names[fragment]))
        return own if self.across.island.leads else own.new_empty(0)

    def _warn_if_identical(self, change: Tensor) -> None:
        """Warn if all islands made the same update, as when a DDP wrapper around the model spans them."""
        transport = self.across.transport
        if not self.across.island.first or transport.size == 1:
            return
        checksums = allgather_integers(transport, checksum(change))
        if transport.rank == 0 and (checksums == checksums[0]).all() and 0 < change.norm() < torch.inf:
            logger.warning(
                "DiLoCo: all %d islands made the same update. Either they train on the same batches, or a "
                "wrapper such as DDP averages their gradients in every step. Pass the wrapped model.",
                transport.size,
            )
