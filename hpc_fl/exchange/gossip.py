"""The exchange of a gossip run, which mixes each party's buffers with those of its neighbours."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives import dense_bytes
from hpc_fl.collectives.allgather import allgather_bytes_sent
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import ROUND_TOTALS
from hpc_fl.comm.transport import Transport
from hpc_fl.core.state import PartyStates, flatten_party_states, party_substates
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.exchange.exchange import ExchangeResult
from hpc_fl.exchange.outbox import gather_party_ids
from hpc_fl.gossip.mixer import Mixer, MixingHandle
from hpc_fl.gossip.topology import Schedule

Present = frozenset[int] | None
"""The parties that take part in a round, or None for all."""
_TOTALS: Final = 5
"""The numbers that a rank reports of a round: three sums, its excluded parties, and its wish to stop."""


@dataclass(frozen=True)
class PendingMixing:
    """A gossip step that is in flight."""

    handles: Sequence[MixingHandle]

    def wait(self) -> tuple[int, ...]:
        """Wait until all buffers are mixed. Return the hosted parties that were excluded as not finite."""
        return tuple(sorted({party for handle in self.handles for party in handle.wait()}))


@dataclass(frozen=True)
class LocalTotals:
    """This rank's statistics of one round.

    Attributes:
        sums: For the hosted parties that contributed: their weight, their summed loss and their number.
        left_out: The hosted parties that were excluded.
    """

    sums: NDArray[np.float64]
    left_out: Sequence[int]


@dataclass(eq=False)
class GossipExchange:
    """Averages each party's buffers with its neighbours' buffers. Every rank must make the same calls.

    Absent parties keep their buffers, and the others mix by the weights of the graph without them.

    Args:
        transport: The ranks that take part.
        schedule: The mixing matrix of each round. Its nodes are the parties.
        mixers: The mixer of each buffer, by name.
        ledger: Counts the bytes that are sent.
        elements: The total length of one party's buffers.
    """

    transport: Transport
    schedule: Schedule
    mixers: Mapping[str, Mixer]
    ledger: Ledger
    _: KW_ONLY
    elements: int

    def mix(self, rows: Mapping[str, Tensor], round_: int, present: Present = None) -> tuple[int, ...]:
        """Run one gossip step in place, and wait for it.

        Args:
            rows: The buffers (B, length) of the hosted parties, by name.
            round_: The round, which selects the mixing matrix.
            present: The parties that take part, or None for all.

        Returns:
            The hosted parties that were excluded because a buffer was not finite.
        """
        matrix = self.schedule.matrix(round_, present)
        excluded = [self.mixers[name].mix(buffer, matrix, round_) for name, buffer in rows.items()]
        return tuple(sorted({party for parties in excluded for party in parties}))

    def start(self, rows: Mapping[str, Tensor], round_: int, present: Present = None) -> PendingMixing:
        """Start :meth:`mix` without waiting. Do not touch ``rows`` until ``wait()`` has returned."""
        matrix = self.schedule.matrix(round_, present)
        return PendingMixing(
            [self.mixers[name].start(buffer, matrix, round_) for name, buffer in rows.items()]
        )

    def simulated_bytes(self, rows: Mapping[str, Tensor], round_: int, present: Present = None) -> int:
        """Return the payload bytes that the hosted parties would have sent in a round from a rank each."""
        matrix = self.schedule.matrix(round_, present)
        row_bytes = {name: buffer.shape[1] * buffer.element_size() for name, buffer in rows.items()}
        return sum(self.mixers[name].bytes_between_nodes(matrix, size) for name, size in row_bytes.items())

    def report(self, sums: NDArray[np.float64], left_out: Sequence[int], stop: bool) -> ExchangeResult:
        """Combine the ranks' statistics of a round. Every rank must call this.

        Args:
            sums: For the hosted parties that contributed: their weight, their summed loss and their number.
            left_out: The hosted parties that were excluded.
            stop: Whether this rank asks all ranks to stop.

        Returns:
            A result without buffers, which is identical on every rank.
        """
        return self.combine([self.totals(sums, left_out)], stop)[0]

    def totals(self, sums: NDArray[np.float64], left_out: Sequence[int]) -> LocalTotals:
        """Keep a round's statistics for a later :meth:`combine`, whose bytes count for this round."""
        self.ledger.add("headers", allgather_bytes_sent(8 * _TOTALS, self.transport.size))
        return LocalTotals(sums, left_out)

    def combine(self, rounds: Sequence[LocalTotals], stop: bool) -> list[ExchangeResult]:
        """Do :meth:`report` for several rounds in one collective. Every rank must call this."""
        local = np.array([[*totals.sums, len(totals.left_out), stop] for totals in rounds], np.float64)
        table = np.zeros((self.transport.size, *local.shape))  # (ranks, rounds, _TOTALS)
        declare(self.transport, ROUND_TOTALS).allgather(local.reshape(-1), table.reshape(-1, local.size))

        summed = table.sum(0).tolist()
        return [
            ExchangeResult(
                buffers={},
                weight=weight,
                loss=loss / weight if weight > 0 else float("nan"),
                parties=round(parties),
                left_out=gather_party_ids(self.transport, totals.left_out) if left_out else (),
                stop=bool(stops),
                dense_bytes=dense_bytes(self.elements, self.transport.size),
            )
            for totals, (weight, loss, parties, left_out, stops) in zip(rounds, summed, strict=True)
        ]

    def settle(self, rows: Mapping[str, Tensor]) -> None:
        """Complete ``rows`` once all ranks have ended their steps. See :meth:`Mixer.settle`."""
        for name, buffer in rows.items():
            self.mixers[name].settle(buffer)

    def agree(self, values: Mapping[str, Tensor]) -> None:
        """Tell the mixers that all parties now hold these buffers (length,). Every rank must call this.

        The values must be bitwise identical on every rank.
        """
        for name, tensor in values.items():
            self.mixers[name].agree(tensor)

    def close(self) -> None:
        """End the mixers' threads and free their transports. Every rank must call this."""
        for mixer in self.mixers.values():
            mixer.close()

    def reset(self) -> None:
        """Drop the mixers' state about neighbours after parties have left. Every rank must call this."""
        for mixer in self.mixers.values():
            mixer.reset()

    def state(self) -> PartyStates:
        """Return the mixers' state for each hosted party, for a checkpoint."""
        return flatten_party_states({name: mixer.state() for name, mixer in self.mixers.items()})

    def restore(self, state: PartyStates) -> None:
        """Load a result of :meth:`state`, with the parties that this rank hosts now."""
        for name, mixer in self.mixers.items():
            mixer.restore(party_substates(state, name))
