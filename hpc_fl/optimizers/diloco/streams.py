"""Streaming DiLoCo's schedule, applied to this rank's shard of an island's model.

An *island* is the ranks that train one model together. A *fragment* is a group of parameters that is sent on
its own schedule, and its ``due`` is the step that applies the result. A rank *leads* if it is the first
replica of its shard.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from hpc_fl.collectives.residual import RESIDUAL
from hpc_fl.collectives.sharded_state import whole_residual
from hpc_fl.comm.control import allgather_integers
from hpc_fl.core.slots import checksum
from hpc_fl.core.state import PartyStates, substate
from hpc_fl.exchange import Updates
from hpc_fl.optimizers.diloco.across_islands import AcrossIslands
from hpc_fl.optimizers.diloco.correction import Correction
from hpc_fl.optimizers.diloco.local_shard import LocalShard
from hpc_fl.optimizers.diloco.local_work import LocalWork
from hpc_fl.optimizers.diloco.repair import reset_optimizers
from hpc_fl.optimizers.diloco.state import UNSENT
from hpc_fl.optimizers.dtensors import local_part
from hpc_fl.strategies.streams import Fragment, PartyModel, Streams
from hpc_fl.training.context import with_round

logger = logging.getLogger(__name__)


class OuterState(NamedTuple):
    """One parameter's flat global values, outer optimiser's state and error-feedback residual, if any."""

    values: Tensor
    server: Mapping[str, Tensor]
    residual: Tensor | None


@dataclass(eq=False, kw_only=True)
class IslandStreams(Streams):
    """Streams whose only party is an island, so the ``parties`` of its methods are empty.

    The first replica of each shard holds that shard's global model (``agreed``) and momentum, and exchanges
    its pseudo-gradient. The other replicas have an empty global model and empty fragments. They follow the
    same schedule and receive the new weights inside the island.

    Attributes:
        shard: This rank's part of the model.
        across: The connection to the other islands.
        names: The names of the parameters in each fragment.
        correction: Gives the outer step its delay compensation.
        optimizers: The inner optimisers.
        excluded: Whether the island's latest update was not finite.
        idle: Whether the island has ended its inner steps before the others. It then contributes only the
            changes that it has left.
    """

    shard: LocalShard
    across: AcrossIslands
    names: Mapping[Fragment, Sequence[str]]
    correction: Correction
    optimizers: Collection[Optimizer] = ()
    excluded: bool = False
    idle: bool = False
    _compared: bool = field(default=False, init=False, repr=False)
    _EXCLUDED = (
        "DiLoCo: the update of island %d is not finite. The island is excluded from this outer step and "
        "continues from the global model."
    )
    _IDENTICAL = (
        "DiLoCo: all %d islands made the same update. Either they train on the same batches, or a wrapper "
        "such as DDP averages their gradients in every step. Pass the wrapped model."
    )

    def server_state(self) -> dict[str, Tensor]:
        """Return the outer optimiser's vectors, by reference."""
        return {"momentum": self.momentum}

    def vectors(self) -> list[str]:
        """Return the entries of a saved state that have the length of the shard."""
        return ["params", "momentum", "update"]

    def sends(self, step: int) -> bool:
        """Return whether a fragment is sent after step number ``step``."""
        return bool(self._due_to_send(step))

    def next_send(self, steps: int) -> int:
        """Return the first step after ``steps`` at which a fragment is sent."""
        return next(step for step in range(steps + 1, steps + 1 + self.every) if self.sends(step))

    def prepare(self, work: LocalWork) -> None:
        """Agree on what the next send needs, given this rank's ``work`` since the last (collective)."""
        self.correction.agree_on(work)

    def make_way(self) -> None:
        """Launch what must precede any other collective across the islands.

        There is nothing to launch here, because each exchange has a duplicate of the transport to itself.
        """

    def close(self) -> None:
        """Free any communication resources besides the fragments' exchanges. Every rank must call this."""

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

    def restore(self, shared: Mapping[str, Tensor], kept: PartyStates) -> None:
        """See Streams. An exchange that was saved before its end is repeated, which is collective."""
        super().restore(shared, kept)
        if UNSENT in shared and self.across.island.leads:
            number, contributes = shared[UNSENT].tolist()
            fragment = self.fragments[number]
            ranks = self.across.transport.size
            change = fragment.exchange.workspace("update").copy_(fragment.update)
            updates = [self._as_updates(change)] if contributes else []
            self.serve(fragment.exchange)
            fragment.arrived(fragment.exchange(updates, fragment.due - self.strategy.delay, total=ranks))

    def outer_states(self) -> dict[str, OuterState]:
        """Return views of the state by parameter. Only the first replica of a shard has any."""
        states: dict[str, OuterState] = {}
        if self.across.island.leads:
            for fragment, names in self.names.items():
                values = self.shard.split(names, self.agreed[fragment.place])
                server = {
                    key: self.shard.split(names, vector[fragment.place])
                    for key, vector in self.server_state().items()
                }
                residual = self._whole_residual(fragment)
                residuals = {} if residual is None else self.shard.split(names, residual)
                for name in names:
                    param_state = {key: parts[name] for key, parts in server.items()}
                    states[name] = OuterState(values[name], param_state, residuals.get(name))
        return states

    def _whole_residual(self, fragment: Fragment) -> Tensor | None:
        """Return all that error feedback has yet to send of a fragment from this rank, on the host."""
        state = substate(fragment.exchange.state().get(self.across.transport.rank, {}), "update")
        return whole_residual(state, mean=False) if RESIDUAL in state else None

    def take_over(self, states: Mapping[str, OuterState]) -> None:
        """Continue from the :meth:`outer_states` of streams over other parameters (collective)."""
        targets = self.outer_states()
        for name in targets.keys() & states.keys():
            targets[name].values.copy_(states[name].values)
            for key, vector in targets[name].server.items():
                vector.copy_(states[name].server[key])

        residuals = {name: state.residual for name, state in states.items() if state.residual is not None}
        for fragment, names in self.names.items():
            exchange_state = {}
            if residuals.keys() & names:
                parts = [
                    residuals.get(name, torch.zeros(self.shard.numel([name]), dtype=torch.float32))
                    for name in names
                ]
                exchange_state[self.across.transport.rank] = {f"update.{RESIDUAL}": torch.cat(parts)}
            fragment.exchange.restore(exchange_state)

    def has_moved(self) -> bool:
        """Return whether this rank is a first replica whose parameters are not the global model."""
        shard = self.shard
        held = shard.held_parameters()
        parts = shard.split(shard.parameters, self.agreed) if self.across.island.leads else {}
        pairs = ((local_part(held[name]).flatten(), values) for name, values in parts.items())
        return any(not torch.equal(param, values.to(param)) for param, values in pairs)

    def global_params(self) -> Tensor:
        """Return this rank's shard of the global model. Every rank of the island must call this."""
        island = self.across.island
        return island.from_leader(self.agreed if island.leads else self.shard.empty(self.shard.parameters))

    def _updates(self, fragment: Fragment, parties: Mapping[int, PartyModel]) -> Iterator[Updates]:
        """Yield the island's change of a fragment since the global model, or nothing if it does not count.

        An island whose change is not finite is reset to the global model.
        """
        island = self.across.island
        names = self.names[fragment]
        change = fragment.exchange.workspace("update")
        mean = self._mean_of_differing_replicas(names)
        if island.leads:
            self.shard.subtract_written(names, self.agreed[fragment.place], change, mean)

        if not self._compared:
            self._compared = True
            self._warn_if_identical(change)

        # An island that has ended and has no change left must not dilute the mean with zeros.
        if self.idle and not island.max(int(change.any()))[0]:
            return
        if self._admit(change):
            yield self._as_updates(change)
        else:
            self.shard.write(self.shard.parameters, self.global_params())

    def _admit(self, change: Tensor) -> bool:
        """Return whether the island's update counts. If not, warn and reset its optimisers."""
        self.excluded = not self._is_finite(change)
        if self.excluded:
            if self.across.island.first:
                logger.warning(self._EXCLUDED, self.across.transport.rank)
            reset_optimizers(self.optimizers, self.shard, self.across.island)
        return not self.excluded

    def local_buffers(self) -> list[str]:
        """Return the buffers that an exclusion does not restore."""
        return self.shard.buffers

    def may_be_spoilt(self, step: int | None = None) -> bool:
        """Return whether ``step``, or any step, sends a NaN that may be in a buffer or a frozen parameter."""
        if len(self.shard.names) == len(self.shard.parameters) and not self.local_buffers():
            return False
        fragments = self.fragments if step is None else self._due_to_send(step)
        sent = [name for fragment in fragments for name in self.names[fragment]]
        return not self.shard.extremes(sent).isfinite().all()

    def _is_finite(self, change: Tensor) -> bool:
        return self.across.island.all_finite(change)

    def average_buffers(self, weight: float = 1.0) -> None:
        """Average the running statistics and any changed floating-point buffer. Every rank must call this."""
        shard = self.shard
        changed_here = self.shard.changed_buffers()
        changed_anywhere = self.across.max(*map(int, changed_here.values())) if changed_here else []
        names = [
            *shard.statistics,
            *(name for name, changed in zip(changed_here, changed_anywhere, strict=True) if changed),
        ]
        shard.write(names, self.across.mean(shard.read(names), weight))

    def _as_updates(self, change: Tensor) -> Updates:
        rank = self.across.transport.rank
        return Updates(
            [rank], {"update": change[None]}, np.ones(1, np.float32), torch.zeros(1, dtype=torch.float32)
        )

    def _apply(self, fragment: Fragment, parties: Mapping[int, PartyModel]) -> None:
        """Take the outer step, merge its result into the first replica's model, and copy it to the others."""
        fragment.wait()
        fragment.due = 0
        island = self.across.island
        shard = self.shard
        names = self.names[fragment]
        # If the island's own values enter the result, replicas that differ must first agree on them.
        keeps_own = self.local or bool(self.strategy.blend and not self.idle)
        if keeps_own and (mean := self._mean_of_differing_replicas(names)) is not None:
            shard.write(names, mean)

        if island.leads and self.local:
            self._apply_sparse(fragment)
        elif island.leads:
            self._apply_dense(fragment, blends=keeps_own)

        # Own values that became non-finite during the delay have spoilt the merge, so take the global ones.
        # Without a delay, they have not changed since they were checked for sending.
        if keeps_own and self.strategy.delay:
            finite = island.all_finite(shard.extremes(names if island.leads else ()))
            if island.leads and not finite:
                shard.write(names, self.agreed[fragment.place])

        if island.replica_groups:
            for tensor in shard.edit(names, whole=True):
                tensor.copy_(island.from_leader(tensor))

    def _apply_dense(self, fragment: Fragment, *, blends: bool) -> None:
        shard = self.shard
        names = self.names[fragment]
        global_values = self.agreed[fragment.place]
        if self.strategy.momentum:
            self.strategy = with_round(self.strategy, self.correction.round)
            self.apply_now(fragment.place, fragment.update, {}, counted=fragment.weight > 0)
        elif fragment.weight > 0:  # The velocity would equal the update, and no later step would use it.
            global_values.add_(fragment.update, alpha=self.strategy.lr)

        if not blends:
            shard.write(names, global_values)
            return
        for block, place in zip(shard.edit(names), shard.block_places(names), strict=True):
            block.copy_(global_values[place].lerp(block.to(global_values), self.strategy.blend))

    def _apply_sparse(self, fragment: Fragment) -> None:
        """Take the outer step, and change the island's model only where the update is not zero."""
        strategy = self.strategy
        names = self.names[fragment]
        global_values = self.agreed[fragment.place]
        if strategy.momentum:  # The momentum also moves elements of the global model that nobody has sent.
            dense = fragment.expand_update(fragment.exchange.workspace("update"))
            self.apply_now(fragment.place, dense, {}, counted=fragment.weight > 0)

        indices = fragment.indices
        values = fragment.update
        if indices is None:  # A checkpoint holds the update with all its elements.
            indices = values.nonzero()[:, 0]
            values = values[indices]

        # The indices ascend, so those of each block are one range, between two edges.
        places = self.shard.block_places(names)
        edges = torch.searchsorted(indices, indices.new_tensor([0, *(place.stop for place in places)]))
        blocks = zip(self.shard.edit(names), places, pairwise(edges.tolist()), strict=True)
        for block, place, (first, last) in blocks:
            # ``merged`` holds the global values at the block's updated elements. Without momentum, the outer
            # step is taken here, on those elements alone.
            offsets = indices[first:last].long() - place.start
            merged = global_values[place].index_select(0, offsets)
            if not strategy.momentum:
                merged.add_(values[first:last], alpha=strategy.lr)
                global_values[place].index_copy_(0, offsets, merged)
            offsets = offsets.to(block.device)
            if strategy.blend:
                merged.lerp_(block.index_select(0, offsets).to(merged), strategy.blend)
            block.index_copy_(0, offsets, merged.to(block))

    def _mean_of_differing_replicas(self, names: Sequence[str]) -> Tensor | None:
        """Return the replicas' mean of the named parameters, or None if the replicas are identical."""
        island = self.across.island
        differ = island.replicas_differ(self.shard.blocks(names))
        return island.replica_mean(self.shard.read(names)) if differ else None

    def _warn_if_identical(self, change: Tensor) -> None:
        """Warn if all islands made the same update, as when a DDP wrapper around the model spans them."""
        transport = self.across.transport
        if not self.across.island.first or transport.size == 1:
            return
        checksums = allgather_integers(transport, checksum(change))
        if transport.rank == 0 and (checksums == checksums[0]).all() and 0 < change.norm() < torch.inf:
            logger.warning(self._IDENTICAL, transport.size)
