"""The exchange that encodes each rank's weighted sum, through a compressed reduction.

A call runs ``_open``, then ``_add`` for each party as it finishes, then ``_communicate`` and ``_result``.

The bytes depend on the buffer and the ranks, not on the parties. The error-feedback residual belongs to the
rank's sum and is in units of the mean, so residuals of several ranks can be added. It is saved under the
lowest party id that the rank hosts, and moves with that party when the number of ranks changes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field

import numpy as np
from torch import Tensor

from hpc_fl.collectives import Compressed, Handle, Reduced, Reduction, dense_bytes
from hpc_fl.collectives.collective import Running
from hpc_fl.collectives.factory import DenseFirst, compressed_part
from hpc_fl.collectives.node_sum import with_whole_residual
from hpc_fl.collectives.residual import RESIDUAL
from hpc_fl.comm.phases import Phases
from hpc_fl.core.multidevice import place_like
from hpc_fl.core.state import PartyStates, flatten_state, party_substates
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.exchange.exchange import Exchange, ExchangeResult, Updates
from hpc_fl.exchange.outbox import Outbox, RoundTotals, gather_party_ids, gather_round_totals
from hpc_fl.training.context import Round


@dataclass(eq=False)
class ReducedExchange(Exchange):
    """Computes the weighted mean by compressed reductions. See :class:`Exchange` for further arguments.

    A non-finite party is excluded before its rank's sum is formed. A rank whose sum plus residual is not
    finite is excluded with all its parties. A rank that hosts no party saves no state.

    Args:
        reductions: The reduction of each buffer, which computes a weighted sum.
        ledger: Counts the bytes that are sent.
        hosted: The ids of all parties of this rank.
        paired: The buffers that the server accumulates by the round's share of all weight. They are sent in
            units of that total, so that a residual keeps its value in a round with another cohort.
        retained: For tracked buffers whose reduction has error feedback, the fraction of the residual that is
            sent in later rounds. The rest is lost, and is subtracted from what this rank's parties applied.
        memory: A vector whose beginning serves as the outbox of ``update``, or None to allocate one. It may
            hold the update of a single party. Only then may the reduction of ``update`` be ``deferred``.
    """

    reductions: Mapping[str, Reduction]
    ledger: Ledger
    _: KW_ONLY
    hosted: Sequence[int]
    paired: Sequence[str] = ()
    retained: Mapping[str, float] = field(default_factory=dict)
    memory: Tensor | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        buffers = {}
        for name, layout in self.layouts.items():
            if name == "update" and self.memory is not None:
                buffers[name] = self.memory[: self.lengths[name]]
            else:
                buffers[name] = layout.zeros()
        self._outbox = Outbox(buffers)
        self._totals = RoundTotals(np.zeros((0, 3)), left_out=False, stop=False)
        self._home = min(self.hosted, default=None)
        self._round = 0
        self._in_flight: list[Running[Reduced]] = []
        self._reduced: list[Reduced] = []
        self._all_weight = 0.0
        self._round_share = 1.0

    def serve(self, round_: Round, ended: Callable[[Sequence[int]], Round]) -> None:
        super().serve(round_, ended)
        self._all_weight = round_.total

    def workspace(self, name: str) -> Tensor:
        return self._outbox.buffers[name]

    def _open(self, round_: int, total: float) -> None:
        self._round = round_
        self._outbox.open(total, clear=False)

    def _add(self, updates: Updates) -> None:
        self.left_out += self._outbox.add(updates)

    def _communicate(self) -> None:
        """Replace this rank's sums by those of all ranks. The reduction of 1-bit is :class:`Sharded`."""
        takes_part = self._share_totals()
        buffers = self._outbox.buffers
        self._reduced = [
            reduction.allreduce(buffers[name], takes_part, self._round)
            for name, reduction in self._active().items()
        ]

    def _phases(self) -> Phases[None]:
        takes_part = self._share_totals()
        buffers = self._outbox.buffers
        self._reduced = []
        for name, reduction in self._active().items():
            assert isinstance(reduction, Compressed), "only the built-in reductions have phases"
            reduced = yield from reduction.allreduce_phases(buffers[name], takes_part, self._round)
            self._reduced.append(reduced)

    def _start(self) -> Sequence[Handle]:
        takes_part = self._share_totals()
        buffers = self._outbox.buffers
        self._in_flight = [
            reduction.start(buffers[name], takes_part, self._round)
            for name, reduction in self._active().items()
        ]
        return self._in_flight

    def _active(self) -> dict[str, Reduction]:
        """Return this round's reductions. A round without updates must not flush a paired residual."""
        if self._round_share:
            return dict(self.reductions)
        _, _, parties = self._totals.sums.sum(0)
        if parties:  # They all have the weight 0, so nothing would apply what the residuals release.
            return {}
        return {name: reduction for name, reduction in self.reductions.items() if name not in self.paired}

    def _share_totals(self) -> float:
        """Share this rank's weight with all ranks. Return 1 if its sum takes part, and 0 otherwise."""
        outbox = self._outbox
        outbox.clear_if_stale()
        self.exact_rows.hide(outbox.buffers)
        self._totals = gather_round_totals(
            self.transport, self.ledger, outbox.sums, len(self.left_out), self._asks_stop
        )

        # Scale this rank's sum so that the sum over all ranks is the mean of the parties that contribute.
        weight = float(self._totals.sums[:, 0].sum())
        outbox.rescale(outbox.total, weight)
        # The paired buffers are sent times the round's share of all parties' weight. _result undoes that.
        self._round_share = weight / (self._all_weight or weight or 1.0)
        for name in self.paired:
            outbox.buffers[name].mul_(self._round_share)
        return float(outbox.sums[0] > 0)

    def _result(self) -> ExchangeResult:
        if self._in_flight:
            self._reduced = [handle.wait() for handle in self._in_flight]
            self._in_flight = []
        outbox = self._outbox
        totals = self._totals
        if self.memory is not None:  # A deferred reduction writes its result only now.
            compressed_part(self.reductions["update"]).deliver(outbox.buffers["update"])

        # The parties of a rank that the reduction has excluded do not count.
        lost_ranks = sorted({rank for reduced in self._reduced for rank in reduced.left_out})
        entered = totals.sums.copy()  # (ranks, 3): weight, weighted loss and number of parties
        entered[lost_ranks] = 0
        weight, loss, parties = entered.sum(0).tolist()

        if self._round_share:
            for name in self.paired:
                outbox.buffers[name].div_(self._round_share)
        own_weight = float(entered[self.transport.rank, 0])
        if own_weight > 0:
            for name, retained in self.retained.items():
                self._charge_error(name, retained, own_weight, weight)
        if lost_ranks:  # The shares were computed from a total that included those ranks.
            outbox.rescale(float(totals.sums[:, 0].sum()), weight)

        encoded_bytes = self._encoded_bytes()
        return ExchangeResult(
            buffers=outbox.buffers,
            weight=weight,
            loss=loss * outbox.total / weight if weight > 0 else float("nan"),
            parties=round(parties),
            left_out=self._excluded_parties(lost_ranks),
            stop=totals.stop,
            payload_bytes=round(parties) * encoded_bytes,
            plain_bytes=round(parties) * 4 * self._dense_length if encoded_bytes else 0,
            dense_bytes=dense_bytes(self._dense_length, self.transport.size),
        )

    def _encoded_bytes(self) -> int:
        """Return the size of one encoded sum in this round, or 0 if that depends on its values."""
        total = 0
        for name, reduction in self.reductions.items():
            in_use = reduction.at(self._round) if isinstance(reduction, DenseFirst) else reduction
            codec = compressed_part(in_use).codec.at(self._round, 0)
            if not getattr(codec, "sparsifier", codec).has_known_size:
                return 0
            total += codec.nbytes(self.lengths[name])
        return total

    def _excluded_parties(self, lost_ranks: Sequence[int]) -> tuple[int, ...]:
        """Return all ranks' excluded parties. Their ids are sent only in a round that has any."""
        if not (lost_ranks or self._totals.left_out):
            return ()
        excluded_here = list(self.left_out)
        if self.transport.rank in lost_ranks:
            excluded_here += self._outbox.parties
        return gather_party_ids(self.transport, excluded_here)

    def _charge_error(self, name: str, retained: float, own_weight: float, weight: float) -> None:
        """Move the part of the residuals that is not ``retained`` to the account of this rank's parties."""
        reduction = self.reductions[name]
        state = reduction.state()
        if RESIDUAL not in state:
            return
        error = state[RESIDUAL] * (1 - retained)
        state[RESIDUAL] = state[RESIDUAL] * retained
        # A rank that sums a shard for all ranks has a second residual, which begins at state["place"][0].
        if "server" in state:
            # The error of a shard stems from all ranks, so parties of little weight take only a part at once.
            taken = (1 - retained) * min(1.0, self.transport.size * own_weight / weight)
            start = int(state["place"][0])
            shard = state["server"]
            part = error[start : start + len(shard)]
            part.add_(place_like(shard, part), alpha=taken)
            state["server"] = shard * (1 - taken)
        reduction.restore(state)
        # The error is in units of the mean. The factor converts it to units of one party's update.
        self._tracker.adjust(name, self._outbox.parties, error, -(self._all_weight or weight) / own_weight)

    def _scale_residuals(self, factor: float, result: ExchangeResult) -> None:
        if set(self._outbox.parties).intersection(result.counted):
            self.reductions["update"].scale_residuals(factor)

    def _feedback_state(self) -> PartyStates:
        return {}  # The residuals belong to the rank, not to a party.

    def state(self) -> PartyStates:
        tensors = flatten_state({name: reduction.state() for name, reduction in self.reductions.items()})
        if self._home is None or not tensors:
            return {}
        return {self._home: tensors}

    def restore(self, state: PartyStates) -> None:
        """See :meth:`Exchange.restore`. Every rank must call this."""
        for name, reduction in self.reductions.items():
            reduction.restore(*map(with_whole_residual, party_substates(state, name).values()))
            reduction.agree_on_state()
