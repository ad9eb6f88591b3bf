"""The sum of a rank's parties as one buffer, encoded on its way through a compressed reduction.

The bytes depend on the buffer and the ranks, not on the parties. What the encoding leaves out belongs to the
rank's sum, in units of the mean, so that sums of it belong to sums of ranks: it is kept under the lowest
party id that the rank hosts, and goes with that party to a world of another size.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass

from hpc_fl.collectives import Handle, Reduced, Reduction, dense_bytes
from hpc_fl.collectives.collective import Running
from hpc_fl.exchange.exchange import Exchange, Mixed, Updates
from hpc_fl.exchange.outbox import Outbox, names_everywhere, share_facts
from hpc_fl.state import PartyStates, part_of_parties, together
from hpc_fl.telemetry.ledger import Ledger


@dataclass(eq=False)
class ReducedExchange(Exchange):
    """The mean of the buffers; see :class:`Exchange`.

    ``reductions``: what makes the weighted sum of the buffer of that name. ``hosted``: the ids of all parties
    of this rank.

    A party that is not finite is left out before its rank's sum is made; a rank whose sum, with what was kept
    back, is not finite is left out with all its parties. A rank without parties in a round sends nothing of
    its own. Ranks that host no party at all take nothing into checkpoints.
    """

    reductions: Mapping[str, Reduction]
    ledger: Ledger
    _: KW_ONLY
    hosted: Sequence[int]

    def __post_init__(self) -> None:
        super().__post_init__()
        self._outbox = Outbox({name: layout.zeros() for name, layout in self.layouts.items()})
        self._home, self._round = min(self.hosted, default=None), 0
        self._under_way: list[Running[Reduced]] = []
        self._reduced: list[Reduced] = []

    def _open(self, round_: int, total: float) -> None:
        self._round = round_
        self._outbox.open(total)

    def _add(self, updates: Updates) -> None:
        self.left_out += self._outbox.add(updates)

    def _travel(self, stop: bool) -> None:
        entering, buffers = self._share(stop), self._outbox.buffers
        self._reduced = [
            reduction.allreduce(buffers[name], entering, self._round)
            for name, reduction in self.reductions.items()
        ]

    def _start(self, stop: bool) -> Sequence[Handle]:
        entering, buffers = self._share(stop), self._outbox.buffers
        self._under_way = [
            reduction.start(buffers[name], entering, self._round)
            for name, reduction in self.reductions.items()
        ]
        return self._under_way

    def _share(self, stop: bool) -> float:
        """Tells all ranks what entered here; 1 where it has a weight, as the share of this rank's buffer."""
        outbox = self._outbox
        self._facts = share_facts(self.transport, self.ledger, outbox.sums, len(self.left_out), stop)
        outbox.rescale(outbox.total, float(self._facts.sums[:, 0].sum()))
        return 1.0 if outbox.sums[0] > 0 else 0.0

    def _result(self) -> Mixed:
        if self._under_way:
            self._reduced, self._under_way = [handle.wait() for handle in self._under_way], []
        outbox, facts = self._outbox, self._facts
        lost = sorted({rank for reduced in self._reduced for rank in reduced.left_out})
        entered = facts.sums.copy()
        entered[lost] = 0
        weight, loss, parties = entered.sum(0).tolist()
        names: tuple[int, ...] = ()
        if lost:
            outbox.rescale(float(facts.sums[:, 0].sum()), weight)
        if lost or facts.left_out:
            mine = self.left_out + (outbox.parties if self.transport.rank in lost else [])
            names = names_everywhere(self.transport, mine)
        return Mixed(
            buffers=outbox.buffers,
            weight=weight,
            loss=loss * outbox.total / weight if weight > 0 else float("nan"),
            parties=round(parties),
            left_out=names,
            stop=facts.stop,
            dense_bytes=dense_bytes(sum(map(len, outbox.buffers.values())), self.transport.size),
        )

    def state(self) -> PartyStates:
        kept = together({name: reduction.state() for name, reduction in self.reductions.items()})
        return {} if self._home is None or not kept else {self._home: kept}

    def restore(self, state: PartyStates) -> None:
        for name, reduction in self.reductions.items():
            reduction.restore(*part_of_parties(state, name).values())
