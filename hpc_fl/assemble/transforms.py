"""Builds the transforms of an exchange, such as clipping and noise, from the configuration."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import sqrt
from typing import TYPE_CHECKING, Any

import torch

from hpc_fl.assemble.exchange_context import ExchangeContext
from hpc_fl.assemble.parts import component
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import Transforms
from hpc_fl.flat import Segment
from hpc_fl.privacy.packages import require_packages
from hpc_fl.robust.attack import Broken

if TYPE_CHECKING:
    from hpc_fl.privacy.secure_sum import SecureSum


def make_transforms(
    context: ExchangeContext, segments: Sequence[Segment], secure: SecureSum | None = None
) -> Transforms:
    """The configured transforms, in their order, of what is in ``segments``. ``secure``: what adds up numbers
    that no rank is to see, None where all may. Raises :class:`ConfigError` for noise with a model of which
    something travels without it.
    """
    section = context.config.exchange
    if section.noise is not None:
        require_packages()
    run: dict[str, Any] = {
        "counts": context.counts,
        "segments": [segment.stop - segment.start for segment in segments],
        "transport": context.transport,
        "ledger": context.ledger,
        "expected": context.expected,
        "multiplier": 0.0 if section.noise is None else section.noise.multiplier,
        "add_up": partial(_add_up, context, secure),
    }
    if section.noise is not None and (context.model.buffer_segments or context.model.local_state()):
        what = "training.personal: the parameters that parties keep are in the last model as their mean"
        if context.model.buffer_segments or not context.config.training.personal:
            what = (
                "the model has buffers (BatchNorm) that travel besides: take GroupNorm or LayerNorm, or "
                "training.buffers: constant"
            )
        raise ConfigError(
            f"exchange.transforms: noise hides what is in updates, and not all that travels: {what}"
        )
    attack = context.config.attack
    made: list[Any] = [Broken(attack.parties)] if attack is not None and attack.name == "nan" else []
    for one in section.transforms:
        clip = {"clip": made[-1]} if made else {}
        made.append(component(one, "exchange.transforms", **run, **clip)())
    return Transforms(made)


def _add_up(context: ExchangeContext, secure: SecureSum | None, number: float, deviation: float) -> float:
    """A sum over the ranks, with noise: all of rank 0, or a share of each under masks."""
    total = torch.tensor([number], dtype=torch.float32)
    if secure is not None:
        secure.noisy(deviation / sqrt(len(secure.present)), context.config.parties + 12 * deviation)
        secure.allreduce(total)
        return total.item()
    if deviation and context.transport.rank == 0:
        from hpc_fl.privacy.gaussian import gaussian  # the privacy extra

        total += torch.from_numpy(gaussian(deviation, 1))
    context.transport.allreduce(total)
    return total.item()
