"""Construction of the configured codec for a model and its devices."""

import warnings
from collections.abc import Sequence
from typing import cast

import torch

from hpc_fl.compression import Codec
from hpc_fl.compression.backends import on_device
from hpc_fl.compression.backends.choice import cuda
from hpc_fl.compression.backends.cupy_launcher import import_cupy, why_no_cupy
from hpc_fl.compression.four_bits import short_name
from hpc_fl.compression.host_codec import HostCodec
from hpc_fl.compression.registry import BUILT_IN, CODECS, needs_cupy
from hpc_fl.core.multidevice import HostFallbackWarning
from hpc_fl.engine.assemble.context import ExchangeContext
from hpc_fl.engine.plan.components import build_codec
from hpc_fl.errors import ConfigError


def make_codec(context: ExchangeContext) -> Codec:
    """Build the planned codec of an exchange, and check that it can run on the model's devices.

    Returns:
        The codec. A user's own codec runs on host copies, with a :class:`HostFallbackWarning`, if the model
        is split across devices or is on a GPU without CuPy.

    Raises:
        ConfigError: If the codec's options do not fit the model, or its GPU kernels cannot run.
    """
    section = context.algorithm.codec_of(segment.name for segment in context.segments)
    codec = build_codec(section, context.segments, context.config.seed)
    devices = context.model.layout.devices
    if type(codec) not in BUILT_IN and (reason := _why_on_host(devices)):
        warnings.warn(
            f"exchange.codec: {section.name} runs on host copies of the updates, because {reason}.",
            HostFallbackWarning,
            stacklevel=2,
        )
        return cast(Codec, HostCodec(codec))
    if isinstance(codec, BUILT_IN) and codec.uses_kernels:
        for device in devices:
            if device.type == "cuda":
                _require_kernels(codec, device)
    return codec


def _why_on_host(devices: Sequence[torch.device]) -> str | None:
    """Return why an update on these devices has no NumPy or CuPy view, or None if it has one."""
    if len(devices) > 1:
        return "the model is split across devices. The built-in codecs run on the devices"
    if any(device.type == "cuda" for device in devices):
        return why_no_cupy() or None
    return None


def _require_kernels(codec: Codec, device: torch.device) -> None:
    """Raise ConfigError if the codec's kernels cannot be loaded on this GPU, unless it can do without."""
    if why_no_cupy() and not needs_cupy(codec):
        return
    try:
        import_cupy()
        with on_device(device):
            cuda(device.index)
    except ConfigError as error:
        others = ", ".join(name for name, kind in CODECS.items() if not needs_cupy(kind))
        raise ConfigError(
            f"exchange.codec: {short_name(codec)} cannot run on {device}: {error}. "
            f"These codecs need no CuPy: fourbit, {others}."
        ) from error
