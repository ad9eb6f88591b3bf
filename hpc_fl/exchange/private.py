"""The exchanges of party-level differential privacy.

The noise in a round's result never depends on who contributed. A party of the cohort that is late, has no
samples or is not finite contributes a zero update, and its part of the noise is added all the same.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from itertools import compress
from math import nan, sqrt
from typing import TYPE_CHECKING, Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives import Handle, dense_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import OPENED_SUMS
from hpc_fl.core.state import PartyStates
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.exchange.exchange import Exchange, ExchangeResult, ProtectedResult, Updates
from hpc_fl.exchange.outbox import RoundTotals, gather_party_ids, gather_round_totals
from hpc_fl.exchange.secure import SumExchange, parties_needed
from hpc_fl.privacy.adaptive_clip import AdaptiveClip
from hpc_fl.privacy.mechanism import ClippedSum, GaussianMechanism
from hpc_fl.privacy.noise import Noise
from hpc_fl.privacy.record import Event
from hpc_fl.training.context import Round

if TYPE_CHECKING:
    from hpc_fl.privacy.secure_sum import SecureSum

_SOURCE: Final = "party_noise"
_TAIL: Final = 12
"""Room for this many standard deviations makes an overflow of the sum practically impossible."""
_INT32: Final = 0.99 * 2**31


def _noise_of(exchange: Exchange) -> Noise:
    if (noise := exchange.transforms.find(Noise)) is None:
        raise ValueError(f"{type(exchange).__name__} needs a Noise transform, but got none.")
    return noise


def _poison_failed(updates: Updates) -> None:
    """Make the updates with a non-finite loss non-finite, so that the mechanism treats them as zero."""
    for row in (~updates.losses.isfinite()).nonzero().flatten().tolist():
        for rows in updates.buffers.values():
            rows[row].fill_(nan)


@dataclass(eq=False, kw_only=True)
class NoisySumExchange(SumExchange):
    """Sums clipped updates as integers, with central or distributed noise. All parties weigh the same.

    See :class:`SumExchange` for further arguments. ``transforms`` must end with a :class:`Noise`.

    Args:
        expected: The expected number of parties in a round, by which the noisy sum is divided.
        sum_integers: Sums an int32 or int64 host tensor over the ranks, in place and in the clear.
        secure: Sums under masks or encryption instead, if given.
        threshold: The threshold of secure aggregation. Distributed noise is scaled so that the shares of
            this fraction of a cohort are enough.
    """

    expected: int
    sum_integers: Callable[[Tensor], None]
    secure: SecureSum | None = None
    threshold: float = 1.0

    _noise: Noise = field(init=False, repr=False)
    _adaptive: AdaptiveClip | None = field(init=False, repr=False)
    _variance: float = field(default=1.0, init=False, repr=False)
    """The factor by which distributed noise multiplies the noise's variance."""
    _context: Round = field(init=False, repr=False)
    _bound: float = field(init=False, repr=False)
    """A bound on the round's noisy sum."""
    _present: int = field(init=False, repr=False)
    """The number of the cohort's parties that some rank hosts."""
    _mechanism: GaussianMechanism = field(init=False, repr=False)
    _sum: ClippedSum = field(init=False, repr=False)
    _contributors: int = field(init=False, repr=False)
    _loss: float = field(init=False, repr=False)
    _in_shares: bool = field(init=False, repr=False)
    _counted: list[int] = field(init=False, repr=False)
    _facts: RoundTotals = field(init=False, repr=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._noise = noise = _noise_of(self)
        self._adaptive = noise.clip if isinstance(noise.clip, AdaptiveClip) else None
        # The fewest parties that may form a sum must still add the full noise between them.
        if noise.where == "distributed":
            self._variance = max(1.0, self.expected / parties_needed(self.threshold, self.expected))
        if self.transport.rank == 0:
            hosted = min(self.expected, max(map(len, self.placement)))
            noise.record.forecast(_SOURCE, {self._event(None, hosted / self.expected): 1})

    def _event(self, round_: Round | None, known: float) -> Event:
        """Describe a round in which one rank knows up to the fraction ``known`` of the noise's variance."""
        noise = self._noise
        # Only the noise that a rank has not drawn itself protects the other parties from that rank.
        hidden = 1 - self._variance * known
        if noise.where == "central" or hidden < 1e-9:
            return noise.event(round_)
        return noise.event(round_, noise.multiplier * sqrt(hidden))

    def serve(self, round_: Round, ended: Callable[[Sequence[int]], Round]) -> None:
        super().serve(round_, ended)
        self._context = round_

    def _open(self, round_: int, total: float) -> None:
        self._allocate(round_)
        noise = self._noise

        # Bound the noisy sum by the most parties that a round can have, plus the tail of the noise.
        cohort_size = len(self._cohort)
        if noise.sampling is not None and noise.sampling.rate is not None:
            # The grid shows in the model, so it must not depend on the secret size of the cohort.
            most_parties = min(
                noise.sampling.parties, self.expected + _TAIL * sqrt(self.expected) + 2 * _TAIL
            )
        else:
            most_parties = max(1, cohort_size)
        self._bound = most_parties * noise.norm + _TAIL * noise.deviation * sqrt(self._variance)

        # The parties of an absent site add no noise, so the others divide all of it among themselves.
        self._present = sum(map(len, self._cohort_by_rank))
        known = max(map(len, self._cohort_by_rank)) / self._present if self._present else 0.0
        # Secure aggregation sums int32, so the grid must be coarse enough for the bound to fit.
        min_step = 0.0 if self.secure is None else self._bound / _INT32
        self._mechanism = noise.mechanism(self._event(self._context, known), min_step)

        # Adaptive clipping adds one number to the sum: the parties' votes on the clipping norm.
        votes = [] if self._adaptive is None else [torch.zeros((), dtype=torch.float32)]
        self._sum = self._mechanism.sum_like([*self._buffers.values(), *votes])
        self._contributors = 0
        self._loss = 0.0
        self._in_shares = False
        self._counted = []
        for name in self._sparse:
            self._choose_indices(round_, name, self.sum_integers)

    def _choose(self, updates: Updates) -> Updates:
        _poison_failed(updates)
        return super()._choose(updates)

    @property
    def _vote_weight(self) -> float:
        """The factor that makes the noise on the votes of adaptive clipping as large as they require."""
        assert self._adaptive is not None
        return self._noise.deviation / self._adaptive.vote_std

    def _add(self, updates: Updates) -> None:
        rows = [updates.buffers[name] for name in self._buffers]
        if self._adaptive is not None:
            # One call covers the update and the vote, because both come from the same sampled cohort.
            rows.append(self._adaptive.votes * self._vote_weight)
        finite = self._sum.add(rows).isfinite().cpu().numpy()
        self.left_out += [party for party, valid in zip(updates.party_ids, finite, strict=True) if not valid]
        counted = finite & (updates.weights > 0)
        self._counted += compress(updates.party_ids, counted)
        self._loss += float(updates.losses.cpu().numpy()[counted].sum())

    def _communicate(self) -> None:
        mechanism = self._mechanism

        # 1. Share the number of contributors, and record the round's privacy cost.
        # Under secure aggregation, the loss is not sent in the clear.
        local_sums = np.array(
            [len(self._counted), self._loss if self.secure is None else 0.0, 0.0], np.float64
        )
        self._facts = gather_round_totals(
            self.transport, self.ledger, local_sums, len(self.left_out), self._asks_stop
        )
        if self.transport.rank == 0:
            mechanism.record.add(mechanism.event)
        contributors, loss, _ = self._facts.sums.sum(0).tolist()
        self._contributors = round(contributors)

        # 2. Sum the integers, with noise. A round that was opened before takes its kept result instead.
        if self.secure is None:
            integers = self._in_the_clear(self._sum.on_host())
            self._loss = loss
        elif self._claim_round(self._counted, [self.secure]):
            integers = self._securely(self.secure, self._sum.on_host())
        else:
            self._replay()
            return

        # 3. Convert back to floats. The divisor is the expected number of parties, not the actual one.
        sums = self._sum.shaped(mechanism.to_float(integers))
        votes = 0.0
        del self._sum
        if self._adaptive is not None:
            votes = sums.pop().item() / self._vote_weight
            self._adaptive.receive(votes)
        for buffer, total in zip(self._buffers.values(), sums, strict=True):
            buffer.copy_(total.div_(self.expected))
        self._keep_round(parties=self._contributors, loss=self._loss, votes=votes)

    def _replay(self) -> None:
        """Take the numbers of a repeated round from its kept result, which has its noise already."""
        del self._sum
        self._contributors = round(self._kept_number("parties"))
        self._loss = self._kept_number("loss", nan)
        self.transforms.discard()
        if self._adaptive is not None and self._claim.result:
            self._adaptive.receive(self._kept_number("votes"))

    def _in_the_clear(self, integers: Tensor) -> Tensor:
        """Sum without masks. Rank 0 adds all the noise, and int32 is sent if the sum is sure to fit."""
        if self.transport.rank == 0:
            integers += self._mechanism.noise(len(integers))
        if self.transport.size > 1:
            if self._bound / self._mechanism.step < _INT32:
                integers = integers.int()
            self.sum_integers(integers)
        return integers

    def _securely(self, secure: SecureSum, integers: Tensor) -> Tensor:
        """Sum with all ranks that host a party of the cohort, and set the summed loss."""
        if not self._members:
            return self._with_central_noise(integers.int())

        secure.among(self._members, self._members, self._context.number)
        parties_wanted = parties_needed(self.threshold, len(self._cohort), self.opened.min_parties)
        enough = self._contributors >= parties_wanted and not self._claim.too_few
        losses = torch.tensor([self._loss if enough else nan], dtype=torch.float32)
        if enough:
            secure.allreduce(losses)
        self._loss = losses.item()

        # A refused round would show in the model. If too few parties came to reveal their sum to the ranks,
        # central noise is therefore added in shares too, which gives the model the same distribution.
        self._in_shares = in_shares = self._noise.where == "distributed" or not enough
        if in_shares and (hosted := len(self._cohort_by_rank[self.transport.rank])):
            integers += self._mechanism.noise(len(integers), self._variance * hosted / self._present)
        integers = integers.int()
        secure.sum_integers(integers.numpy())
        return integers if in_shares else self._with_central_noise(integers)

    def _with_central_noise(self, integers: Tensor) -> Tensor:
        """Add all the noise to an opened sum on rank 0, and broadcast the result."""
        if self.transport.rank == 0:
            integers += self._mechanism.noise(len(integers), self._variance)
        declare(self.transport, OPENED_SUMS).broadcast(integers)
        self.ledger.add("broadcast", dense_bytes(len(integers), self.transport.size) // 2)
        return integers

    def _result(self) -> ExchangeResult:
        result = ProtectedResult(
            form=ProtectedResult.form if self.secure is None else self.secure.form,
            noisy=self._in_shares,
            buffers=self._dense_buffers(counted=not self._claim.repeated or bool(self._claim.result)),
            weight=float(self._contributors),
            loss=float(self._loss) / self._contributors if self._contributors else nan,
            parties=self._contributors,
            left_out=gather_party_ids(self.transport, self.left_out) if self._facts.left_out else (),
            stop=self._facts.stop,
            dense_bytes=dense_bytes(sum(self.lengths.values()), self.transport.size),
        )
        return self._marked_if_repeated(result)


@dataclass(eq=False)
class LocalNoiseExchange(Exchange):
    """Sends a noisy update for every party of the cohort through another exchange, whatever its codec.

    See :class:`Exchange` for further arguments. ``transforms`` must end with a local :class:`Noise`.

    Args:
        inner: The exchange that encodes and averages the noisy updates.
        ledger: Counts the bytes that are sent.
        hosted: The ids of the parties that this rank hosts.
    """

    inner: Exchange
    _: KW_ONLY
    ledger: Ledger
    hosted: Sequence[int]

    _noise: Noise = field(init=False, repr=False)
    _hosted: frozenset[int] = field(init=False, repr=False)
    _event: Event = field(init=False, repr=False)
    _context: Round = field(init=False, repr=False)
    _contributors: int = field(init=False, repr=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._noise = _noise_of(self)
        self._hosted = frozenset(self.hosted)
        # Against participants, who see every message, the bound covers the replacement of the update.
        self._event = self._noise.event(participants=self._noise.multiplier / 2)
        if self.transport.rank == 0:
            self._noise.record.forecast(_SOURCE, {self._event: 1})

    def serve(self, round_: Round, ended: Callable[[Sequence[int]], Round]) -> None:
        self.inner.serve(round_, lambda _: replace(round_, counted=round_.cohort))
        super().serve(round_, ended)
        self._context = round_

    def _gather(self, updates: Iterable[Updates], round_: int, total: float) -> None:
        super()._gather(self._completed(updates), round_, len(self._context.cohort))

    def _completed(self, updates: Iterable[Updates]) -> Iterator[Updates]:
        """Yield the updates, and then a zero update for each hosted party of the cohort that had none."""
        missing = {party for party in self._context.cohort if party in self._hosted}
        for update in updates:
            missing -= set(update.party_ids)
            yield update
            del update
        for party in sorted(missing):
            zeros = {name: layout.zeros().unsqueeze(0) for name, layout in self.layouts.items()}
            yield Updates([party], zeros, np.zeros(1, np.float32), torch.zeros(1, dtype=torch.float32))

    def _open(self, round_: int, total: float) -> None:
        if self.transport.rank == 0:
            self._noise.record.add(self._event)
        self._contributors = 0
        self.inner.left_out = []
        self.inner._asks_stop = self._asks_stop
        self.inner._open(round_, total)

    def _choose(self, updates: Updates) -> Updates:
        _poison_failed(updates)
        self._noise.non_finite.clear()
        return self.inner._choose(updates)

    def _add(self, updates: Updates) -> None:
        # Every party is sent with the weight 1, even one that has failed. Only the valid ones count as
        # contributors and report their loss.
        ids = np.array(updates.party_ids)
        valid = updates.weights > 0
        failed = valid & np.isin(ids, self._noise.non_finite)
        self.left_out += ids[failed].tolist()
        valid &= ~failed
        self._contributors += int(valid.sum())
        losses = torch.where(torch.from_numpy(valid), updates.losses.cpu(), 0.0).to(updates.losses.device)
        self.inner._add(replace(updates, weights=np.ones(len(ids), np.float32), losses=losses))

    def _communicate(self) -> None:
        self.inner._communicate()

    def _start(self) -> Sequence[Handle]:
        return self.inner._start()

    def _result(self) -> ExchangeResult:
        result = self.inner._result()
        local_sums = np.array([self._contributors, 0, 0], np.float64)
        totals = gather_round_totals(self.transport, self.ledger, local_sums, len(self.left_out))
        failed = gather_party_ids(self.transport, self.left_out) if totals.left_out else ()
        contributors = round(totals.sums[:, 0].sum()) if result.weight > 0 else 0
        return replace(
            ProtectedResult(**vars(result)),
            noisy=not result.replayed,
            weight=float(contributors),
            loss=result.loss * result.weight / contributors if contributors else nan,
            parties=contributors,
            left_out=tuple(sorted({*failed, *result.left_out})),
        )

    def state(self) -> PartyStates:
        return self.inner.state()

    def restore(self, state: PartyStates) -> None:
        self.inner.restore(state)
