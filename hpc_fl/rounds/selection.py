"""Choosing parties by what they find: before they train, by their loss, or after it, by the size of their
update.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.counter import extend_keys, key
from hpc_fl.data.parties import PartyStore
from hpc_fl.exchange import Updates
from hpc_fl.exchange.outbox import finite_rows
from hpc_fl.flat import STATISTICS, FlatModel
from hpc_fl.state import PartyStates
from hpc_fl.training.executor import LocalBuffers
from hpc_fl.training.measure import Measure
from hpc_fl.training.seeding import Stream

Numbers = NDArray[np.float64]


@dataclass(kw_only=True)
class Selection:
    """What narrows down the drawn parties; here nothing. Every rank must call its methods; all choose alike.

    ``sent``: who has sent something in the last round, whose weighted sum stands for that of all ranks'
    parties; None: all. ``shared`` and ``parties``: what it keeps, on all ranks alike and of the parties
    hosted here, for checkpoints.
    """

    host_state: ClassVar[tuple[str, ...]] = ()
    """The keys of ``shared`` that stay in host memory on a GPU."""
    sent: frozenset[int] | None = field(default=None, init=False)
    shared: dict[str, Tensor] = field(default_factory=dict, init=False)
    parties: PartyStates = field(default_factory=dict, init=False)

    def silent(self, cohort: Sequence[int]) -> frozenset[int]:
        """Return the parties of the last round's cohort that trained but sent nothing."""
        return frozenset() if self.sent is None else frozenset(cohort) - self.sent

    def before(self, drawn: tuple[int, ...], params: Tensor) -> tuple[int, ...]:
        """Who trains, ascending. ``params`` (n,): the agreed values."""
        return drawn

    def after(self, updates: Iterable[Updates], cohort: tuple[int, ...], round_: int) -> Iterator[Updates]:
        """What those who have trained send."""
        yield from updates

    def complete(self, means: Mapping[str, Tensor], share: float) -> None:
        """Changes the ``means`` over those who sent, which are this ``share`` of all weight, to what stands
        for all who trained.
        """


@dataclass(kw_only=True)
class HighestLoss(Selection):
    """Cho, Wang, Joshi: Towards Understanding Biased Client Selection in Federated Learning, AISTATS 2022
    (power-of-choice): of those drawn, the ``size`` whose samples the agreed model knows least.
    """

    size: int
    model: FlatModel
    measure: Measure
    store: PartyStore
    buffers: LocalBuffers

    def __post_init__(self) -> None:
        ids = self.store.party_ids
        self._here = ids if isinstance(ids, range) else frozenset(ids)

    @torch.no_grad()
    def before(self, drawn: tuple[int, ...], params: Tensor) -> tuple[int, ...]:
        self.model.module.eval()
        losses = np.zeros(len(drawn))
        mine = {place: party for place, party in enumerate(drawn) if party in self._here}
        store = self.store.of(list(mine.values()))
        for place, party in mine.items():
            self.model.load(params)
            self.buffers.enter(party)
            total, count = self.measure.samples(*store[party])[:, 0].sum(0)
            losses[place] = total / count if count else -np.inf
        self.measure.reduce(losses, "control")
        highest = np.argsort(-losses, kind="stable")[: self.size]
        return tuple(sorted(drawn[place] for place in highest.tolist()))


@dataclass(kw_only=True)
class _Held(Selection):
    """Holds updates until all parties have trained, 4n bytes each, and measures them."""

    measure: Measure

    def _lengths(
        self, held: Sequence[Updates], cohort: tuple[int, ...]
    ) -> tuple[dict[int, int], Numbers, NDArray[np.bool_]]:
        """Return each party's position in ``cohort`` and, by position, the norm of its weighted update and
        whether its update or loss is not finite. The norm is 0 in that case.
        """
        places, found = {party: place for place, party in enumerate(cohort)}, np.zeros((2, len(cohort)))
        for one in held:
            rows = torch.cat([buffer for name, buffer in one.buffers.items() if name != STATISTICS], 1)
            sound = finite_rows(rows) & one.losses.isfinite().to(rows.device)
            lengths = rows.norm(dim=1).where(sound, 0.0).cpu().numpy() * one.weights
            found[:, [places[party] for party in one.party_ids]] = lengths, ~sound.cpu().numpy()
        self.measure.reduce(found, "control")
        return places, found[0], found[1] > 0


def _hold(updates: Iterable[Updates]) -> list[Updates]:
    return [replace(one, buffers={k: v.clone() for k, v in one.buffers.items()}) for one in updates]


@dataclass(kw_only=True)
class ByNorm(_Held):
    """Chen, Horvath, Richtarik: Optimal Client Sampling for Federated Learning, TMLR 2022: of those that have
    trained, about ``size`` send, the likelier the longer their weighted update is; it counts 1/p as much, so
    that the sum is that of all in the mean.
    """

    size: int
    seed: int

    def after(self, updates: Iterable[Updates], cohort: tuple[int, ...], round_: int) -> Iterator[Updates]:
        held = _hold(updates)
        places, norms, unsound = self._lengths(held, cohort)
        chances = np.maximum(likely(norms, self.size), unsound)  # what is not finite is left out by name
        names = extend_keys(np.array(key(self.seed, Stream.SELECTION, round_), np.uint64), np.array(cohort))
        sends = names.astype(np.float64) * 2.0**-64 < chances
        self.sent = frozenset(party for party, yes in zip(cohort, sends.tolist(), strict=True) if yes)
        for one in held:
            rows = np.array([places[party] for party in one.party_ids])
            yield from _some(one, sends[rows], chances[rows])

    def complete(self, means: Mapping[str, Tensor], share: float) -> None:
        for mean in means.values():
            mean.mul_(share)


@dataclass(kw_only=True)
class Predicted(_Held):
    """Ribero, Vikalo: Communication-Efficient Federated Learning via Optimal Client Sampling, 2020: how a
    party's update changes is taken for an Ornstein-Uhlenbeck process, which is expected to be ``persistence``
    times what it was. The ``size`` parties that are furthest from what was expected say by how much. Of the
    others the expected updates count, whose weighted mean all ranks have.

    ``persistence`` is that of the last round, by least squares over all parties. Kept: ``mean`` (n,) and
    ``persistence``, 1 at first; by party ``update`` (n,), its last as the others know it.
    """

    size: int
    host_state: ClassVar[tuple[str, ...]] = ("persistence",)

    def after(self, updates: Iterable[Updates], cohort: tuple[int, ...], round_: int) -> Iterator[Updates]:
        held, persistence = _hold(updates), self.shared.setdefault("persistence", torch.ones(1)).item()
        products = np.zeros(2)
        for one in held:
            for party, row, weight in zip(one.party_ids, one.buffers["update"], one.weights, strict=True):
                kept = self.parties.setdefault(party, {"update": torch.zeros_like(row)})["update"]
                if row.isfinite().all():
                    products += float(weight) ** 2 * np.array([float(row @ kept), float(kept @ kept)])
                row.sub_(kept.mul_(persistence))
        self.measure.reduce(products, "control")
        if products[1] > 0:
            self.shared["persistence"].fill_(min(1.0, max(0.0, products[0] / products[1])))
        places, errors, unsound = self._lengths(held, cohort)
        sends = unsound.copy()
        sends[np.argsort(-errors, kind="stable")[: self.size]] = True
        self.sent = frozenset(party for party, yes in zip(cohort, sends.tolist(), strict=True) if yes)
        if "mean" in self.shared:
            self.shared["mean"].mul_(persistence)
        for one in held:
            rows = np.array([places[party] for party in one.party_ids])
            for party, row, place in zip(one.party_ids, one.buffers["update"], rows, strict=True):
                if sends[place] and not unsound[place]:
                    self.parties[party]["update"] += row
            yield from _some(one, sends[rows], np.ones(len(rows)))

    def complete(self, means: Mapping[str, Tensor], share: float) -> None:
        news = means["update"]
        known = self.shared.setdefault("mean", torch.zeros_like(news))
        news.copy_(known.add_(news, alpha=share))


@dataclass(kw_only=True)
class Lazy(Selection):
    """Sun, Chen, Giannakis, Yang, Yang: Lazily Aggregated Quantized Gradient Innovation for Communication-
    Efficient Federated Learning, IEEE TPAMI 2022 (LAQ, equation 13): a party sends by what its update differs
    from the one that the others know, if that is much, and else nothing. The means of the last ``memory``
    rounds say what is much: with p the party's share of all weight, and M parties,

        (M p |difference|)^2 > threshold * mean of |mean update|^2

    In each round another party sends in any case, so that none is silent for more than M rounds. ``shares``:
    p of every party. Kept: ``mean`` (n,) and ``moved`` (memory,); by party ``update`` (n,), as the others
    know it.
    """

    threshold: float
    memory: int
    shares: Numbers
    measure: Measure
    host_state: ClassVar[tuple[str, ...]] = ("moved",)

    def after(self, updates: Iterable[Updates], cohort: tuple[int, ...], round_: int) -> Iterator[Updates]:
        moved = self.shared.setdefault("moved", torch.zeros(self.memory))
        much = np.sqrt(self.threshold * moved.mean().item()) / len(cohort)
        places, sends = {party: place for place, party in enumerate(cohort)}, np.zeros(len(cohort))
        sends[round_ % len(cohort)] = 1
        for one in updates:
            rows = [places[party] for party in one.party_ids]
            entering = zip(one.party_ids, rows, one.buffers["update"], one.losses, strict=True)
            for party, place, row, loss in entering:
                known = self.parties.setdefault(party, {"update": torch.zeros_like(row)})["update"]
                # If either is not finite, the party sends, and the exchange excludes and reports it.
                length = float(row.sub_(known).norm()) + 0 * float(loss)
                if sends[place] or not self.shares[party] * length <= much:
                    sends[place] = 1
                    known += row if np.isfinite(length) else 0
            yield from _some(one, sends[rows] > 0, np.ones(len(rows)))
        self.measure.reduce(sends, "control")
        self.sent = frozenset(party for party, place in places.items() if sends[place])

    def complete(self, means: Mapping[str, Tensor], share: float) -> None:
        news = means["update"]
        known = self.shared.setdefault("mean", torch.zeros_like(news))
        news.copy_(known.add_(news, alpha=share))
        self.shared["moved"] = self.shared["moved"].roll(1)
        self.shared["moved"][0] = news.square().sum()


def likely(norms: Numbers, size: int) -> Numbers:
    """The probabilities that make the variance of the sum least, where ``size`` are chosen in the mean:
    equation 7 there. Those whose update is zero are not chosen.
    """
    count, order = len(norms), np.argsort(norms)
    if size >= np.count_nonzero(norms):
        return (norms > 0).astype(np.float64)
    sums = np.cumsum(norms[order])
    left = size - count + np.arange(1, count + 1)  # of the size, for the smallest 1, 2, ... norms
    fits = (left > 0) & (left * norms[order] <= sums)
    last = int(np.flatnonzero(fits)[-1])
    found: Numbers = np.minimum(1.0, norms * left[last] / sums[last])
    return found


def _some(updates: Updates, chosen: NDArray[np.bool_], chances: Numbers) -> Iterator[Updates]:
    """The ``chosen`` rows, each weighing as much more as its chance was small."""
    rows: list[int] = np.flatnonzero(chosen).tolist()
    if rows:
        ids = [updates.party_ids[row] for row in rows]
        weights = (updates.weights[rows] / chances[rows]).astype(np.float32)
        buffers = {name: buffer[rows] for name, buffer in updates.buffers.items()}
        yield Updates(ids, buffers, weights, updates.losses[rows])
