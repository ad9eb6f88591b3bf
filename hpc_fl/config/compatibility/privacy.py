"""Checks of the values that secure aggregation, noise and DP-SGD need for their guarantees."""

from __future__ import annotations

from collections.abc import Iterator
from math import comb
from typing import Final

from hpc_fl.compression.four_bits import short_name
from hpc_fl.config.accept import TWO_SITES, how_to_accept
from hpc_fl.config.cohort import PoissonSection
from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.config.modes import Mode
from hpc_fl.config.privacy import AdaptiveClipSection, ClipSection, NoiseSection
from hpc_fl.config.schema import RunSchema

_FEWEST_IN_A_SUM: Final = 3


def check_secure_aggregation(config: RunSchema) -> Iterator[str]:
    """Yield an error if the codec, the transport or the servers do not fit ``exchange.secure``."""
    exchange = config.exchange
    secure = config.exchange.secure
    servers = config.comm.servers
    if secure is None:
        return
    got = "exchange.secure: given with"
    if exchange.carrier not in ("dense", "linear") or exchange.codec.name not in ("identity", "randomk"):
        yield (
            f"{got} exchange.codec: {short_name(exchange.codec)} and exchange.collective: "
            f"{exchange.collective}, which reveal more than a sum. Use codec identity or randomk, and "
            "collective auto."
        )
    if config.comm.transport == "horovod":
        yield f"{got} comm.transport: horovod, which cannot carry masked sums. Use mpi or torch."
    if secure.by == "masks" and servers:
        yield f"{got} comm.servers: {servers}, but masks need no server. Remove comm.servers."
    if secure.by != "masks" and (servers > 1 or secure.bits != 32):
        yield (
            f"{got} comm.servers: {servers} and exchange.secure.bits: {secure.bits}, but {secure.by} adds "
            "32-bit values on one server. Use 1 and 32."
        )


def check_secure_cohort_size(config: RunSchema) -> Iterator[str]:
    """Yield an error if a secure sum has so few terms that a party could infer another's."""
    # A round sums at most its cohort, and fewer updates if cohort.first closes it early.
    parties = min(getattr(config.cohort, "size", config.parties), config.cohort.first or config.parties)
    is_pair_of_sites = config.data.local and parties == config.parties == 2
    is_accepted = is_pair_of_sites and TWO_SITES in config.accept
    if config.exchange.secure is not None and parties < _FEWEST_IN_A_SUM and not is_accepted:
        otherwise = f" {how_to_accept(TWO_SITES, config.accept)}" if is_pair_of_sites else ""
        yield (
            f"exchange.secure: given with {parties} parties a round, so each party could infer the other's "
            f"update from the sum. Use at least {_FEWEST_IN_A_SUM} parties a round.{otherwise}"
        )
    noised = config.exchange.secure is not None and config.exchange.noise is not None
    if noised and _too_few_parties_is_likely(config):
        yield (
            f"exchange.transforms: got noise with exchange.secure and cohort.rate: "
            f"{config.cohort.options()['rate']:g} of {config.parties} parties. A round with fewer than "
            f"{_FEWEST_IN_A_SUM} parties is too small for a secure sum, and that is more likely "
            "than privacy.delta. Use more parties or a higher rate."
        )


def check_noise(config: RunSchema) -> Iterator[str]:
    """Yield an error if the noise transform could not give the guarantee that it is accounted for."""
    exchange = config.exchange
    noise = config.exchange.noise
    if noise is None:
        return
    yield from _check_clip(exchange, noise)
    got = f"exchange.transforms: got noise (where: {noise.where}) with"
    if config.mode is Mode.VERTICAL:
        if noise.where != "local":
            yield f"{got} partition: vertical, where each party noises its own activations. Use where: local."
        return
    if noise.where == "distributed" and (exchange.secure is None or exchange.secure.bits != 32):
        # `got` ends in "with", so this reads "without".
        yield f"{got}out 32-bit secure aggregation to hide each share. Set exchange.secure, with bits: 32."
    if noise.where == "central" and exchange.codec.name != "identity" and exchange.secure is None:
        yield (
            f"{got} exchange.codec: {short_name(exchange.codec)}, which changes an update after it was "
            "clipped. Use codec identity, or exchange.secure with randomk."
        )
    if (weighting := getattr(config.strategy, "weighting", "samples")) != "equal":
        yield (
            f"{got} strategy.weighting: {weighting}, which lets a party contribute more than the clipping "
            "norm. Set strategy.weighting: equal."
        )
    if exchange.secure is not None and exchange.secure.elements == "norms":
        yield f"{got} exchange.secure.elements: norms, which are summed without noise. Use random."


def _check_clip(exchange: ExchangeSection, noise: NoiseSection) -> Iterator[str]:
    """Yield an error unless the noise is the last transform, and directly follows a suitable clip."""
    got = "exchange.transforms: got noise"
    noise_index = exchange.transforms.index(noise)
    clip = exchange.transforms[noise_index - 1] if noise_index else None
    if not isinstance(clip, ClipSection | AdaptiveClipSection):
        yield f"{got} without a clip right before it, so the sensitivity is unbounded. Add clip before noise."
    elif noise.where == "local" and isinstance(clip, AdaptiveClipSection):
        yield f"{got} (where: local) after adaptive_clip, which counts over all parties. Use clip."
    if len(exchange.transforms) > noise_index + 1:
        yield f"{got} before other transforms. Put noise last."


def _too_few_parties_is_likely(config: RunSchema) -> bool:
    """Whether some Poisson cohort is too small for a secure sum with a probability above delta."""
    if not isinstance(config.cohort, PoissonSection):
        return False
    rate = config.cohort.rate
    parties = config.parties
    # A cohort's size is binomial. The union bound extends one round's probability to the whole run.
    small_sizes = range(min(_FEWEST_IN_A_SUM, parties + 1))
    per_round = sum(comb(parties, n) * rate**n * (1 - rate) ** (parties - n) for n in small_sizes)
    return per_round * config.rounds > config.privacy.delta


def check_dp_sgd(config: RunSchema) -> Iterator[str]:
    """Yield an error if DP-SGD has no noise level, or SCAFFOLD would send a gradient without noise."""
    dp = config.training.dp
    strategy = config.strategy
    optimizer = config.training.optimizer.name
    if dp is None:
        return
    if dp.multiplier is None and config.privacy.epsilon is None:
        yield (
            "training.dp.multiplier: not set, and there is no privacy.epsilon to calibrate it from. Set one "
            "of the two."
        )
    if strategy.name == "scaffold" and (strategy.options()["option"] == 1 or optimizer != "SGD"):
        yield (
            f"training.dp: given with strategy: scaffold and training.optimizer: {optimizer} under option 1, "
            "which sends a full gradient without noise. Use strategy.option: 2 with SGD."
        )


def check_budget(config: RunSchema) -> Iterator[str]:
    """Yield an error if a privacy budget is set for a run that adds no noise."""
    epsilon = config.privacy.epsilon
    if epsilon is not None and config.exchange.noise is None and config.training.dp is None:
        yield (
            f"privacy.epsilon: got {epsilon:g} without noise, so no epsilon holds. Set training.dp, or add "
            "clip and noise to exchange.transforms."
        )
