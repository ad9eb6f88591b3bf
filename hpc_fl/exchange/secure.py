"""Secure aggregation: the mean of all parties' updates, of which no rank learns more than the sum.

Each rank adds up the weighted updates of its own parties, and masks that sum before it is sent
(:mod:`hpc_fl.privacy.secure_sum`). Who takes part, and with which weight, is sent in the clear.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from math import ceil
from typing import TYPE_CHECKING, Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives import Handle, dense_bytes
from hpc_fl.collectives.collective import CollectiveQueue
from hpc_fl.compression.arrays import all_finite
from hpc_fl.exchange.exchange import Exchange, ExchangeResult, Updates
from hpc_fl.exchange.outbox import Outbox, gather_party_ids, gather_round_totals
from hpc_fl.exchange.shared_indices import SharedIndices
from hpc_fl.multidevice import DeviceLayout, place_like
from hpc_fl.state import PartyStates, flatten_party_states, party_substates
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.training.context import Round

if TYPE_CHECKING:
    from hpc_fl.privacy.secure_sum import SecureSum

MIN_SECURE_PARTIES: Final = 3
"""The fewest parties in a secure sum. Of two, each could compute the other's update."""


def parties_needed(threshold: float, cohort: int) -> int:
    """Return how many parties of a cohort must contribute before their sum may be revealed."""
    return max(MIN_SECURE_PARTIES, ceil(threshold * cohort))


@dataclass(frozen=True, kw_only=True)
class ProtectedResult(ExchangeResult):
    """The result of an exchange, with the form in which this rank's updates left it.

    Attributes:
        form: "masked", "encrypted" or "in the clear".
        noisy: Whether this rank added noise to its updates before it sent them.
    """

    form: str = "in the clear"
    noisy: bool = False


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
    """

    ledger: Ledger
    _: KW_ONLY
    placement: Sequence[Sequence[int]]
    elements: Mapping[str, SharedIndices] = field(default_factory=dict)
    warmup: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        self._lane = CollectiveQueue("secure sums")
        self._sparse: Mapping[str, SharedIndices] = {}
        self._buffers: dict[str, Tensor] = {}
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
        self._sparse, layouts = sparse, dict(self.layouts)
        for name, chosen in sparse.items():
            # The values selected from a split buffer are collected on the host, where they are masked.
            device, *others = layouts[name].devices
            layouts[name] = DeviceLayout.of([(chosen.amount, torch.device("cpu") if others else device)])
        self._buffers = {name: layout.zeros() for name, layout in layouts.items()}

    def _choose_indices(self, round_: int, name: str, sum_up: Callable[[Tensor], None]) -> None:
        mine = self._cohort_by_rank[self.transport.rank]
        self.elements[name].choose(round_, mine, sum_up, self._buffers[name].device)

    def _choose(self, updates: Updates) -> Updates:
        if not self._sparse:
            return updates
        buffers = dict(updates.buffers)
        for name, elements in self._sparse.items():
            rows = zip(updates.party_ids, buffers[name], strict=True)
            buffers[name] = torch.stack([elements.of(party, row) for party, row in rows])
        return replace(updates, buffers=buffers)

    def _start(self, stop: bool) -> Sequence[Handle]:
        return [self._lane.submit(lambda: self._communicate(stop))]

    @abstractmethod
    def _communicate(self, stop: bool) -> None:
        """Replace the buffers by the means over all ranks."""

    def _dense_buffers(self, counted: bool) -> dict[str, Tensor]:
        """Return the means at their full length, and commit the residuals if the round ``counted``."""
        if counted:
            for elements in self._sparse.values():
                elements.counted(self.left_out)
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

    def _open(self, round_: int, total: float) -> None:
        self._round = round_
        self._allocate(round_)
        if self._outbox.buffers is not self._buffers:
            self._outbox = Outbox(self._buffers)
        self._outbox.open(total)
        if self._sparse:
            self._among(self._members)
        for name in self._sparse:
            self._choose_indices(round_, name, self.sums[name].allreduce)

    def _among(self, present: Collection[int]) -> None:
        for one in {self.exact, *self.sums.values()}:
            one.among(self._members, present, self._round)

    def _add(self, updates: Updates) -> None:
        """Add the weighted updates to this rank's float sum, excluding those that are not finite."""
        self.left_out += self._outbox.add(updates)

    def _communicate(self, stop: bool) -> None:
        outbox = self._outbox
        if not all(map(all_finite, outbox.buffers.values())):  # Finite updates can overflow in their sum.
            self.left_out += outbox.parties
            outbox.open(outbox.total)
        weight, loss, parties = outbox.sums
        mine = np.array([weight, 0.0, parties])
        self._facts = facts = gather_round_totals(self.transport, self.ledger, mine, len(self.left_out), stop)
        self._weight, _, contributors = facts.sums.sum(0).tolist()
        present = np.flatnonzero(facts.sums[:, 0]).tolist()
        self._among(present)
        self._refused, needed = "", parties_needed(self.threshold, len(self._cohort))
        if contributors < needed or len(present) < self.exact.needed:
            self._weight = 0.0
            self._refused = (
                f"{round(contributors)} parties on {len(present)} ranks contributed, but secure aggregation "
                f"needs {needed} parties on {self.exact.needed} ranks in this round"
            )
            outbox.open(outbox.total)
            self.transforms.discard()
            return
        outbox.rescale(outbox.total, self._weight)
        losses = torch.tensor([loss], dtype=torch.float32)
        self.exact.allreduce(losses)
        self._loss = losses.item() * outbox.total / self._weight
        for name, buffer in outbox.buffers.items():
            self._sum(name, buffer, weight)

    def _sum(self, name: str, buffer: Tensor, weight: float) -> None:
        """Sum one buffer. The rounding error of a tracked one is charged to this rank's ``weight``."""
        host, secure = buffer.cpu(), self.sums[name]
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
        facts, counted = self._facts, self._weight > 0
        return ProtectedResult(
            form=self.exact.form,
            buffers=self._dense_buffers(counted),
            weight=self._weight,
            loss=self._loss if counted else float("nan"),
            parties=round(facts.sums[:, 2].sum()) if counted else 0,
            left_out=gather_party_ids(self.transport, self.left_out) if facts.left_out else (),
            stop=facts.stop,
            dense_bytes=dense_bytes(sum(self.lengths.values()), self.transport.size),
            refused=self._refused,
        )
