"""Builds the exchanges of secure aggregation and of party-level differential privacy."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, cast

from torch import Tensor

from hpc_fl import compression
from hpc_fl.collectives import DenseAllreduce
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import LOCAL_STATE, TRAINED_PARTIES
from hpc_fl.config import Config
from hpc_fl.config.privacy import Secure
from hpc_fl.core.flat import STATISTICS
from hpc_fl.engine.addons import compression_addon
from hpc_fl.engine.assemble.context import ExchangeContext
from hpc_fl.engine.assemble.exchanges.dense import DENSE
from hpc_fl.engine.features.privacy.transforms import make_private_transforms
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import Exchange
from hpc_fl.exchange.private import LocalNoiseExchange, NoisySumExchange
from hpc_fl.exchange.robust.attack import UPDATE_FORGERIES
from hpc_fl.exchange.secure import SecureExchange
from hpc_fl.exchange.shared_indices import SharedIndices
from hpc_fl.privacy.fixed_point import sum_as_floats
from hpc_fl.privacy.packages import require_packages
from hpc_fl.privacy.sampling import SecretCohort

if TYPE_CHECKING:
    from hpc_fl.privacy.secure_sum import SecureSum

logger = logging.getLogger(__name__)

SumOverRanks = Callable[[Tensor], None]
"""Sums a host tensor over the ranks in place (collective)."""


def make_private_exchange(
    context: ExchangeContext,
    options: dict[str, Any],
    plain: Callable[[dict[str, Any]], Exchange],
) -> Exchange:
    """Build the exchange of a run with secure aggregation or noise. Every rank must call this.

    Args:
        context: The model and the ranks that the exchange serves.
        options: The keyword arguments of :class:`Exchange`, without ``transforms``.
        plain: Builds the exchange that the run would have without either, from such options.

    Raises:
        ConfigError: If a package is missing, or no rank can add up encrypted updates.
    """
    require_packages()
    section = context.config.exchange
    transport = context.transport
    # ``exact`` is the secure sum at full precision. Updates may use one with fewer bits.
    exact = None if section.secure is None else _secure_sum(context, section.secure, bits=32)
    in_sum = _sums_integers(context.config)
    transforms = make_private_transforms(context, exact, in_sum=in_sum)
    with_transforms: dict[str, Any] = options | {"transforms": transforms}
    if in_sum:
        return NoisySumExchange(
            transport,
            context.ledger,
            expected=context.cohort.expected(),
            sum_integers=_integer_sum(context),
            secure=exact,
            threshold=1.0 if section.secure is None else section.secure.threshold,
            **_sum_options(context, with_transforms),
        )

    exchange = plain(with_transforms) if exact is None else _secure_exchange(context, exact, with_transforms)
    if section.noise is None or section.noise.where != "local":
        return exchange
    # Local noise is added to each update before the exchange that was just built sends it.
    return LocalNoiseExchange(
        transport, exchange, ledger=context.ledger, hosted=context.hosted, **with_transforms
    )


def _sums_integers(config: Config) -> bool:
    """Return whether the noise is added to an integer sum. Simulated attacks need every party's update."""
    noise = config.exchange.noise
    attack = config.attack
    return (
        noise is not None
        and noise.where != "local"
        and (attack is None or attack.name not in UPDATE_FORGERIES)
    )


def _secure_exchange(context: ExchangeContext, exact: SecureSum, options: dict[str, Any]) -> Exchange:
    section = context.config.exchange.secure
    assert section is not None
    update_sum = exact if section.bits == 32 else _secure_sum(context, section, section.bits)
    if context.model.has_local_state:
        state_context = replace(context, transport=declare(context.transport, LOCAL_STATE))
        state_sum = _secure_sum(state_context, section, bits=32)
        context.buffers.secure_sum = partial(_sum_local_state, context, state_sum)
    return SecureExchange(
        context.transport,
        context.ledger,
        exact=exact,
        sums={**dict.fromkeys(options["lengths"], update_sum), STATISTICS: exact},
        threshold=section.threshold,
        **_sum_options(context, options),
    )


def _sum_options(context: ExchangeContext, options: dict[str, Any]) -> dict[str, Any]:
    """Add the keyword arguments of :class:`SumExchange` to those of :class:`Exchange`."""
    return options | {
        "placement": context.parties.placement,
        "elements": _shared_indices(context, options["lengths"]),
        "warmup": context.config.exchange.warmup,
        "opened": context.opened,
        "secret_cohorts": isinstance(context.drawn, SecretCohort),
        "may_skip": context.config.elastic.enabled and _has_noise_in_masks(context.config),
    }


def _has_noise_in_masks(config: Config) -> bool:
    """Return whether every sum that the ranks open has noise, which the accountant charges."""
    noise = config.exchange.noise
    return config.training.dp is not None or (noise is not None and noise.where != "central")


def _sum_local_state(
    context: ExchangeContext, secure: SecureSum, total: Tensor, parties: Sequence[int]
) -> None:
    """Sum the local state of this rank's ``parties``; see :attr:`LocalBuffers.secure_sum`."""

    def add() -> None:
        # The last element counts the parties, and is summed in the clear.
        declare(context.transport, TRAINED_PARTIES).allreduce(total[-1:])
        values = total[:-1].float()
        secure.among([rank for rank, hosted in enumerate(context.parties.placement) if hosted])
        secure.allreduce(values)
        total[:-1] = values

    if not context.opened.sum("local state", parties, total.numpy(), add) and parties:
        logger.warning(
            "fewer than %d sites have trained, or one was lost while their mean was opened, so the global "
            "model has the initial personal parameters and local buffers instead of that mean",
            context.opened.min_sites,
        )


def _shared_indices(context: ExchangeContext, lengths: dict[str, int]) -> dict[str, SharedIndices]:
    """Return, by buffer, what chooses the indices that all parties send under ``randomk``."""
    section = context.config.exchange
    # Only the options of the codec are used, so its kernels need not be available.
    codec = context.algorithm.inspect_codec(context.segments, context.config.seed)
    if section.secure is None or not isinstance(codec, compression.RandomK):
        return {}
    shapes = [segment.shape for segment in context.segments] if section.secure.elements == "norms" else []
    decay = section.error_feedback.decay if section.keeps else 0.0
    return {name: SharedIndices(codec, n, decay, shapes) for name, n in lengths.items() if name != STATISTICS}


def _integer_sum(context: ExchangeContext) -> SumOverRanks:
    """Return the transport's allreduce, unless the configuration names a route that only carries float32."""
    config = context.config
    if config.exchange.secure is None and (
        config.comm.servers or config.dense_algorithm not in ("auto", "mpi")
    ):
        return partial(sum_as_floats, add=_float_sum(context), ranks=context.transport.size)
    return DenseAllreduce(context.transport, context.ledger).allreduce


def _secure_sum(context: ExchangeContext, section: Secure, bits: int) -> SecureSum:
    from hpc_fl.privacy.secure_sum import SecureSum  # needs the privacy extra

    seed = context.config.seed
    threshold = section.threshold
    if section.by == "masks":
        return SecureSum(context.transport, context.ledger, threshold=threshold, bits=bits, seed=seed)
    if find_spec("gmpy2") is None or (section.by == "ckks" and find_spec("tenseal") is None):
        raise ConfigError(f"exchange.secure.by: {section.by}: pip install 'hpc_fl[encryption]'")
    from hpc_fl.privacy.encrypted_sum import EncryptedSum

    adders = [rank for rank, hosted in enumerate(context.parties.placement) if not hosted]
    if not adders:
        raise ConfigError(
            f"exchange.secure.by: {section.by} needs a rank without parties, which adds up and has no key. "
            "Set comm.servers=1, or under data.local start a rank without data."
        )
    # A lead relays all ciphertexts, so it must be the rank without the key.
    adder = adders[0] if context.config.data.local else adders[-1]
    return EncryptedSum(context.transport, context.ledger, adder=adder, scheme=section.by)


def _float_sum(context: ExchangeContext) -> SumOverRanks:
    """Return an in-place float32 sum over the ranks, through the servers if there are any."""
    transport = context.transport
    ledger = context.ledger
    servers = context.config.comm.servers
    if not servers:
        return cast(SumOverRanks, DENSE[context.config.dense_algorithm](transport, ledger).allreduce)
    sharded = compression_addon.reduction(
        transport,
        feedback=False,
        mean=False,
        ledger=ledger,
        collective=compression_addon.Sharded,
        servers=servers,
    )

    def add(values: Tensor) -> None:
        is_worker = transport.rank < transport.size - servers  # The servers are the last ranks.
        sharded.allreduce(values, float(is_worker))

    return add
