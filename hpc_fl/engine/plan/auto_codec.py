"""Resolves ``exchange.codec: auto`` to a codec that pays on this network and fits the other settings."""

from math import prod

from hpc_fl.collectives.cost import CANDIDATES, CodecChoice, Shapes, choose_codec
from hpc_fl.collectives.probe import measure_world
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.engine.plan.resolve import with_exchange
from hpc_fl.errors import ConfigError


def measured_choice(config: Config, shapes: Shapes, transport: Transport) -> CodecChoice:
    """Measure the network and the kernels, and choose the codec for tensors of ``shapes`` (collective)."""
    ruled_out = ruled_out_codecs(config)
    return choose_codec(measure_world(transport), sum(map(prod, shapes)), shapes, ruled_out=ruled_out)


def ruled_out_codecs(config: Config) -> frozenset[str]:
    """Return the candidates of ``auto`` that the compatibility rules refuse with the other settings.

    Raises:
        ConfigError: If they refuse every candidate.
    """
    candidates = [candidate for candidate in CANDIDATES if candidate.recommended]
    errors: dict[str, ConfigError] = {}
    for candidate in candidates:
        try:
            with_exchange(config, codec={"name": candidate.codec, **candidate.options})
        except ConfigError as error:
            errors[candidate.codec] = error
    if len(errors) == len(candidates):
        raise errors[candidates[0].codec]
    return frozenset(errors)
