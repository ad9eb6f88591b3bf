"""The gossip state of one rank, shared by the per-step optimisers that gossip.

It runs the algorithms of :mod:`hpc_fl.strategies` with one party per rank. A round is the local steps between
two gossip steps.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

import torch
from torch import Tensor

from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, OneBit
from hpc_fl.compression.arrays import all_finite, as_array
from hpc_fl.compression.specs import SIGN_BLOCK
from hpc_fl.core.flat import STATISTICS
from hpc_fl.core.state import flatten_state, substate
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.exchange import GossipExchange
from hpc_fl.exchange.gossip import PendingMixing
from hpc_fl.gossip import DenseMixer, Mixer
from hpc_fl.gossip.topology import Schedule, Topology
from hpc_fl.gossip.training import FEW_STEPS, TrainingMixers, default_mixers, rotation_helps
from hpc_fl.strategies import MODEL, Decentralised, LocalWorkResult, Own, legacy, schedule_of
from hpc_fl.strategies.decentralised import allocate_mixed_buffers

_EARLIER: Final = "mixer"
_DEFAULT: Final = "mixing"
"""The prefixes of the mixers' saved state, which tell the earlier method from the default one."""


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
        every: The number of local steps in a round.
        ledger: Counts the bytes sent.
        may_rotate: Whether top-k rotates its basis where that helps, as in ``train``.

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
        every: int = 1,
        ledger: Ledger | None = None,
        may_rotate: bool = False,
    ) -> None:
        ledger = ledger or Ledger()
        self.schedule = schedule = schedule_of(strategy, topology)
        self.strategy = legacy.adapt_gossip_strategy(strategy)
        self._rank = transport.rank
        self._rows = allocate_mixed_buffers(self.strategy, params, 1)
        self._statistics = params.new_empty(0) if statistics is None else statistics.clone()
        self._transport, self._ledger = transport, ledger
        self._earlier = TrainingMixers(codec, period=1 if schedule.static else None, step=step)
        """The method of earlier releases, which their saved states and an explicit ``step`` keep."""
        self._default = self._earlier
        if codec is not None and step is None:
            self._default = _default_mixers(codec, len(params), schedule, self.strategy, every)
            self._default = replace(self._default, rotates=may_rotate and rotation_helps(codec, len(params)))
        self._exchange = self._connect(self._default)
        self._own = Own({name: row[0] for name, row in self._rows.items()}, {})
        self.strategy.init(self._own)
        self._exchange.agree({MODEL: params})
        self._default_entries = list(self._mixer_state())
        self._hook = self.strategy.hook({self._rank: self._own.kept})
        self.rate, self.sound = 0.0, False
        """The sum of the learning rates since the last gossip step, and whether any local step was taken."""
        self._in_flight: PendingMixing | None = None
        self._copies = self._rows
        self._start(0)

    def _connect(self, mixers: TrainingMixers) -> GossipExchange:
        """Build a mixer for each buffer (collective). Statistics and single numbers are never encoded."""
        self._mixers, transport, ledger = mixers, self._transport, self._ledger
        placement = tuple((rank,) for rank in range(transport.size))
        others = replace(mixers, method="choco") if mixers.method == "lookahead" else mixers
        made: dict[str, Mixer] = {}
        for name, rows in self._rows.items():
            make = DenseMixer if rows.shape[1] <= 1 else mixers if name == MODEL else others
            made[name] = make(transport, ledger, placement)
        if len(self._statistics):
            made[STATISTICS] = DenseMixer(transport, ledger, placement)
        elements = self._rows[MODEL].shape[1] + len(self._statistics)
        return GossipExchange(transport, self.schedule, made, ledger, elements=elements)

    def correct(self, params: Tensor, gradient: Tensor) -> None:
        """Apply the strategy's correction, such as gradient tracking, to a local ``gradient`` in place."""
        if self._hook is not None:
            self._hook.gradient((self._rank,), params[None], gradient[None], self._own.model[None])

    def stepped(self, rate: float) -> None:
        """Record a local step taken with the learning rate ``rate``."""
        self.rate += rate
        self.sound = True

    def mix(self, params: Tensor, number: int, statistics: Tensor | None = None) -> None:
        """Run gossip step ``number`` on ``params`` and ``statistics``, in place. Every rank must call this.

        A non-finite tensor is first rolled back to its value after the previous gossip step.
        """
        own = self._own
        update, valid = torch.sub(params, own.model), self.sound
        if not all_finite(as_array(update)):
            update, valid = update.zero_(), False
        mass = self.strategy.mass(own)
        self.strategy.before_mixing(own, LocalWorkResult(update, self.rate, valid))
        if self.strategy.overlap:
            self.wait()
        else:
            self._exchange.mix(self._rows, number)
        self.strategy.after_mixing(own, self._copies[MODEL][0], self.rate)
        params.copy_(own.model)
        if statistics is not None and len(statistics):
            self._mix_statistics(statistics, mass, number)
        self.rate, self.sound = 0.0, False
        self._start(number + 1)

    def _mix_statistics(self, now: Tensor, mass: float, number: int) -> None:
        """Gossip the buffers ``now`` uncompressed. ``mass`` is the push-sum weight before the step."""
        if now.isfinite().all():
            self._statistics.copy_(now)
        row = self._statistics[None]
        self._exchange.mix({STATISTICS: row.mul_(mass)}, number)
        now.copy_(row.div_(self.strategy.mass(self._own))[0])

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
                "kept": self._own.kept,
            }
        )

    def state(self) -> dict[str, Tensor]:
        """Wait for gossip in flight, and return :meth:`tensors` and the mixers' state for a checkpoint."""
        self.wait()
        return {**self.tensors(), **self._mixer_state()}

    def _mixer_state(self) -> dict[str, Tensor]:
        prefix = _EARLIER if self._mixers == self._earlier else _DEFAULT
        return flatten_state({prefix: self._exchange.state().get(self._rank, {})})

    def required_entries(self, state: Mapping[str, Tensor]) -> list[str]:
        """Return the mixers' entries that ``state`` must have, unless the earlier method saved it."""
        return self._default_entries if substate(state, _DEFAULT) else []

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """Load the mixers' part of a result of :meth:`state`, and continue with the method that saved it.

        Every rank must call this.
        """
        earlier = substate(state, _EARLIER)
        mixers = self._earlier if earlier else self._default
        if mixers != self._mixers:
            self._exchange.close()
            self._exchange = self._connect(mixers)
        self._exchange.restore({self._rank: earlier or substate(state, _DEFAULT)})

    def close(self) -> None:
        """Wait for gossip in flight and free the mixers. Every rank must call this."""
        self.wait()
        self._exchange.close()


def _default_mixers(
    codec: Codec, n: int, schedule: Schedule, strategy: Decentralised, every: int
) -> TrainingMixers:
    """Choose the method for models of n parameters, which are mixed after ``every`` optimiser steps."""
    if codec == OneBit():
        codec = OneBit(block=SIGN_BLOCK)
    lasting = every < FEW_STEPS or strategy.follows_mixing
    return default_mixers(codec, n, schedule, exact_mean=strategy.needs_exact_mean, lasting_momentum=lasting)
