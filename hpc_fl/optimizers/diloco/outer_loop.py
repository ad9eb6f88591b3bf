"""The outer loop of a training script, which DiLoCo and FedAvg share.

An *island* is the ranks that train one model together. The *streams* hold the global model, and send and
apply its *fragments* on a schedule. Before each send, the islands hold a *roll call*: a small vote that gives
every rank the maximum of each field of :class:`Roll`, such as whether an island is finishing. An island that
has ended early is *idle*, but still takes part in the others' outer steps. :class:`Start` watches for weights
that the script loads before its first step, which must not count as an update.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import accumulate, compress, pairwise
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from hpc_fl.comm.group import GroupTransport
from hpc_fl.comm.group.departure import HAS_FINISHED
from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.slots import as_bytes, checksum
from hpc_fl.core.state import substate
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.exchange import Exchange
from hpc_fl.optimizers.diloco.across_islands import AcrossIslands, Description, digest
from hpc_fl.optimizers.diloco.correction import Correction
from hpc_fl.optimizers.diloco.exchange import close_exchange
from hpc_fl.optimizers.diloco.island import island_of
from hpc_fl.optimizers.diloco.local_shard import LocalShard
from hpc_fl.optimizers.diloco.local_work import LocalWork
from hpc_fl.optimizers.diloco.repair import replace_non_finite
from hpc_fl.optimizers.diloco.start import Start, adopt_loaded
from hpc_fl.optimizers.diloco.state import (
    CHANGED_BUFFERS,
    KEPT,
    KEPT_COUNT,
    LOADED,
    LOCAL_WORK,
    PARAMETERS,
    SHARD,
    STEPS,
    check_state,
    require_intact_on_all,
    shard_identity,
)
from hpc_fl.optimizers.diloco.step_watch import StepWatch
from hpc_fl.optimizers.diloco.streams import IslandStreams
from hpc_fl.optimizers.diloco.trained_parameters import TrainingWatch, Use
from hpc_fl.optimizers.diloco.votes import Roll, call_roll, vote_on_parameters
from hpc_fl.optimizers.dtensors import is_dtensor, local_part
from hpc_fl.optimizers.local import warn_of_lost_layout
from hpc_fl.strategies.streams import Fragment


class OuterLoop(ABC):
    """Keeps the islands in step, follows which parameters they train, ends the training, and saves its state.

    A method sets the attributes, calls ``_prepare`` and ``_connect_islands``, and implements the three
    abstract methods. Its streams decide what a round does, and :meth:`IslandStreams.prepare` lets them vote.
    """

    model: FlatModel | nn.Module
    every: int
    fragments: int
    ledger: Ledger
    steps: int
    _state_device: ClassVar[str | None] = None
    """The device of a saved state's tensors. None leaves each on its own."""

    @abstractmethod
    def _settings(self) -> object:
        """Return the options of the method, whose ``repr`` must be equal on all ranks."""

    @abstractmethod
    def _exchange(self, n: int, names: Sequence[str]) -> Exchange:
        """Open the exchange of a fragment of n elements, with the named parameters (collective)."""

    @abstractmethod
    def _make_streams(self, **parts: Any) -> IslandStreams:
        """Return the method's streams, given the arguments that all :class:`IslandStreams` take."""

    def _prepare(self, shard: LocalShard, correction: Correction, *, saves_work: bool) -> None:
        """Check the model and begin to observe it, without communication."""
        self._shard = shard
        self._island = island_of(shard.module, set(shard.parameters), shard.words)
        self._initial = shard.parameters
        self._correction = correction
        self._step_watch = StepWatch(shard)
        self._saves_work = saves_work
        self._statistics = shard.read(shard.statistics)
        """The running statistics at the last meeting, which replace a NaN that has reached all islands."""
        self._began_at = 0
        """The number of inner steps at the start, or at the last resume."""
        self._watch = TrainingWatch(shard, self.every)
        self._ended_at: int | None = None
        """In :meth:`finish`, the number of inner steps that this island has taken."""

    def _connect_islands(self, ranks: Transport, *, resumed: bool) -> None:
        """Connect the islands of ``ranks``, and make this rank's model the global model."""
        self._across = AcrossIslands(ranks, self._island, self._describe(resumed=resumed), self.ledger)
        self._transport = self._across.transport
        self._on_group = isinstance(ranks, GroupTransport)
        warn_of_lost_layout(self.model, ranks.rank)
        is_first = not hasattr(self, "_streams")  # ElasticDiLoCo connects again after each fault.
        self._build_streams()
        if is_first:
            self._watch_start(Start(self._streams, warns=not resumed))

    def _watch_start(self, start: Start | None) -> None:
        """Replace the watch for weights that are loaded before the next step."""
        if self._step_watch.start:
            self._step_watch.start.close()
        self._step_watch.start = start

    @property
    def excluded(self) -> bool:
        """Whether this island's latest update was excluded as not finite. All its ranks see the same."""
        return self._streams.excluded

    def changed_frozen(self) -> list[str]:
        """Return the names of the frozen parameters that have changed on this rank, such as an EMA copy."""
        return self._watch.frozen.changed()

    def _build_streams(self) -> None:
        """Create the streams of the shard's parameters, with their present values as the global model."""
        shard = self._shard
        leads = self._island.leads
        names = shard.padded_fragments(self.fragments, shard.parameters)
        # Only the first replica of a shard holds the global model. The others get fragments of length 0.
        bounds = pairwise(accumulate((shard.numel(part) if leads else 0 for part in names), initial=0))
        fragments = [
            Fragment(slice(start, stop), self._exchange(stop - start, part if leads else []))
            for (start, stop), part in zip(bounds, names, strict=True)
        ]

        self._correction.attach(self._across, [fragment.exchange for fragment in fragments])
        self._streams = self._make_streams(
            every=self.every,
            agreed=shard.read(shard.parameters if leads else ()),
            fragments=fragments,
            serve=self._correction.serve,
            correction=self._correction,
            shard=shard,
            across=self._across,
            names=dict(zip(fragments, names, strict=True)),
            optimizers=self._step_watch.optimizers,
        )
        if start := self._step_watch.start:
            start.streams = self._streams

    def _describe(self, *, resumed: bool) -> Description:
        shard = self._shard
        return Description(
            shapes=digest(shard.whole_shapes(shard.parameters)),
            sharding=digest(shard.placements(shard.parameters)),
            options=digest((self._settings(), resumed)),
            weights=0 if resumed else checksum(shard.read([*shard.parameters, *shard.statistics])),
        )

    @torch.no_grad()
    def step(self) -> bool:
        """Count one inner step, and send or apply any fragment that is due. Every rank must call this.

        An island with a non-finite update in any shard is excluded from the mean and continues from the
        global model. Errors of the :class:`Exchange` propagate.

        Returns:
            Whether an outer update was applied in this step.

        Raises:
            ModelError: If the model has gained a trainable parameter, or an unfrozen one is on another device
                or is not distributed like the others. Also if master weights have undone an outer step.
            TransportError: On a process group, if a peer has died or the group's timeout has passed.
        """
        self._watch.before_step()
        applied = self._take_step()
        self._watch.after_step()
        return applied

    def _take_step(self) -> bool:
        HAS_FINISHED.clear()
        masters = self._step_watch.masters
        meets = self._streams.meets(self.steps + 1)
        if meets:
            masters.before_round()
        applied = self._advance()
        if meets:
            masters.after_round()
        # Not earlier, because ElasticDiLoCo repeats the comparison after a fault.
        if (start := self._step_watch.start) and start.is_compared:
            self._watch_start(None)
        return applied

    def _advance(self) -> bool:
        """Take the next step of the schedule, and return whether an outer update was applied."""
        self.steps += 1
        if self._streams.sends(self.steps):
            self._agree_on_step(self.steps)
            self._watch.mark_synchronised()
        return self._exchange_fragments(self.steps)

    def _exchange_fragments(self, step: int) -> bool:
        self._streams.idle = self._ended_at is not None
        return self._streams.meet(step, {}, step, self._transport.size)

    def _agree_on_step(self, step: int) -> bool:
        """Hold the roll call of ``step`` and act on it. Return whether that has changed the global model.

        The roll call also tells the islands that wait in :meth:`finish` to take part in this step.
        """
        if self._ended_at is None:
            self._shard.require_no_new_parameters()

        uses = self._watch.uses()
        own_roll = Roll(step=step, changes=self._streams.sends(step) and self._differ(uses))
        own_roll = own_roll._replace(loaded=self._has_loaded(), spoilt=self._streams.may_be_spoilt(step))
        # A finishing island learns the step from one call, catches up, and answers the next from that step.
        roll = self._call_roll(own_roll)
        while roll.finishing:
            roll = self._call_roll(own_roll)

        # Deal with loaded weights, with NaN, and with parameters that were frozen or unfrozen.
        if start := self._step_watch.start:
            start.is_compared = True
        if roll.loaded:
            self._adopt_loaded()
        self._repair(roll)
        averaged = self._follow(uses, idle=self._ended_at is not None) if roll.changes else []
        self._watch.known.update(averaged)

        if self._streams.sends(step):
            work = self._step_watch.work
            self._step_watch.work = LocalWork()
            self._streams.prepare(work)
        return bool(averaged or roll.loaded)

    def _has_loaded(self) -> bool:
        start = self._step_watch.start
        return start is not None and start.loaded is not None

    def _adopt_loaded(self) -> bool:
        return adopt_loaded(self._step_watch.start, self._streams)

    def _repair(self, roll: Roll) -> None:
        """Replace the buffers and the frozen parameters that a NaN has reached (collective)."""
        shard = self._shard
        frozen = self._watch.frozen
        buffers = self._streams.local_buffers()
        if roll.spoilt:
            names = [*buffers, *filter(shard.can_average, frozen.names())]
            # Only a tensor that training has changed can have been spoilt by it.
            changed = {*shard.statistics, *filter(shard.changed_buffers().get, buffers), *frozen.changed()}
            # If no island can restore a tensor and all are stuck (excluded, or ended), that is an error.
            is_stuck = self.excluded or bool(roll.step and self._ended_at is not None)
            replace_non_finite(names, changed, shard, self._across, is_stuck=is_stuck)

        # Remember the last finite running statistics, as a fallback. FedAvg's streams restore their own.
        if {*shard.statistics} & {*buffers}:
            now = shard.read(shard.statistics)
            self._statistics = now.where(now.isfinite(), self._statistics)
            if roll.spoilt:
                shard.write(shard.statistics, self._statistics)

    def _differing(self, names: Sequence[str]) -> list[str]:
        """Return the named parameters in which the islands differ, by sending hashes (collective)."""
        return list(compress(names, self._across.differ(self._watch.frozen.fingerprints(names))))

    def _call_roll(self, local_roll: Roll) -> Roll:
        self._streams.make_way()
        return call_roll(self._across, local_roll._replace(undone=self._step_watch.masters.has_undone))

    def _differ(self, uses: Mapping[str, Use]) -> bool:
        """Return whether ``uses`` asks for more than outer steps on the synchronised parameters."""
        used = {name: use for name, use in uses.items() if use != Use.FROZEN}
        return used != dict.fromkeys(self._shard.parameters, Use.TRAINED)

    def _follow(self, local_uses: Mapping[str, Use], *, idle: bool) -> list[str]:
        """Synchronise the parameters that any island trains from now on. Every rank must call this.

        Returns:
            The parameters that were averaged, because they were frozen or unfrozen.
        """
        shard = self._shard
        # ``averaged`` maps each name to whether this island's values count in its mean.
        trained, averaged = vote_on_parameters(self._across, local_uses, shard.parameters, idle=idle)
        selection_changes = trained != shard.parameters
        if selection_changes:
            island_of(shard.module, {*self._initial, *trained}, shard.words)  # It raises if they do not fit.
            self._streams.idle = idle
            self._streams.apply_in_flight()

        # Average each parameter that enters or leaves the selection, unless the islands already agree on it.
        frozen = [name for name in averaged if name not in shard.parameters]
        equal = {*frozen} - {*self._differing(frozen)}  # such as a base model that all have loaded
        for name, counts in averaged.items():
            if name not in equal:
                self._average(name, counts=counts)

        if selection_changes:
            # The parameters that stay keep their global values, momentum and residuals in the new streams.
            states = self._streams.outer_states()
            self._select(trained)
            self._streams.take_over(states)
        return list(averaged)

    def _average(self, name: str, *, counts: bool) -> None:
        """Write the islands' mean to a parameter, or its global values if no island's are finite."""
        shard = self._shard
        if name in shard.parameters or shard.can_average(name):
            mean = self._across.shard_mean(shard.read([name]), counts=counts)
            if name in shard.parameters and not self._island.all_finite(mean):
                mean = shard.split(shard.parameters, self._streams.global_params())[name]
            if not torch.equal(mean, shard.read([name])):  # A write would round a float64 parameter.
                shard.write([name], mean)
        elif type(param := shard.all_parameters()[name]) is nn.Parameter or is_dtensor(param):
            # Integers take the first island's values. A subclass may need its scales.
            param = local_part(param)
            data = as_bytes(param).to(shard.device, copy=True)
            self._transport.broadcast(data)
            param.copy_(self._island.from_leader(data).view(param.dtype).view_as(param))

    def _select(self, names: Sequence[str]) -> None:
        """Replace the streams by new ones over the named parameters. Every rank must call this."""
        self._shard.select(names)
        self._watch.known.update(names)
        self._close_streams()
        self._build_streams()

    @torch.no_grad()
    def consensus(self) -> Tensor:
        """Return the global parameters and the islands' mean running statistics. Every rank must call this.

        Returns:
            A float32 vector (n,) that includes the parameters that were frozen during training. Under FSDP2
            it holds only this rank's shard of each parameter.
        """
        if self._shard.statistics:
            self._call_roll(Roll(consensus=True))
        return torch.cat([self._global_parameters(), self._mean_statistics()])

    def _mean_statistics(self) -> Tensor:
        return self._across.mean(self._shard.read(self._shard.statistics))

    def _global_parameters(self) -> Tensor:
        """Return the global values of a FlatModel's parameters, or of all that were ever synchronised."""
        shard = self._shard
        values = self._streams.global_params()
        names = [name for name in shard.names if name in self._watch.known]
        if isinstance(self.model, FlatModel):
            names = [segment.name for segment in self.model.segments]
        if names == shard.parameters:
            return values
        parts = shard.split(shard.parameters, values)
        return torch.cat([parts[name] if name in parts else shard.read([name]) for name in names])

    @torch.no_grad()
    def finish(self) -> None:
        """Wait for the other islands, and load the global model. ``steps`` is then the most of any."""
        self._step_watch.masters.before_round()
        self._finish()
        self._step_watch.masters.after_round()
        HAS_FINISHED.set()
        self._ended_at = None
        self._watch.mark_synchronised()
        self._watch.forget_values()
        self._watch_start(Start(self._streams, warns=True))

    def _finish(self) -> None:
        """Take part in the steps of the islands that still train, and then merge the models."""
        was_loaded = self._was_only_loaded() or self._watch.was_overwritten()
        self._ended_at, own_model = self._island.max(self.steps, int(not was_loaded))
        # Each pass catches up with a step that other islands are taking, until 0 says that all have ended.
        while step := self._repeated(partial(self._merge_or_wait, self.steps, own_model=own_model)):
            while self.steps < step:
                self._take_step()

    def _was_only_loaded(self) -> bool:
        """Return whether the island has other weights than the global model, but has not trained at all."""
        start = self._step_watch.start
        is_untrained = self.steps == self._began_at and not (start and start.has_trained)
        # The resumed model of a single island, which has trained before, cannot be told from a loaded one.
        is_telling = start is not None or self._transport.size > 1
        return bool(self._island.max(int(is_untrained and is_telling and self._streams.has_moved()))[0])

    def _repeated[T](self, operation: Callable[[], T]) -> T:
        """Return the result of an operation. ElasticDiLoCo repeats it after a fault."""
        return operation()

    def _merge_or_wait(self, steps: int, *, own_model: int) -> int:
        """Return the step that other islands are taking. If all have ended, merge the models and return 0."""
        assert self._ended_at is not None
        self._wait_for_fragments()
        uses = self._watch.uses(final=True)
        own_roll = Roll(finishing=True, last=steps, own_model=own_model, changes=self._differ(uses))
        own_roll = own_roll._replace(loaded=self._has_loaded(), spoilt=self._streams.may_be_spoilt())
        # An island that still trains may call consensus(), whose collective this island must join.
        while (roll := self._call_roll(own_roll)).consensus:
            self._mean_statistics()
        if roll.step:
            return roll.step

        shard = self._shard
        # All islands have ended. If all have loaded the same weights, these become the global model.
        # Otherwise their remaining changes are merged in a last exchange.
        idle = self._ended_at < roll.last
        loaded = not roll.own_model and self._across.are_equal(shard.read(shard.parameters))
        if loaded:
            self._streams.restart_from(shard.read(shard.parameters))
        elif roll.loaded:
            self._adopt_loaded()

        self._repair(roll)
        if roll.changes:
            self._follow(uses, idle=idle)
        if not loaded:
            self._streams.idle = idle
            self._streams.finish(roll.last, {}, roll.last + 1, self._transport.size)
        self._load_final_model()
        return 0

    def _wait_for_fragments(self) -> None:
        """Wait for what the other islands apply before the next roll call, as a result may need messages."""
        self._streams.wait_before(self._streams.next_send(self.steps))

    def _load_final_model(self) -> None:
        shard = self._shard
        shard.write(shard.parameters, self._streams.global_params())
        if isinstance(self.model, FlatModel):
            self.model.load(torch.cat([self._global_parameters(), self._mean_statistics()]))
        else:
            self._streams.average_buffers()

    def state_dict(self) -> dict[str, Tensor]:
        """Return copies of the state, with the fragments in flight but without model and inner optimiser.

        The state belongs to this rank, so every rank saves its own, together or one after the other.
        """
        shared, kept = self._streams.state()
        codec_state = {
            f"{KEPT}.{name}": tensor for name, tensor in kept.get(self._transport.rank, {}).items()
        }
        return self._copies(shared | codec_state | {KEPT_COUNT: torch.tensor(len(codec_state))})

    def _copies(self, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return copies of the streams' ``state``, the global model, the correction and the position."""
        identity = shard_identity(self._shard, self._island, self._shard.parameters)
        numbers = {STEPS: torch.tensor(self.steps), SHARD: torch.tensor(identity)}
        entries = {**numbers, PARAMETERS: self._watch.state(), "params": self._streams.agreed, **state}
        entries |= self._correction.state()
        if self._saves_work:
            entries[LOCAL_WORK] = self._step_watch.state()

        # A new state has neither entry, which torch.distributed.checkpoint would miss in an earlier one.
        flags = [*self._shard.changed_buffers().values()] if self.steps else []
        if any(flags):
            entries[CHANGED_BUFFERS] = torch.tensor(flags)
        if (start := self._step_watch.start) and start.has_trained and start.loaded is not None:
            entries[LOADED] = start.loaded
        return {name: tensor.detach().to(self._state_device, copy=True) for name, tensor in entries.items()}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Continue from a saved state. Every rank must call this.

        Args:
            state: This rank's :meth:`state_dict`, on any device.

        Raises:
            CheckpointError: On all ranks, if a state belongs to another model, another shard or another
                division into fragments, if it has a missing, misshapen or non-finite entry, or if the states
                are of different steps. Nothing is changed then.
        """
        self._streams.make_way()
        state, names = check_state(state, self._shard, self._across, self.fragments, self._streams.vectors())
        require_intact_on_all(self._across, self._correction.faults(state))

        if names != self._shard.parameters:
            self._select(names)
        self._restore_options(state)
        self._correction.restore(state)  # The guard must see an exchange that the streams repeat.
        self._step_watch.work = LocalWork(*state[LOCAL_WORK].tolist()) if LOCAL_WORK in state else LocalWork()
        self._streams.restore(state, {self._transport.rank: substate(state, KEPT)})
        if CHANGED_BUFFERS in state:
            self._shard.restore_changed_buffers(state[CHANGED_BUFFERS].flatten().tolist())
        self._watch.restore(state.get(PARAMETERS))
        self.steps = self._began_at = int(state[STEPS])
        self._watch_start(self._resumed_start(state))

    def _restore_options(self, state: Mapping[str, Tensor]) -> None:  # noqa: B027 - FedAvg has none
        """Continue with the options that the script had assigned when it saved ``state``."""

    def _resumed_start(self, state: Mapping[str, Tensor]) -> Start | None:
        """Return a watch for loaded weights, unless the saved model may hold work that has yet to be sent."""
        work = self._step_watch.work
        # torch.distributed.checkpoint may have taken one step, with a learning rate of 0.
        harmless_steps = 1 if work.lr == 0 else 0
        # There is unsent work in mid-round, after optimiser steps, or while a fragment is due.
        has_work = self.steps % self.every or work.steps > harmless_steps or state["due"][:, 0].any()

        # In these cases, an island's model may differ from the global model even at the end of a round.
        streams = self._streams
        keeps_own = self.fragments > 1 or streams.local or streams.strategy.blend or self._transport.size == 1
        if LOADED not in state and (has_work or (self.steps and keeps_own)):
            return None

        start = Start(self._streams, warns=False)
        if LOADED in state:
            start.loaded = state[LOADED].clone()
            start.has_trained = True
            start.has_stepped = True
        return start

    def close(self) -> None:
        """Wait for fragments in flight and free the communication resources. Every rank must call this."""
        self._watch_start(None)
        self._close_streams()

    def _close_streams(self) -> None:
        for fragment in self._streams.fragments:
            fragment.wait()
            close_exchange(fragment.exchange)
        self._streams.close()
