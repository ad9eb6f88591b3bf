"""Decides how an exchange serves strategies whose parties and server accumulate the same updates.

SCAFFOLD, FedDyn, ADMM, EASGD and the cohorts that send differences are correct only if a party accumulates
exactly what the server does. Where an update can change in transit, the exchange tracks what was applied.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from hpc_fl.compression import Codec
from hpc_fl.config import Config
from hpc_fl.core.flat import Segment
from hpc_fl.errors import ConfigError
from hpc_fl.strategies import Strategy

_COHORTS_OF_DIFFERENCES: Final = ("lazy", "ornstein_uhlenbeck")
_MAX_VARIANCE: Final = 1.25
"""The relative worst-case variance up to which a codec's error shrinks in practice when it is fed back."""


def paired_buffers(config: Config, strategy: Strategy) -> tuple[str, ...]:
    """Return the names of the buffers that both the parties and the server accumulate."""
    of_cohort = ("update",) if config.cohort.name in _COHORTS_OF_DIFFERENCES else ()
    return tuple(dict.fromkeys((*strategy.paired, *of_cohort)))


def tracked_buffers(config: Config, strategy: Strategy) -> tuple[str, ...]:
    """Return the buffers whose applied rows are needed and can differ from the reported ones."""
    section = config.exchange
    is_altered = bool(section.transforms) or section.aggregator.name != "mean"
    if strategy.is_of_family("distillation"):  # The teachers are the models that the server has accepted.
        return ("update",) if is_altered or config.attack is not None else ()

    # Plain error feedback delivers every update in full, only later. Decay or momentum would change it.
    feedback = section.error_feedback
    secure = section.secure
    delivers_all = not section.compresses or (section.keeps and feedback.decay == 1 and not feedback.momentum)
    is_rounded = secure is not None and secure.bits < 32
    return paired_buffers(config, strategy) if is_altered or is_rounded or not delivers_all else ()


def damping_of(config: Config, codec: Codec, segments: Sequence[Segment], ranks: int) -> float:
    """Return the factor that keeps the error of an unbiased codec from growing when parties accumulate it.

    The factor is 1 / (1 + variance), as in Mishchenko, Gorbunov, Takac, Richtarik: Distributed Learning with
    Compressed Gradient Differences, 2019. It is 1 for a codec that loses little.
    """
    section = config.exchange
    encodes = section.carrier == "allgather" or section.secure is not None or ranks > 1
    variance = _variance(codec, segments) if encodes else 0.0
    if variance > _MAX_VARIANCE or (isinstance(codec, Codec) and codec.linear):
        return 1 / (1 + variance)
    return 1.0


def retained_residual(config: Config, codec: Codec, segments: Sequence[Segment]) -> float:
    """Return the fraction of a reduction's error in a paired buffer that is sent in later rounds.

    The rank's parties account for the rest. Server ranks have no parties, so with them all of it is sent.

    Raises:
        ConfigError: If the run has server ranks and the codec's error would grow when it is fed back.
    """
    section = config.exchange
    if not config.comm.servers:
        if not section.compresses:
            return 1.0
        return section.error_feedback.decay if section.keeps else 0.0

    if _variance(codec, segments) > _MAX_VARIANCE:
        raise ConfigError(
            f"comm.servers: strategy {config.strategy.name} needs error feedback on the servers, "
            f"under which the error of {section.codec.name} with these options grows without bound. Use "
            "fourbit, qsgd with a width of at least 4, or no servers."
        )
    return 1.0


def _variance(codec: Codec, segments: Sequence[Segment]) -> float:
    n = sum(segment.stop - segment.start for segment in segments)
    return codec.relative_variance(n) if isinstance(codec, Codec) else 0.0
