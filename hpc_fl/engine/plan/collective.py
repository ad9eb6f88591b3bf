"""Decides which collective sends a run's updates, and what follows from that."""

from typing import Final

import torch

from hpc_fl.comm.staging import reduces_device_memory, takes_device_memory
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec
from hpc_fl.compression.specs import Spec
from hpc_fl.config import Config
from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.config.modes import Mode

_TRIAL_LENGTH: Final = 1009
"""A prime, so that a codec which reshapes its input into rows or blocks notices."""


def preferred_collective(config: Config, own_codec: Codec | None, ranks: int) -> str | None:
    """Return the collective that a user's codec prefers under ``exchange.collective: auto``.

    The result is None, which means allgather, if the object is not a :class:`Codec` or takes only whole
    updates, or on a single rank, whose reduction would encode nothing.
    """
    section = config.exchange
    if section.collective != "auto" or section.topology is not None or ranks == 1:
        return None
    if not isinstance(own_codec, Codec) or not own_codec.carried_by:
        return None
    preferred = own_codec.carried_by[0]
    if preferred == "sharded":
        return preferred if _encodes_slices(own_codec) else None
    return None if config.parallel.splits else preferred  # Only a sharded reduction can use host copies.


def _encodes_slices(codec: Codec) -> bool:
    """Return whether a codec takes a buffer of an arbitrary length. It may be written for one model's."""
    buffer = torch.linspace(-1, 1, _TRIAL_LENGTH, dtype=torch.float32)
    try:
        codec.decode(codec.encode(buffer), torch.empty_like(buffer))
    except Exception:  # A fault that has another cause recurs in the first round, and is reported there.
        return False
    return True


def codec_is_idle(config: Config, ranks: int) -> bool:
    """Return whether the codec would only encode the sums between ranks, and there is a single rank."""
    return ranks == 1 and config.exchange.carrier not in ("dense", "allgather", "gossip", "vote")


def uses_feedback(section: ExchangeSection, codec: Spec) -> bool:
    """Return whether the codec gets error feedback. The section cannot tell if a user's is unbiased."""
    return not codec.unbiased if section.keeps is None else section.keeps


def sparse_scheme(section: ExchangeSection) -> str:
    """Return the sparse sum's scheme. With one level, no choice may depend on where the ranks run."""
    return "exact" if section.sparse.scheme == "auto" and section.levels == 1 else section.sparse.scheme


def passes_through_host(config: Config, world: Transport) -> bool:
    """Return whether the updates pass through the host. A CUDA-aware MPI may still sum them there."""
    has_servers = config.mode in (Mode.ASYNCHRONOUS, Mode.SSP)
    is_allreduce = config.exchange.carrier == "dense" and not has_servers
    return not (reduces_device_memory(world) if is_allreduce else takes_device_memory(world))
