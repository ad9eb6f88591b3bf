"""Party-level differential privacy: noise that hides any one party's update.

McMahan, Ramage, Talwar, Zhang: Learning Differentially Private Recurrent Language Models, ICLR 2018. Noise in
shares under secure aggregation: Kairouz, Liu, Steinke: The Distributed Discrete Gaussian Mechanism for
Federated Learning with Secure Aggregation, ICML 2021.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import ClassVar, Literal

import torch
from torch import Tensor

from hpc_fl.collectives.dense.algorithm import dense_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import OPENED_SUMS
from hpc_fl.comm.transport import Transport
from hpc_fl.core.multidevice import place_like
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.privacy.adaptive_clip import AdaptiveClip
from hpc_fl.privacy.clip import Clip
from hpc_fl.privacy.mechanism import GaussianMechanism, row_norms
from hpc_fl.privacy.record import Event, PrivacyRecord
from hpc_fl.privacy.sampling import SecretCohort
from hpc_fl.training.context import Round


@dataclass(eq=False)
class Noise:
    """The transform that stands for Gaussian noise of ``multiplier`` times the norm of ``clip``.

    The mean is taken over the expected number of parties, because the actual number depends on each party.
    :mod:`hpc_fl.exchange.private` has the exchanges that go with this transform and record its rounds.

    Args:
        multiplier: The standard deviation of the noise divided by the clipping norm.
        clip: The transform that precedes this one.
        transport: The ranks that take part.
        ledger: Counts the bytes that are sent.
        where: ``local`` adds noise to each update, ``central`` adds it to the sum on rank 0, and
            ``distributed`` adds a share on each rank, under secure aggregation.
        record: This rank's record of calls.
        sampling: The sampler that draws the cohorts in secret, if its draws amplify the guarantee.
        in_sum: Whether the exchange adds the noise to an integer sum, which leaves nothing to do here.

    Attributes:
        non_finite: The hosted parties whose update local noise has replaced. The exchange clears the list.
        round: The current round. Its ``cohort`` was asked to train, its ``counted`` parties are in the mean,
            and ``expected`` is the mean size of a cohort.
    """

    multiplier: float
    clip: Clip | AdaptiveClip
    transport: Transport
    ledger: Ledger
    where: Literal["local", "distributed", "central"] = "local"
    _: KW_ONLY
    record: PrivacyRecord = field(default_factory=PrivacyRecord)
    sampling: SecretCohort | None = None
    in_sum: bool = False
    non_finite: list[int] = field(default_factory=list, init=False)
    round: ClassVar[Round] = Round()

    def __post_init__(self) -> None:
        if self.where != "local" and not self.in_sum:
            self.record.no_bound("the updates are not summed as clipped integers, as under simulate.attack")

    @property
    def always(self) -> bool:
        """Whether a round without any update still changes the model, which hides that it had none."""
        return True

    @property
    def norm(self) -> float:
        """The bound on one party's contribution, including its vote on an adaptive norm."""
        return self.clip.norm * (self.clip.noise_factor if isinstance(self.clip, AdaptiveClip) else 1.0)

    @property
    def deviation(self) -> float:
        """The standard deviation of the noise that hides one update."""
        return self.multiplier * self.norm

    def event(self, round_: Round | None = None, participants: float | None = None) -> Event:
        """Return the privacy parameters of one round, from which the accountant computes epsilon.

        Drawing the cohort at random lowers epsilon (amplification by sampling), but only if the draw is
        secret. The event therefore describes the sampling only if :attr:`sampling` has drawn the cohort.

        Args:
            round_: The round, or None to forecast a round whose cohort :attr:`sampling` will draw.
            participants: The noise multiplier that holds against the other ranks, which know the cohort and
                their own noise. None means that they see updates without noise.
        """
        sampler = self.sampling

        # No amplification: there is no secret sampler, or the round's cohort differs from the sampler's
        # draw. Calling the sampler repeats its draw for that round.
        if sampler is None or (round_ is not None and round_.cohort != sampler(round_.number)):
            return Event("party", self.multiplier, participants=participants)

        # Poisson sampling: each party takes part independently, with the probability `rate`.
        if sampler.rate is not None:
            return Event("party", self.multiplier, rate=sampler.rate, participants=participants)

        # A cohort of fixed size, drawn without replacement. Its bound holds for neighbouring data sets in
        # which one party is replaced, instead of added or removed as above.
        drawn = sampler.size, sampler.parties  # (cohort size, population)
        return Event("party", self.multiplier, "replace_one", drawn=drawn, participants=participants)

    def mechanism(self, event: Event | None = None, min_step: float = 0.0) -> GaussianMechanism:
        """Return the mechanism for the current clipping norm."""
        return GaussianMechanism(self.norm, event or self.event(), self.record, min_step)

    def per_party(self, rows: Mapping[str, Tensor], ids: Sequence[int], round_: int) -> None:
        """Add local noise in place. A non-finite update becomes pure noise."""
        if self.where != "local":
            return
        updates = list(rows.values())
        finite = row_norms(updates).isfinite().tolist()
        self.non_finite.extend(party for party, valid in zip(ids, finite, strict=True) if not valid)
        # The exchange records one call for the whole cohort.
        for update, noisy in zip(updates, self.mechanism().release_rows(updates, count=0), strict=True):
            update.copy_(noisy)

    def aggregate(self, mixed: Mapping[str, Tensor]) -> None:
        """Rescale the mean to the expected number of parties, and add central noise if nothing else has."""
        if self.in_sum:
            return
        for mean in mixed.values():
            if self.where == "local":
                mean.mul_(len(self.round.cohort) / self.round.expected)
            else:
                total = self._with_central_noise(mean.cpu().double() * len(self.round.counted))
                mean.copy_(place_like(total / self.round.expected, mean))

    def _with_central_noise(self, total: Tensor) -> Tensor:
        """Round a floating-point sum to the grid and add rank 0's noise."""
        mechanism = self.mechanism()
        noisy = torch.zeros(len(total), dtype=torch.float32)
        if self.transport.rank == 0:
            noisy = mechanism.to_float((total / mechanism.step).round() + mechanism.noise(len(total)))
        declare(self.transport, OPENED_SUMS).broadcast(noisy)
        # A broadcast counts as half the bytes of an allreduce.
        self.ledger.add("broadcast", dense_bytes(len(noisy), self.transport.size) // 2)
        return noisy
