"""The checks of a job's GPUs and environment that ``compress`` makes before the first step."""

import os
import warnings
from typing import Final

import torch

from hpc_fl.comm.group import GroupTransport
from hpc_fl.compression import Codec
from hpc_fl.compression.backends.cupy_launcher import why_no_cupy
from hpc_fl.compression.registry import needs_cupy
from hpc_fl.errors import CodecError

_BLOCKING_WAIT: Final = ("TORCH_NCCL_BLOCKING_WAIT", "NCCL_BLOCKING_WAIT")
"""torch reads the first of these that is set."""


def check_setting(transport: GroupTransport, codec: Codec, device: torch.device) -> None:
    """Raise CodecError if ``codec`` cannot run on ``device``. On rank 0, warn of settings that cost time."""
    if device.type != "cuda" or transport.size == 1:
        return
    if needs_cupy(codec) and (reason := why_no_cupy()):
        raise CodecError(
            f"ddp.compress: the codec {codec.name} cannot run on {device}, because {reason}. Use ratio=0.04 "
            "or more, which also runs as plain torch operations."
        )
    if transport.rank > 0:
        return
    if transport.local_size == transport.size:
        _warn(
            f"all {transport.size} ranks share one node, whose GPUs are usually connected fast enough for "
            "uncompressed gradients. Compression may then cost time, so compare a step without it."
        )
    name = next((variable for variable in _BLOCKING_WAIT if variable in os.environ), None)
    if transport.nccl and name and os.environ[name].lower() in ("1", "y", "yes", "t", "true"):
        _warn(
            f"with {name}=1, the host waits for each collective, so the exchange no longer overlaps with the "
            "backward pass. Unset it: torch's watchdog enforces the timeout without it."
        )


def _warn(message: str) -> None:
    warnings.warn(f"ddp.compress: {message}", RuntimeWarning, stacklevel=5)
