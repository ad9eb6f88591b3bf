"""A rank's model among those of its neighbours: what all per-step optimisers with gossip are made of.

Algorithms of :mod:`hpc_fl.strategies`, with ranks for parties and the steps between two mixings for rounds.
"""

from collections.abc import Mapping
from typing import Final

import torch
from torch import Tensor

from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec
from hpc_fl.compression.arrays import all_finite, as_array
from hpc_fl.exchange import GossipExchange
from hpc_fl.exchange.gossip import Mixing
from hpc_fl.flat import STATISTICS
from hpc_fl.gossip import mixing
from hpc_fl.state import flatten_state, substate
from hpc_fl.strategies import MODEL, Decentralised, LocalWorkResult, Own, legacy, schedule_of
from hpc_fl.strategies.decentralised import rows_of
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.topology import Topology

_MIXER: Final = "mixer"


class Neighbours:
    """Mixes a rank's parameters (n,) with those of the ranks next to it, as ``strategy`` says.

    ``params`` and ``statistics`` are what the rank begins with, the same on all. ``codec``, ``step``: as of
    :func:`hpc_fl.gossip.mixing`. Memory: n float32, and what the strategy and the codec keep. Making one is
    collective. Raises :class:`TopologyError` or :class:`CodecError` for what cannot serve.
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
        ledger: Ledger | None = None,
    ) -> None:
        ledger = ledger or Ledger()
        self.schedule = schedule = schedule_of(strategy, topology)
        self.strategy = legacy.decentralised(strategy)
        self._rank = transport.rank
        self._rows = rows_of(self.strategy, params, 1)
        mixers = {
            name: mixing(
                transport,
                codec if rows.shape[1] > 1 else None,
                changing=not schedule.static,
                step=step,
                ledger=ledger,
            )
            for name, rows in self._rows.items()
        }
        self._statistics = params.new_empty(0) if statistics is None else statistics.clone()
        if len(self._statistics):
            mixers[STATISTICS] = mixing(transport, ledger=ledger)
        elements = len(params) + len(self._statistics)
        self._exchange = GossipExchange(transport, schedule, mixers, ledger, elements=elements)
        self._own = Own({name: row[0] for name, row in self._rows.items()}, {})
        self.strategy.init(self._own)
        self._exchange.agree({MODEL: params})
        self._hook = self.strategy.hook({self._rank: self._own.kept})
        self.rate, self.sound = 0.0, False
        """Of the steps since the last mixing: the sum of their learning rates, and whether there was any."""
        self._under_way: Mixing | None = None
        self._copies = self._rows
        self._start(0)

    def correct(self, params: Tensor, gradient: Tensor) -> None:
        """What the algorithm does to a local ``gradient`` (n,) at ``params`` before the step along it."""
        if self._hook is not None:
            self._hook.gradient((self._rank,), params[None], gradient[None], self._own.model[None])

    def stepped(self, rate: float) -> None:
        """Notes a local step at this learning rate."""
        self.rate += rate
        self.sound = True

    def mix(self, params: Tensor, number: int, statistics: Tensor | None = None) -> None:
        """Ends the local steps before mixing ``number`` (0, 1, ...): changes ``params`` and ``statistics`` in
        place. What is not finite goes back to what it was after the last mixing. Every rank must call it.
        """
        own = self._own
        update, sound = torch.sub(params, own.model), self.sound
        if not all_finite(as_array(update)):
            update, sound = update.zero_(), False
        mass = self.strategy.mass(own)
        self.strategy.before_mixing(own, LocalWorkResult(update, self.rate, sound))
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
        """Averages them as float32, whatever the codec; ``mass``: of this rank before the mixing."""
        if now.isfinite().all():
            self._statistics.copy_(now)
        row = self._statistics[None]
        self._exchange.mix({STATISTICS: row.mul_(mass)}, number)
        now.copy_(row.div_(self.strategy.mass(self._own))[0])

    def _start(self, number: int) -> None:
        """Starts to mix what the next steps begin with, where the algorithm overlaps."""
        if self.strategy.overlap:
            self._copies = {name: rows.clone() for name, rows in self._rows.items()}
            self._under_way = self._exchange.start(self._copies, number)

    def wait(self) -> None:
        """Returns when nothing is under way."""
        if self._under_way is not None:
            self._under_way.wait()
            self._under_way = None

    def tensors(self) -> dict[str, Tensor]:
        """What is kept between steps beside the mixers: the tensors themselves."""
        mixed = self._copies if self.strategy.overlap else {}
        return flatten_state(
            {
                "row": {name: row[0] for name, row in self._rows.items()},
                "mixed": {name: row[0] for name, row in mixed.items()},
                "kept": self._own.kept,
            }
        )

    def state(self) -> dict[str, Tensor]:
        """The same with what the mixers keep, for a checkpoint; waits for the mixing under way."""
        self.wait()
        return {**self.tensors(), **flatten_state({_MIXER: self._exchange.state().get(self._rank, {})})}

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """Takes over what the mixers of :meth:`state` kept. Every rank must call it."""
        self._exchange.restore({self._rank: substate(state, _MIXER)})

    def close(self) -> None:
        """Waits for what is under way, and frees what it holds (collective)."""
        self.wait()
        self._exchange.close()
