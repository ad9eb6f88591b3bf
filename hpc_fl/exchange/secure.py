"""Secure aggregation: the mean of all parties' updates, of which no rank learns more than the sum.

Each rank adds up the weighted updates of its own parties, and masks that sum before it is sent
(:mod:`hpc_fl.privacy.secure_sum`). Who takes part, and with which weight, is sent in the clear. Under
``data.local``, :mod:`hpc_fl.privacy.opened` decides whether a round's sum may be opened.

To *open* a sum is to reveal it. A resumed run must not open a round's sum again with other members, because
the difference of the two sums could reveal an update. Such a round is *repeated*, and replays the result that
was *kept* from the first time.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import partial
from itertools import compress
from math import ceil
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives import Handle, dense_bytes
from hpc_fl.collectives.collective import CollectiveQueue
from hpc_fl.compression.arrays import all_finite
from hpc_fl.core.multidevice import DeviceLayout, place_like
from hpc_fl.core.state import PartyStates, flatten_party_states, party_substates
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.exchange.exchange import Exchange, ExchangeResult, ProtectedResult, Updates
from hpc_fl.exchange.outbox import Outbox, RoundTotals, gather_party_ids, gather_round_totals
from hpc_fl.exchange.shared_indices import SharedIndices
from hpc_fl.privacy.opened import MIN_SECURE_PARTIES, UPDATES_SUM, Claim, OpenedSums
from hpc_fl.training.context import Round

if TYPE_CHECKING:
    from hpc_fl.privacy.secure_sum import SecureSum


def parties_needed(threshold: float, cohort: int, fewest: int = MIN_SECURE_PARTIES) -> int:
    """Return how many parties of a cohort must contribute before their sum may be revealed."""
    return max(fewest, ceil(threshold * cohort))


@dataclass(eq=False)
class SumExchange(Exchange):
    """The base class of exchanges that reveal only a sum. See :class:`Exchange` for further arguments.

    Sparse updates use the same indices for all parties. The indices are chosen before the transforms run, so
    a clipping norm bounds what is sent.

    Args:
        ledger: Counts the bytes that are sent.
        placement: The ids of the parties that each rank hosts.
        elements: By buffer, the rule that chooses the indices. Other buffers are sent whole.
        warmup: The number of initial rounds in which all buffers are sent whole.
        opened: Decides whether the round's sum may be opened.
        secret_cohorts: Whether a resumed run draws other cohorts. A round that was opened is then never
            computed again, because that would show whether the cohorts were equal. Without a kept result, it
            is skipped.
        may_skip: Whether a round whose result was lost is skipped. The next round then starts from the same
            model, so this needs noise: the difference of the two sums could be the lost site's update.
    """

    ledger: Ledger
    _: KW_ONLY
    placement: Sequence[Sequence[int]]
    elements: Mapping[str, SharedIndices] = field(default_factory=dict)
    warmup: int = 0
    opened: OpenedSums = field(default_factory=OpenedSums)
    secret_cohorts: bool = False
    may_skip: bool = False

    _lane: CollectiveQueue = field(init=False, repr=False)
    _sparse: Mapping[str, SharedIndices] = field(default_factory=dict, init=False, repr=False)
    _buffers: dict[str, Tensor] = field(default_factory=dict, init=False, repr=False)
    _claim: Claim = field(default_factory=Claim, init=False, repr=False)
    _hosts: list[range | frozenset[int]] = field(init=False, repr=False)
    """The parties of each rank."""
    _cohort: Sequence[int] = field(init=False, repr=False)
    _cohort_by_rank: list[list[int]] = field(init=False, repr=False)
    _members: list[int] = field(init=False, repr=False)
    """The ranks that host a party of the cohort."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._lane = CollectiveQueue("secure sums")
        self._hosts = [ids if isinstance(ids, range) else frozenset(ids) for ids in self.placement]

    def serve(self, round_: Round, ended: Callable[[Sequence[int]], Round]) -> None:
        super().serve(round_, ended)
        self._cohort_by_rank = [[party for party in round_.cohort if party in ids] for ids in self._hosts]
        self._members = [rank for rank, parties in enumerate(self._cohort_by_rank) if parties]
        self._cohort = round_.cohort

    def _allocate(self, round_: int) -> None:
        """Make buffers of the lengths that this round sends, unless the last round's fit."""
        sparse = self.elements if round_ >= self.warmup else {}
        if self._buffers and sparse.keys() == self._sparse.keys():
            return

        self._sparse = sparse
        layouts = dict(self.layouts)
        for name, chosen in sparse.items():
            # The values selected from a split buffer are collected on the host, where they are masked.
            device, *others = layouts[name].devices
            layouts[name] = DeviceLayout.of([(chosen.amount, torch.device("cpu") if others else device)])
        self._buffers = {name: layout.zeros() for name, layout in layouts.items()}

    def _choose_indices(self, round_: int, name: str, sum_up: Callable[[Tensor], None]) -> None:
        elements = self.elements[name]
        hosted = self._cohort_by_rank[self.transport.rank]

        def sum_norms(norms: Tensor) -> None:  # Without a sum, the indices are random.
            parties = elements.with_residuals(hosted)
            self.opened.sum(f"norms of {name}", parties, norms.numpy(), partial(sum_up, norms))

        elements.choose(round_, hosted, sum_norms, self._buffers[name].device)

    def _claim_round(self, parties: Sequence[int], sums: Collection[SecureSum]) -> bool:
        """Return whether the round's ``sums`` may be opened with this rank's ``parties`` (collective).

        If the round was opened before with other members, the buffers get its kept result instead.
        """
        shapes = {f"buffer {name}": (len(buffer),) for name, buffer in self._buffers.items()}
        optional = self.secret_cohorts or self.may_skip
        once = self.secret_cohorts
        self._claim = claim = self.opened.claim(UPDATES_SUM, parties, shapes, optional=optional, once=once)
        for secure_sum in sums:
            secure_sum.before_opening = claim.record

        if claim.repeated:
            for name, buffer in self._buffers.items():
                if claim.result:
                    buffer.copy_(torch.from_numpy(claim.result[f"buffer {name}"]))
                else:
                    buffer.zero_()
        return not claim.repeated

    def _keep_round(self, **numbers: float) -> None:
        """Keep the opened buffers and these numbers, with which a resumed run can replay the round."""
        self._claim.keep(
            lambda: (
                {f"buffer {name}": buffer.cpu().numpy() for name, buffer in self._buffers.items()}
                | {name: np.array([number], np.float64) for name, number in numbers.items()}
            )
        )

    def _kept_number(self, name: str, default: float = 0.0) -> float:
        """Return a number of the kept result of a repeated round."""
        return float(self._claim.result[name][0]) if name in self._claim.result else default

    def _superseded(self) -> tuple[int, ...]:
        """Return the parties of the cohort that are not in the kept result of a repeated round."""
        if not self._claim.repeated:
            return ()
        return tuple(party for party in self._cohort if self.opened.names[party] not in self._claim.members)

    def _marked_if_repeated(self, result: ProtectedResult) -> ProtectedResult:
        """Add to the result of a repeated round why it has no new updates."""
        if not self._claim.repeated:
            return result
        opened = f"was opened before with other members ({', '.join(self._claim.members)})"
        if not self._claim.result:
            return replace(result, refused=f"its secure sum {opened}, and no rank has kept the result")
        replayed = f"{opened}, so its kept result was applied and no update was sent"
        return replace(result, replayed=replayed, superseded=self._superseded())

    def _choose(self, updates: Updates) -> Updates:
        if not self._sparse:
            return updates
        buffers = dict(updates.buffers)
        for name, elements in self._sparse.items():
            rows = zip(updates.party_ids, buffers[name], strict=True)
            buffers[name] = torch.stack([elements.of(party, row) for party, row in rows])
        return replace(updates, buffers=buffers)

    def _start(self) -> Sequence[Handle]:
        return [self._lane.submit(self._communicate)]

    @abstractmethod
    def _communicate(self) -> None:
        """Replace the buffers by the means over all ranks."""

    def _dense_buffers(self, counted: bool) -> dict[str, Tensor]:
        """Return the means at their full length, and commit the residuals if the round ``counted``."""
        if counted:
            for elements in self._sparse.values():
                elements.counted([*self.left_out, *self._superseded()])
        return {name: self._at_full_length(name, buffer) for name, buffer in self._buffers.items()}

    def _at_full_length(self, name: str, row: Tensor) -> Tensor:
        return self._sparse[name].whole(row, self.layouts[name]) if name in self._sparse else row

    def state(self) -> PartyStates:
        return flatten_party_states({name: elements.state() for name, elements in self.elements.items()})

    def restore(self, state: PartyStates) -> None:
        for name, elements in self.elements.items():
            elements.restore(party_substates(state, name))


@dataclass(eq=False, kw_only=True)
class SecureExchange(SumExchange):
    """Computes the weighted mean under masks or encryption. See :class:`SumExchange` for further arguments.

    Args:
        exact: Sums numbers that need 32 bits, such as the loss.
        sums: By buffer, the collective that sums it.
        threshold: The share of a cohort that must contribute, or the round is refused.
    """

    exact: SecureSum
    sums: Mapping[str, SecureSum]
    threshold: float
    _outbox: Outbox = field(default_factory=lambda: Outbox({}), init=False)

    _round: int = field(init=False, repr=False)
    _weighted: set[int] = field(init=False, repr=False)
    """This rank's parties whose update has a weight in this round."""
    _facts: RoundTotals = field(init=False, repr=False)
    _weight: float = field(init=False, repr=False)
    _parties: float = field(init=False, repr=False)
    _loss: float = field(init=False, repr=False)
    _refused: str = field(init=False, repr=False)
    """The reason why the round's sum is not opened, if too few have contributed."""

    def _open(self, round_: int, total: float) -> None:
        self._round = round_
        self._allocate(round_)
        if self._outbox.buffers is not self._buffers:
            self._outbox = Outbox(self._buffers)
        self._outbox.open(total)
        self._weighted = set()
        if self._sparse:
            self._among(self._members)
            for secure_sum in self.sums.values():
                secure_sum.before_opening = Claim().record  # The sums of norms have their own records.
        for name in self._sparse:
            self._choose_indices(round_, name, self.sums[name].allreduce)

    def _among(self, present: Collection[int]) -> None:
        for secure_sum in {self.exact, *self.sums.values()}:
            secure_sum.among(self._members, present, self._round)

    def _add(self, updates: Updates) -> None:
        """Add the weighted updates to this rank's float sum, excluding those that are not finite."""
        self.left_out += self._outbox.add(updates)
        self._weighted.update(compress(updates.party_ids, updates.weights))

    def _communicate(self) -> None:
        outbox = self._outbox
        if not all(map(all_finite, outbox.buffers.values())):  # Finite updates can overflow in their sum.
            self.left_out += outbox.parties
            outbox.open(outbox.total)

        # 1. Share the weights and the numbers of parties in the clear. The loss is summed securely in step 3.
        weight, loss, parties = outbox.sums
        public_sums = np.array([weight, 0.0, parties])
        self._facts = facts = gather_round_totals(
            self.transport, self.ledger, public_sums, len(self.left_out), self._asks_stop
        )
        self._weight, _, self._parties = facts.sums.sum(0).tolist()
        # The ranks whose parties have any weight.
        present = np.flatnonzero(facts.sums[:, 0]).tolist()
        self._among(present)

        # 2. Open no sum if the round was opened before with other members, or too few have contributed.
        self._refused = ""
        weighted = [party for party in outbox.parties if party in self._weighted]
        if not self._claim_round(weighted, [self.exact, *self.sums.values()]):
            self._weight = self._kept_number("weight")
            self._parties = self._kept_number("parties")
            self._loss = self._kept_number("loss", float("nan"))
            self.transforms.discard()
            return
        self._refused = self._why_too_few(len(present))
        if self._refused:
            self._weight = 0.0
            outbox.open(outbox.total)
            self.transforms.discard()
            return

        # 3. Sum the buffers, and then the loss.
        outbox.rescale(outbox.total, self._weight)
        for name, buffer in outbox.buffers.items():
            self._sum(name, buffer, weight)
        # A run can continue without the loss, so a site that is lost from here on need not be waited for.
        self._keep_round(weight=self._weight, parties=self._parties)
        losses = torch.tensor([loss], dtype=torch.float32)
        self.exact.allreduce(losses)
        self._loss = losses.item() * outbox.total / self._weight
        self._claim.keep(lambda: {"loss": np.array([self._loss])})

    def _why_too_few(self, ranks: int) -> str:
        """Return why the sum of this many ranks would not hide each of them, or an empty string."""
        parties_wanted = parties_needed(self.threshold, len(self._cohort), self.opened.min_parties)
        ranks_wanted = max(self.exact.needed, self.opened.min_sites)
        if self._parties >= parties_wanted and ranks >= ranks_wanted:
            return ""
        return (
            f"{round(self._parties)} parties on {ranks} ranks contributed, but secure aggregation needs "
            f"{parties_wanted} parties on {ranks_wanted} ranks in this round"
        )

    def _sum(self, name: str, buffer: Tensor, weight: float) -> None:
        """Sum one buffer. The rounding error of a tracked one is charged to this rank's ``weight``."""
        host = buffer.cpu()
        secure = self.sums[name]
        tracks = name in self.tracked and weight > 0
        secure.rounding_error = error = np.zeros(len(host), np.float32) if tracks else None
        secure.allreduce(host)
        secure.rounding_error = None
        if host is not buffer:
            buffer.copy_(host)
        if error is not None:
            lost = self._at_full_length(name, place_like(torch.from_numpy(error), buffer))
            self._tracker.adjust(name, self._outbox.parties, lost, -self._weight / weight)

    def _result(self) -> ExchangeResult:
        facts = self._facts
        counted = self._weight > 0
        result = ProtectedResult(
            form=self.exact.form,
            buffers=self._dense_buffers(counted),
            weight=self._weight,
            loss=self._loss if counted else float("nan"),
            parties=round(self._parties) if counted else 0,
            left_out=gather_party_ids(self.transport, self.left_out) if facts.left_out else (),
            stop=facts.stop,
            dense_bytes=dense_bytes(sum(self.lengths.values()), self.transport.size),
            refused=self._refused,
        )
        return self._marked_if_repeated(result)
