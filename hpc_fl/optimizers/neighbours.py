"""The gossip state of one rank, shared by the per-step optimisers that gossip.

It runs the algorithms of :mod:`hpc_fl.strategies` with one party per rank. A round is the local steps between
two gossip steps.
"""

import warnings
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, Identity
from hpc_fl.compression.arrays import all_finite, as_array
from hpc_fl.compression.registry import with_sign_blocks
from hpc_fl.core.flat import STATISTICS
from hpc_fl.core.state import flatten_state, substate
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.exchange import GossipExchange
from hpc_fl.exchange.gossip import PendingMixing
from hpc_fl.gossip import DenseMixer, Mixer
from hpc_fl.gossip.drift import DriftWatch
from hpc_fl.gossip.rules import RULES, GossipRun
from hpc_fl.gossip.topology import Topology
from hpc_fl.gossip.training import Choice, TrainingMixers, choose, warnings_of
from hpc_fl.strategies import MODEL, Decentralised, LocalWorkResult, Own, schedule_of
from hpc_fl.strategies.decentralised import allocate_mixed_buffers

_PLAIN: Final = "mixer"
_UNNAMED: Final = "mixing"
"""The prefix of the mixers' saved state is the name of their rule, or else one of these two."""


class NeighbourGossip:
    """Mixes a rank's parameters with those of its neighbours, according to a decentralised strategy.

    Every rank must construct it. It holds n floats plus the state of the strategy and the codec.

    Args:
        transport: The ranks.
        params: The initial parameters (n,), equal on all ranks.
        topology: The graph, with one node per rank.
        strategy: The gossip algorithm.
        codec: The compression of the models, or None.
        statistics: The initial averaged buffers (BatchNorm statistics), equal on all ranks.
        step: The consensus step size of CHOCO, or of DeepSqueeze on a time-varying topology. None chooses the
            method and its step.
        local_momentum: The expected argument of :meth:`begin`.
        is_per_step: As in :class:`GossipRun`.
        ledger: Counts the bytes sent.

    Raises:
        TopologyError: If the topology does not suit the strategy.
        CodecError: If the codec does not support gossip.
    """

    def __init__(
        self,
        transport: Transport,
        params: Tensor,
        topology: Topology,
        strategy: Decentralised,
        codec: Codec | None = None,
        *,
        statistics: Tensor | None = None,
        step: float | None = None,
        local_momentum: bool = False,
        is_per_step: bool = False,
        ledger: Ledger | None = None,
    ) -> None:
        ledger = ledger or Ledger()
        self.schedule = schedule = schedule_of(strategy, topology)
        self.strategy = strategy
        self._rank = transport.rank
        self._rows = allocate_mixed_buffers(self.strategy, params, 1)
        self._statistics = params.new_empty(0) if statistics is None else statistics.clone()
        self._transport = transport
        self._ledger = ledger

        codec = codec or Identity()
        plain = TrainingMixers(codec, period=1 if schedule.static else None, step=step)
        self._plain = Choice(plain, plain)
        """The method of the first releases, which their saved states and an explicit ``step`` keep."""
        codec = with_sign_blocks(codec)
        self.run = GossipRun(codec, len(params), schedule, strategy, local_momentum, is_per_step=is_per_step)
        self._has_begun = self._is_restored = False
        self._exchange = self._connect(choose(self.run) if step is None else self._plain)

        self._party_state = Own({name: row[0] for name, row in self._rows.items()}, {})
        self.strategy.init(self._party_state)
        self._exchange.agree({MODEL: params})
        self._hook = self.strategy.hook({self._rank: self._party_state.kept})

        self.rate = 0.0
        """The sum of the learning rates since the last gossip step."""
        self.sound = False
        """Whether any local step was taken since the last gossip step."""
        self._in_flight: PendingMixing | None = None
        self._copies = self._rows
        self._drift = DriftWatch()
        self._start(0)

    def begin(self, *, local_momentum: bool) -> None:
        """Settle the method and warn of its risks, once. Every rank must call this before :meth:`mix`.

        Args:
            local_momentum: Whether this rank's optimiser carries its momentum across gossip steps.
        """
        if self._has_begun:
            return
        self._has_begun = True
        # A method that a rule has chosen may depend on the momentum, which is known only now.
        if self._choice.rule is not None and not self._is_restored:
            on_any_rank = np.array([local_momentum], np.int64)
            self._transport.allreduce(on_any_rank, "max")
            self.run = replace(self.run, local_momentum=bool(on_any_rank[0]))
            if self._switch_to(choose(self.run)):
                self._exchange.agree({MODEL: self._party_state.model})
                self._start(0)
        if self._rank == 0:
            for text in warnings_of(self.run, self._choice):
                warnings.warn(f"gossip: {text}", RuntimeWarning, stacklevel=2)

    def _switch_to(self, choice: Choice) -> bool:
        """Replace the mixers if ``choice`` has others (collective), and return whether it has."""
        if differs := choice != self._choice:
            self.close()
            self._exchange = self._connect(choice)
        return differs

    def _connect(self, choice: Choice) -> GossipExchange:
        """Build a mixer for each buffer (collective). Statistics and single numbers are never encoded."""
        self._choice = choice
        transport = self._transport
        ledger = self._ledger
        placement = tuple((rank,) for rank in range(transport.size))

        mixers: dict[str, Mixer] = {}
        for name, rows in self._rows.items():
            if rows.shape[1] <= 1:
                mixers[name] = DenseMixer(transport, ledger, placement)
            elif name == MODEL:
                mixers[name] = choice.models(transport, ledger, placement)
            else:
                mixers[name] = choice.others(transport, ledger, placement)
        if len(self._statistics):
            mixers[STATISTICS] = DenseMixer(transport, ledger, placement)

        elements = self._rows[MODEL].shape[1] + len(self._statistics)
        return GossipExchange(transport, self.schedule, mixers, ledger, elements=elements)

    def correct(self, params: Tensor, gradient: Tensor) -> None:
        """Apply the strategy's correction, such as gradient tracking, to a local ``gradient`` in place."""
        if self._hook is not None:
            self._hook.gradient((self._rank,), params[None], gradient[None], self._party_state.model[None])

    def stepped(self, rate: float) -> None:
        """Record a local step taken with the learning rate ``rate``."""
        self.rate += rate
        self.sound = True

    def mix(self, params: Tensor, number: int, statistics: Tensor | None = None) -> bool:
        """Run gossip step ``number`` on ``params`` and ``statistics``, in place. Every rank must call this.

        A non-finite tensor is first rolled back to its value after the previous gossip step. The result says
        whether ``params`` were finite.
        """
        party_state = self._party_state
        update = torch.sub(params, party_state.model)
        valid = self.sound
        if not (finite := all_finite(as_array(update))):
            update = update.zero_()
            valid = False

        mass = self.strategy.mass(party_state)
        self._drift.before_mixing(party_state.model, update, self.rate)
        self.strategy.before_mixing(party_state, LocalWorkResult(update, self.rate, valid))
        if self.strategy.overlap:
            self.wait()  # The copies of the last round's model were mixed during the local steps.
        else:
            self._exchange.mix(self._rows, number)
        self.strategy.after_mixing(party_state, self._copies[MODEL][0], self.rate)
        self._drift.after_mixing(party_state.model)

        params.copy_(party_state.model)
        if statistics is not None and len(statistics):
            self._mix_statistics(statistics, mass, number)

        self.rate = 0.0
        self.sound = False
        self._start(number + 1)
        return finite

    def _mix_statistics(self, now: Tensor, mass: float, number: int) -> None:
        """Gossip the buffers ``now`` uncompressed. ``mass`` is the push-sum weight before the step."""
        if now.isfinite().all():
            self._statistics.copy_(now)
        row = self._statistics[None]
        # As in push-sum, mix the values times the old weight, and divide by the new one.
        self._exchange.mix({STATISTICS: row.mul_(mass)}, number)
        now.copy_(row.div_(self.strategy.mass(self._party_state))[0])

    def _start(self, number: int) -> None:
        """Start gossip step ``number`` in the background, if the strategy overlaps it with training."""
        if self.strategy.overlap:
            self._copies = {name: rows.clone() for name, rows in self._rows.items()}
            self._in_flight = self._exchange.start(self._copies, number)

    def wait(self) -> None:
        """Wait for the background gossip step, if there is one."""
        if self._in_flight is not None:
            self._in_flight.wait()
            self._in_flight = None

    def tensors(self) -> dict[str, Tensor]:
        """Return the strategy's state tensors by reference, without the mixers' state."""
        mixed = self._copies if self.strategy.overlap else {}
        return flatten_state(
            {
                "row": {name: row[0] for name, row in self._rows.items()},
                "mixed": {name: row[0] for name, row in mixed.items()},
                "kept": self._party_state.kept,
            }
        )

    def state(self) -> dict[str, Tensor]:
        """Wait for gossip in flight, and return :meth:`tensors` and the mixers' state for a checkpoint."""
        self.wait()
        return {**self.tensors(), **self._mixer_state()}

    def _mixer_state(self) -> dict[str, Tensor]:
        prefix = self._choice.rule or (_PLAIN if self._choice == self._plain else _UNNAMED)
        return flatten_state({prefix: self._exchange.state().get(self._rank, {})})

    def _choice_in(self, state: Mapping[str, Tensor]) -> tuple[str, Choice]:
        """Return the prefix of the mixers' entries in ``state``, and the choice that it names."""
        prefix = next((name for name in (_PLAIN, _UNNAMED, *RULES) if substate(state, name)), "")
        if prefix == _PLAIN:
            return prefix, self._plain
        if prefix == _UNNAMED and self._plain.models.step is None:
            return prefix, choose(self.run)
        if prefix in RULES and "choco" in self.run.codec.mixed_by:
            return prefix, choose(self.run, prefix)
        return prefix, self._choice

    def required_entries(self, state: Mapping[str, Tensor]) -> list[str]:
        """Return the entries of the models' mixer that ``state`` must have for :meth:`restore`."""
        prefix, choice = self._choice_in(state)
        return [f"{prefix}.{MODEL}.{name}" for name in choice.models.state_names()] if prefix else []

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """Load the mixers' part of a result of :meth:`state`, and continue with the method that saved it.

        Every rank must call this.
        """
        prefix, choice = self._choice_in(state)
        self._switch_to(choice)
        self._is_restored = True
        self._exchange.restore({self._rank: substate(state, prefix)})

    def close(self) -> None:
        """Wait for gossip in flight and free the mixers. Every rank must call this."""
        self.wait()
        self._exchange.close()
