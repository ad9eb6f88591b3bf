"""The parties' own buffers, each mixed with those of the party's neighbours."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives import dense_bytes
from hpc_fl.comm.transport import Transport
from hpc_fl.exchange.exchange import ExchangeResult
from hpc_fl.exchange.outbox import names_everywhere, share_facts
from hpc_fl.gossip.mixer import Mixer, MixingHandle
from hpc_fl.state import PartyStates, flatten_party_states, party_substates
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.topology import Schedule

Present = frozenset[int] | None
"""The parties that take part in a round; None: all."""


@dataclass(frozen=True)
class Mixing:
    """A round's mixing under way."""

    handles: Sequence[MixingHandle]

    def wait(self) -> tuple[int, ...]:
        """Returns when all buffers are mixed: the parties hosted here that were left out of some."""
        return tuple(sorted({party for handle in self.handles for party in handle.wait()}))


@dataclass(eq=False)
class GossipExchange:
    """Mixes buffers by the matrices of ``schedule``, whose nodes are the parties; ``mixers``: by the name of
    a buffer, what carries it; ``elements``: of all buffers of one party. Every rank must make the same calls.

    Absent parties keep their buffers; the weights of those present are those of the graph without them.
    """

    transport: Transport
    schedule: Schedule
    mixers: Mapping[str, Mixer]
    ledger: Ledger
    _: KW_ONLY
    elements: int

    def mix(self, rows: Mapping[str, Tensor], round_: int, present: Present = None) -> tuple[int, ...]:
        """Mixes ``rows``, (B, length) by name for the parties hosted here, in place, and waits. Those of them
        that were left out, as not finite.
        """
        matrix = self.schedule.matrix(round_, present)
        left = [self.mixers[name].mix(of, matrix, round_) for name, of in rows.items()]
        return tuple(sorted({party for parties in left for party in parties}))

    def start(self, rows: Mapping[str, Tensor], round_: int, present: Present = None) -> Mixing:
        """Like :meth:`mix` without waiting; ``rows`` are not to be touched before ``wait()``."""
        matrix = self.schedule.matrix(round_, present)
        return Mixing([self.mixers[name].start(of, matrix, round_) for name, of in rows.items()])

    def report(self, sums: NDArray[np.float64], left_out: Sequence[int], stop: bool) -> ExchangeResult:
        """How the round went for all parties, the same on every rank; no buffers. ``sums``: of the parties
        hosted here that entered, the number, their losses, and the number again.
        """
        facts = share_facts(self.transport, self.ledger, sums, len(left_out), stop)
        weight, loss, parties = facts.sums.sum(0).tolist()
        return ExchangeResult(
            buffers={},
            weight=weight,
            loss=loss / weight if weight > 0 else float("nan"),
            parties=round(parties),
            left_out=names_everywhere(self.transport, left_out) if facts.left_out else (),
            stop=facts.stop,
            dense_bytes=dense_bytes(self.elements, self.transport.size),
        )

    def agree(self, values: Mapping[str, Tensor]) -> None:
        """By name, what that buffer of all parties is now, (length,), the same bits on every rank. Every rank
        must call it.
        """
        for name, tensor in values.items():
            self.mixers[name].agree(tensor)

    def close(self) -> None:
        """Ends the threads and frees the transports of the mixers (collective)."""
        for mixer in self.mixers.values():
            mixer.close()

    def reset(self) -> None:
        """Forgets what the mixers kept of neighbours, when parties are gone for good (collective)."""
        for mixer in self.mixers.values():
            mixer.reset()

    def state(self) -> PartyStates:
        """What the mixers keep for the parties hosted here, for a checkpoint."""
        return flatten_party_states({name: mixer.state() for name, mixer in self.mixers.items()})

    def restore(self, state: PartyStates) -> None:
        """The inverse of :meth:`state`, with the parties hosted here now."""
        for name, mixer in self.mixers.items():
            mixer.restore(party_substates(state, name))
