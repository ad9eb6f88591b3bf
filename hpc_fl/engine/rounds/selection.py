"""Client selection by the parties' losses before they train, or by their updates afterwards."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.core.flat import STATISTICS, FlatModel
from hpc_fl.core.norms import dot, l2_norm
from hpc_fl.core.rng import extend_keys, key
from hpc_fl.core.state import PartyStates
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.exchange import Updates
from hpc_fl.exchange.delivery import Delivery
from hpc_fl.exchange.outbox import finite_rows
from hpc_fl.training.evaluation.measure import Measure, loading_weights
from hpc_fl.training.executor import LocalBuffers
from hpc_fl.training.seeding import Stream

Numbers = NDArray[np.float64]


@dataclass(kw_only=True)
class Selection:
    """Narrows the drawn cohort. This base class keeps all of it.

    Every rank must call the methods, and all ranks make the same choice.

    Attributes:
        sent: The parties that sent an update in the last round, or None if all did.
        shared: State for checkpoints that is identical on every rank.
        parties: State for checkpoints of each hosted party.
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
        """Return the parties that train, in ascending order, given the global model ``params`` (n,)."""
        return drawn

    def after(self, updates: Iterable[Updates], cohort: tuple[int, ...], round_: int) -> Iterator[Updates]:
        """Return what the trained parties send, as a stream that reads ``updates`` only on demand."""
        return iter(updates)

    def complete(self, means: Mapping[str, Tensor], share: float) -> None:
        """Turn the senders' ``means`` into estimates for the cohort, given their share of its weight."""

    def reconcile(self, party: int, delivery: Delivery) -> None:
        """Correct a party's record of its ``update``, if it keeps one, by what the exchange changed."""
        if (known := self.parties.get(party, {}).get("update")) is not None:
            known.add_(delivery.applied["update"] - delivery.reported["update"])


@dataclass(kw_only=True)
class HighestLoss(Selection):
    """Power-of-choice: trains the ``size`` drawn parties on which the global model has the highest loss.

    Cho, Wang, Joshi: Towards Understanding Biased Client Selection in Federated Learning, AISTATS 2022.
    """

    size: int
    model: FlatModel
    measure: Measure
    store: PartyStore
    buffers: LocalBuffers

    def __post_init__(self) -> None:
        ids = self.store.party_ids
        self._hosted = ids if isinstance(ids, range) else frozenset(ids)

    @torch.no_grad()
    def before(self, drawn: tuple[int, ...], params: Tensor) -> tuple[int, ...]:
        losses = np.zeros(len(drawn))
        hosted_by_place = {place: party for place, party in enumerate(drawn) if party in self._hosted}
        store = self.store.of(list(hosted_by_place.values()))
        for place, party in hosted_by_place.items():
            with self.buffers.attributes.outside_parties():
                with loading_weights(self.model.module):
                    self.model.load(params)
                    self.buffers.enter(party)
                # The sum of the party's losses, and its number of loss terms.
                total, count = self.measure.by_parties(store, [party])[0, 0]
            losses[place] = total / count if count else -np.inf
        # Each loss is known to one rank, so the sum over the ranks completes the array.
        self.measure.reduce(losses, "control")
        highest = np.argsort(-losses, kind="stable")[: self.size]
        return tuple(sorted(drawn[place] for place in highest.tolist()))


@dataclass(kw_only=True)
class _NormBased(Selection):
    """Holds all updates of a round, 4n bytes each, to compare their norms."""

    measure: Measure

    def _update_norms(
        self, held: Sequence[Updates], cohort: tuple[int, ...]
    ) -> tuple[dict[int, int], Numbers, NDArray[np.bool_]]:
        """Return each party's position in ``cohort``, and two arrays by position.

        The first holds the norm of the party's weighted update. The second says whether its update or loss
        is not finite, in which case the norm is 0.
        """
        places = {party: place for place, party in enumerate(cohort)}
        table = np.zeros((2, len(cohort)))  # The norms, and below them 1 for a party that is not finite.
        for group in held:
            rows = torch.cat([buffer for name, buffer in group.buffers.items() if name != STATISTICS], 1)
            valid = finite_rows(rows) & group.losses.isfinite().to(rows.device)
            lengths = l2_norm(rows, dim=1).where(valid, 0.0).cpu().numpy() * group.weights
            table[:, [places[party] for party in group.party_ids]] = lengths, ~valid.cpu().numpy()
        self.measure.reduce(table, "control")
        return places, table[0], table[1] > 0


def _copy_updates(updates: Iterable[Updates]) -> list[Updates]:
    return [
        replace(group, buffers={name: buffer.clone() for name, buffer in group.buffers.items()})
        for group in updates
    ]


@dataclass(kw_only=True)
class ByNorm(_NormBased):
    """Samples about ``size`` senders with probabilities that grow with the norm of their weighted update.

    An update sent with probability p is weighted by 1/p, so the sum is unbiased. Chen, Horvath, Richtarik:
    Optimal Client Sampling for Federated Learning, TMLR 2022.
    """

    size: int
    seed: int

    def after(self, updates: Iterable[Updates], cohort: tuple[int, ...], round_: int) -> Iterator[Updates]:
        held = _copy_updates(updates)
        places, norms, invalid = self._update_norms(held, cohort)
        # An update that is not finite is always sent, so that the exchange reports it.
        probabilities = np.maximum(optimal_probabilities(norms, self.size), invalid)

        round_key = np.array(key(self.seed, Stream.SELECTION, round_), np.uint64)
        party_keys = extend_keys(round_key, np.array(cohort))
        uniform_draws = party_keys.astype(np.float64) * 2.0**-64
        sends = uniform_draws < probabilities
        self.sent = frozenset(party for party, yes in zip(cohort, sends.tolist(), strict=True) if yes)

        for group in held:
            rows = np.array([places[party] for party in group.party_ids])
            yield from _select_rows(group, sends[rows], probabilities[rows])

    def complete(self, means: Mapping[str, Tensor], share: float) -> None:
        # A mean was divided by the senders' weight. An unbiased estimate is divided by the cohort's.
        for mean in means.values():
            mean.mul_(share)


@dataclass(kw_only=True)
class Predicted(_NormBased):
    """Predicts each party's update, and has the ``size`` parties with the largest errors send a correction.

    Updates are modelled as an Ornstein-Uhlenbeck process: the prediction is ``persistence`` times the last
    known update, with ``persistence`` fitted by least squares over all parties in the previous round. Ribero,
    Vikalo: Communication-Efficient Federated Learning via Optimal Client Sampling, 2020.

    The shared state is ``mean`` (n,), the weighted mean of the known updates, and ``persistence``, which
    starts at 1. Each party holds its known ``update`` (n,).
    """

    size: int
    host_state: ClassVar[tuple[str, ...]] = ("persistence",)

    def after(self, updates: Iterable[Updates], cohort: tuple[int, ...], round_: int) -> Iterator[Updates]:
        held = _copy_updates(updates)
        persistence = self.shared.setdefault("persistence", torch.ones(1, dtype=torch.float32)).item()

        # Turn each update into its prediction error, and fit persistence = <update, kept> / <kept, kept>.
        products = np.zeros(2)
        for group in held:
            for party, row, weight in zip(
                group.party_ids, group.buffers["update"], group.weights, strict=True
            ):
                kept = self.parties.setdefault(party, {"update": torch.zeros_like(row)})["update"]
                if row.isfinite().all():
                    products += float(weight) ** 2 * np.array([float(dot(row, kept)), float(dot(kept, kept))])
                row.sub_(kept.mul_(persistence))
        self.measure.reduce(products, "control")
        if products[1] > 0:
            self.shared["persistence"].fill_(min(1.0, max(0.0, products[0] / products[1])))

        # The largest errors are sent. So are those that are not finite, for the exchange to report.
        places, errors, invalid = self._update_norms(held, cohort)
        sends = invalid.copy()
        sends[np.argsort(-errors, kind="stable")[: self.size]] = True
        self.sent = frozenset(party for party, yes in zip(cohort, sends.tolist(), strict=True) if yes)

        # What is known becomes the prediction, plus the corrections that are sent.
        if "mean" in self.shared:
            self.shared["mean"].mul_(persistence)
        for group in held:
            rows = np.array([places[party] for party in group.party_ids])
            for party, row, place in zip(group.party_ids, group.buffers["update"], rows, strict=True):
                if sends[place] and not invalid[place]:
                    self.parties[party]["update"] += row
            yield from _select_rows(group, sends[rows], np.ones(len(rows)))

    def complete(self, means: Mapping[str, Tensor], share: float) -> None:
        differences = means["update"]
        known = self.shared.setdefault("mean", torch.zeros_like(differences))
        differences.copy_(known.add_(differences, alpha=share))


@dataclass(kw_only=True)
class Lazy(Selection):
    """Has a party send the difference from its last known update, and only if that difference is large.

    With p the party's share of all weight and M parties, a party sends if::

        (M p |difference|)^2 > threshold * mean of |mean update|^2 over the last ``memory`` rounds

    One party in turn always sends, so none is silent for more than M rounds. Sun, Chen, Giannakis, Yang,
    Yang: Lazily Aggregated Quantized Gradient Innovation for Communication-Efficient Federated Learning, IEEE
    TPAMI 2022 (LAQ, equation 13).

    ``shares`` holds p for every party. The shared state is ``mean`` (n,) and ``moved`` (memory,). Each party
    holds its known ``update`` (n,).
    """

    threshold: float
    memory: int
    shares: Numbers
    measure: Measure
    host_state: ClassVar[tuple[str, ...]] = ("moved",)

    def after(self, updates: Iterable[Updates], cohort: tuple[int, ...], round_: int) -> Iterator[Updates]:
        # ``moved`` holds |mean update|^2 of the last rounds. The class's rule becomes p |difference| > limit.
        moved = self.shared.setdefault("moved", torch.zeros(self.memory, dtype=torch.float32))
        limit = np.sqrt(self.threshold * moved.mean().item()) / len(cohort)
        places = {party: place for place, party in enumerate(cohort)}
        sends = np.zeros(len(cohort))
        sends[round_ % len(cohort)] = 1  # The party whose turn it is.

        for group in updates:
            rows = [places[party] for party in group.party_ids]
            entering = zip(group.party_ids, rows, group.buffers["update"], group.losses, strict=True)
            for party, place, row, loss in entering:
                known = self.parties.setdefault(party, {"update": torch.zeros_like(row)})["update"]
                # The row becomes the difference. 0 * loss is NaN if the loss is not finite, and NaN fails the
                # comparison below. Such a party sends, and the exchange excludes and reports it.
                length = float(l2_norm(row.sub_(known))) + 0 * float(loss)
                if sends[place] or not self.shares[party] * length <= limit:
                    sends[place] = 1
                    known += row if np.isfinite(length) else 0
            yield from _select_rows(group, sends[rows] > 0, np.ones(len(rows)))

        self.measure.reduce(sends, "control")
        self.sent = frozenset(party for party, place in places.items() if sends[place])

    def complete(self, means: Mapping[str, Tensor], share: float) -> None:
        differences = means["update"]
        known = self.shared.setdefault("mean", torch.zeros_like(differences))
        differences.copy_(known.add_(differences, alpha=share))
        self.shared["moved"] = self.shared["moved"].roll(1)
        self.shared["moved"][0] = differences.square().sum()


def optimal_probabilities(norms: Numbers, size: int) -> Numbers:
    """Return the sampling probabilities of least variance for ``size`` expected senders (equation 7).

    A party whose update is zero is never chosen.
    """
    count = len(norms)
    order = np.argsort(norms)
    if size >= np.count_nonzero(norms):
        return (norms > 0).astype(np.float64)
    sums = np.cumsum(norms[order])
    # Suppose that all but the k smallest norms have probability 1. Then ``left[k - 1]`` senders remain, to be
    # shared among those k in proportion to their norms. Take the largest k for which no share exceeds 1.
    left = size - count + np.arange(1, count + 1)
    fits = (left > 0) & (left * norms[order] <= sums)
    last = int(np.flatnonzero(fits)[-1])
    probabilities: Numbers = np.minimum(1.0, norms * left[last] / sums[last])
    return probabilities


def _select_rows(updates: Updates, chosen: NDArray[np.bool_], probabilities: Numbers) -> Iterator[Updates]:
    """Yield the ``chosen`` rows, with their weights divided by their probabilities."""
    rows: list[int] = np.flatnonzero(chosen).tolist()
    if rows:
        ids = [updates.party_ids[row] for row in rows]
        weights = (updates.weights[rows] / probabilities[rows]).astype(np.float32)
        buffers = {name: buffer[rows] for name, buffer in updates.buffers.items()}
        yield Updates(ids, buffers, weights, updates.losses[rows])
