"""The sum of all parties' updates, of which no rank learns more than the sum.

What a rank's parties bring is added up, times their weights, in the rank's own memory; what leaves it is
masked (:mod:`hpc_fl.privacy.secure_sum`). In the clear go who takes part, and how much it weighs.

Of a sparse update all send the same elements (:mod:`common`). They are chosen before the transforms, so that
a clipped norm is that of what is sent.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from math import ceil, sqrt
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives import Handle, dense_bytes
from hpc_fl.collectives.collective import Lane
from hpc_fl.compression.arrays import all_finite
from hpc_fl.exchange.common import CommonElements
from hpc_fl.exchange.exchange import Exchange, Mixed, Updates
from hpc_fl.exchange.outbox import Outbox, names_everywhere, share_facts
from hpc_fl.multidevice import DeviceLayout
from hpc_fl.privacy.secure_sum import SecureSum
from hpc_fl.state import PartyStates, part_of_parties, parties_together
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.training.context import Round

FEWEST: Final = 3
"""Parties of a sum: of two, each would know the other's update."""

_ROUNDED: Final = 1.001
"""An update is rounded to 2^-20 of its norm or less an element, and so may be longer by a thousandth."""


@dataclass(eq=False)
class SecureExchange(Exchange):
    """The mean of the buffers; see :class:`Exchange`.

    ``sums``: what adds up, by name; ``exact``: what adds up numbers that must not be rounded much.
    ``elements``: which of a buffer of that name travel; none: all.
    ``placement``: by rank, the ids of the parties that it hosts. ``threshold``: the share of a round's cohort
    that must have come, or nothing is summed. ``shares``: each rank adds its share of the noise for which
    one of the transforms stands.
    """

    ledger: Ledger
    _: KW_ONLY
    exact: SecureSum
    sums: Mapping[str, SecureSum]
    elements: Mapping[str, CommonElements]
    placement: Sequence[Sequence[int]]
    threshold: float
    shares: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        self._lane = Lane("secure sums")
        layouts = dict(self.layouts)
        for name, chosen in self.elements.items():
            # The values selected from a split buffer are collected on the host, where they are masked.
            device, *others = layouts[name].devices
            layouts[name] = DeviceLayout.of([(chosen.amount, torch.device("cpu") if others else device)])
        self._outbox = Outbox({name: layout.zeros() for name, layout in layouts.items()})

    def serve(self, round_: Round, ended: Callable[[Sequence[int]], Round]) -> None:
        super().serve(round_, ended)
        self._cohort = cohort = round_.cohort
        self._needed = max(FEWEST, ceil(self.threshold * len(cohort)))
        self._members = [
            rank for rank, hosted in enumerate(self.placement) if any(party in hosted for party in cohort)
        ]

    def _open(self, round_: int, total: float) -> None:
        self._round = round_
        self._outbox.open(total)
        if self.elements:
            self._among(self._members)
            hosted = self.placement[self.transport.rank]
            mine = [party for party in self._cohort if party in hosted]
            for name, elements in self.elements.items():
                elements.choose(round_, mine, self.sums[name].allreduce, self._outbox.buffers[name].device)

    def _among(self, present: Collection[int]) -> None:
        for one in {self.exact, *self.sums.values()}:
            one.among(self._members, present, self._round)

    def _choose(self, updates: Updates) -> Updates:
        if not self.elements:
            return updates
        buffers = dict(updates.buffers)
        for name, elements in self.elements.items():
            rows = zip(updates.party_ids, buffers[name], strict=True)
            buffers[name] = torch.stack([elements.of(party, row) for party, row in rows])
        return replace(updates, buffers=buffers)

    def _add(self, updates: Updates) -> None:
        self.left_out += self._outbox.add(updates)

    def _start(self, stop: bool) -> Sequence[Handle]:
        return [self._lane.submit(lambda: self._travel(stop))]

    def _travel(self, stop: bool) -> None:
        outbox = self._outbox
        if not all(map(all_finite, outbox.buffers.values())):
            # Updates were finite, and their sum is not.
            self.left_out += outbox.parties
            outbox.open(outbox.total)
        weight, loss, parties = outbox.sums
        mine = np.array([weight, 0.0, parties])
        self._facts = facts = share_facts(self.transport, self.ledger, mine, len(self.left_out), stop)
        self._weight, _, came = facts.sums.sum(0).tolist()
        present = np.flatnonzero(facts.sums[:, 0]).tolist()
        self._among(present)
        self._refused = ""
        if came < self._needed or len(present) < self.exact.needed:
            self._weight = 0.0
            self._refused = (
                f"parties that came: {round(came)}, on ranks: {len(present)}; a secure sum of this round "
                f"needs {self._needed}, on {self.exact.needed}"
            )
            outbox.open(outbox.total)
            return
        outbox.rescale(outbox.total, self._weight)
        losses = torch.tensor([loss], dtype=torch.float32)
        self.exact.allreduce(losses)
        self._loss = losses.item() * outbox.total / self._weight
        for name, buffer in outbox.buffers.items():
            self._sum(name, buffer)

    def _sum(self, name: str, buffer: Tensor) -> None:
        by = self.sums[name]
        if self.shares and (noise := self.transforms.noise) is not None:
            # Enough without those that may be missing; it is in units of the mean.
            share = len(self._outbox.parties) / self._needed
            bound = noise.clip.norm * len(self._cohort) + 12 * noise.deviation
            deviation = _ROUNDED * noise.deviation * sqrt(share)
            by.noisy(deviation / self._weight, bound / self._weight)
        host = buffer.cpu()
        by.allreduce(host)
        if host is not buffer:
            buffer.copy_(host)

    def _result(self) -> Mixed:
        buffers = dict(self._outbox.buffers)
        for name, elements in self.elements.items():
            buffers[name] = elements.whole(buffers[name], self.layouts[name])
            if self._weight > 0:
                elements.counted(self.left_out)
        facts = self._facts
        return Mixed(
            buffers=buffers,
            weight=self._weight,
            loss=self._loss if self._weight > 0 else float("nan"),
            parties=round(facts.sums[:, 2].sum()) if self._weight > 0 else 0,
            left_out=names_everywhere(self.transport, self.left_out) if facts.left_out else (),
            stop=facts.stop,
            dense_bytes=dense_bytes(sum(self.lengths.values()), self.transport.size),
            refused=self._refused,
        )

    def state(self) -> PartyStates:
        return parties_together({name: elements.state() for name, elements in self.elements.items()})

    def restore(self, state: PartyStates) -> None:
        for name, elements in self.elements.items():
            elements.restore(part_of_parties(state, name))
