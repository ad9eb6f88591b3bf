"""Builds secure aggregation, by masks or homomorphic encryption, from the configuration."""

from __future__ import annotations

from collections.abc import Sequence
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from hpc_fl import compression
from hpc_fl.assemble.codec import build_codec
from hpc_fl.assemble.exchange_context import ExchangeContext
from hpc_fl.assemble.transforms import make_transforms
from hpc_fl.config.privacy import Secure
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import Exchange
from hpc_fl.exchange.common import CommonElements
from hpc_fl.flat import STATISTICS, Segment

if TYPE_CHECKING:
    from hpc_fl.privacy.secure_sum import SecureSum


def make_secure_exchange(
    context: ExchangeContext, section: Secure, options: dict[str, Any], segments: Sequence[Segment]
) -> Exchange:
    from hpc_fl.exchange.secure import SecureExchange  # the privacy extra

    if any(tensor.is_floating_point() for tensor in context.model.local_state().values()):
        raise ConfigError(
            "exchange.secure: the model has buffers that stay with the parties (training.buffers: local), "
            "and the last model has their mean, which is not masked; expected mean or constant"
        )
    exchanging, seed = context.config.exchange, context.config.seed
    exact = _secure_sum(context, section, 32)
    short = exact if section.bits == 32 else _secure_sum(context, section, section.bits)
    # Only the options of the codec are used, so its kernels need not be available.
    codec = build_codec(exchanging.codec, segments, seed)
    travelling = [name for name in options["lengths"] if name != STATISTICS]
    elements: dict[str, CommonElements] = {}
    if isinstance(codec, compression.RandomK):
        shapes = [segment.shape for segment in segments] if section.elements == "norms" else []
        decay = exchanging.error_feedback.decay if exchanging.keeps else 0.0
        elements = {
            name: CommonElements(codec, options["lengths"][name], decay, shapes) for name in travelling
        }
    noise, options["transforms"] = exchanging.noise, make_transforms(context, segments, exact)
    return SecureExchange(
        context.transport,
        context.ledger,
        exact=exact,
        sums={**dict.fromkeys(travelling, short), STATISTICS: exact},
        elements=elements,
        placement=context.placement,
        threshold=section.threshold,
        shares=noise is not None and noise.where == "distributed",
        **options,
    )


def _secure_sum(context: ExchangeContext, section: Secure, bits: int) -> SecureSum:
    """Raises :class:`ConfigError` where nobody is there who can add up without a key."""
    from hpc_fl.privacy.secure_sum import SecureSum

    seed, threshold = context.config.seed, section.threshold
    if section.by == "masks":
        return SecureSum(context.transport, context.ledger, threshold=threshold, bits=bits, seed=seed)
    if find_spec("gmpy2") is None or (section.by == "ckks" and find_spec("tenseal") is None):
        raise ConfigError(f"exchange.secure.by: {section.by}: pip install 'hpc_fl[encryption]'")
    from hpc_fl.privacy.encrypted_sum import EncryptedSum

    adders = [rank for rank, hosted in enumerate(context.placement) if not hosted]
    if not adders:
        raise ConfigError(
            f"exchange.secure.by: {section.by} needs a rank without parties, which adds up and has no key: "
            "comm.servers=1; under data.local a rank without data"
        )
    return EncryptedSum(context.transport, context.ledger, adder=adders[-1], scheme=section.by)
