"""Builds the transforms of a run with noise or secure aggregation, whose counts are private too."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import torch

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import CLIPPING_COUNTS, OPENED_SUMS
from hpc_fl.config.modes import Mode
from hpc_fl.config.privacy import AdaptiveClipSection
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.engine.assemble.context import ExchangeContext
from hpc_fl.engine.assemble.exchanges.transforms import build_transforms
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import Transforms
from hpc_fl.privacy.clip import SummedClipCounts
from hpc_fl.privacy.mechanism import GaussianMechanism
from hpc_fl.privacy.opened import UPDATES_SUM
from hpc_fl.privacy.packages import require_packages
from hpc_fl.privacy.record import Event
from hpc_fl.privacy.sampling import SecretCohort

if TYPE_CHECKING:
    from hpc_fl.privacy.secure_sum import SecureSum


def make_private_transforms(
    context: ExchangeContext, secure: SecureSum | None = None, *, in_sum: bool = False
) -> Transforms:
    """Build the configured transforms in their order.

    Args:
        context: The model and the ranks that the transforms serve.
        secure: Sums the numbers that no rank may see singly. It is needed unless the run has noise.
        in_sum: Whether the exchange adds the noise itself, to an integer sum.

    Raises:
        ConfigError: If noise is configured and a part of the model would be published without it.
    """
    section = context.config.exchange
    counts = Ledger()  # Whether a party's update was clipped would bound its norm.
    add_up = partial(_add_up, context, secure)
    if section.noise is None:
        transforms = build_transforms(context, section.transforms, counts=counts, add_up=add_up)
        if section.transforms:
            published = context.counts if context.transport.rank == 0 else Ledger()
            transforms.append(SummedClipCounts(counts, published, add_up))
        return Transforms(transforms)

    require_packages()
    _check_noise_covers_all(context)
    transforms = build_transforms(
        context,
        section.transforms,
        counts=counts,
        add_up=add_up,
        multiplier=section.noise.multiplier,
        record=context.record,
        sampling=_cohort_for_amplification(context),
        in_sum=in_sum,
    )
    return Transforms(transforms)


def _check_noise_covers_all(context: ExchangeContext) -> None:
    config = context.config
    model = context.model
    # The last two transforms are the clipping and the noise.
    if any(isinstance(transform, AdaptiveClipSection) for transform in config.exchange.transforms[:-2]):
        context.record.no_bound(
            "an adaptive_clip that is not directly before the noise also reads the updates"
        )
    if not model.buffer_segments and not model.local_state():
        return

    if model.buffer_segments or model.shared == model.trainable:
        problem = (
            "the model has buffers (BatchNorm) that are sent without noise. Use GroupNorm or LayerNorm, or "
            "training.buffers: constant"
        )
    else:
        problem = (
            "training.personal: the final model holds the mean of the personal parameters. Remove that option"
        )
    raise ConfigError(f"exchange.transforms: noise covers only the updates, but {problem}.")


def _cohort_for_amplification(context: ExchangeContext) -> SecretCohort | None:
    """Return the rule for cohorts if the exchange and the mode reveal nothing about its draws.

    The accountant also withdraws the amplification of a cohort of fixed size if parties carry state.
    """
    cohort = context.drawn
    config = context.config
    noise = context.config.exchange.noise
    # Local noise shows the size of the cohort, and a codec's random choices can show its members.
    if not isinstance(cohort, SecretCohort) or noise is None or noise.where == "local":
        return None
    # The parties of a rank train in turn, so under a deadline one drawn party can make several others late.
    return None if config.mode is Mode.DEADLINE else cohort


def _add_up(context: ExchangeContext, secure: SecureSum | None, number: float, deviation: float) -> float:
    """Sum a count of clipped updates over the ranks, where the exchange does not sum it itself."""
    if context.opened.is_repeated(UPDATES_SUM):  # No site contributes to a round that is replayed.
        return 0.0
    total = torch.tensor([number], dtype=torch.float32)
    if secure is None:
        declare(context.transport, CLIPPING_COUNTS).allreduce(total)
    else:
        secure.allreduce(total)
    if deviation:  # The standard deviation of the count's noise. Rank 0 adds it, so that all get one result.
        if context.transport.rank == 0:
            norm = float(context.config.parties)
            mechanism = GaussianMechanism(norm, Event("party", deviation / norm), context.record)
            total[:] = mechanism.release_sum(total)
        declare(context.transport, OPENED_SUMS).broadcast(total)
    return total.item()
