"""Group the ranks that share one party's model, and check that they have the same data."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256

import numpy as np
from torch import Tensor

from hpc_fl.comm.control import allgather_bytes, allgather_json
from hpc_fl.comm.gate import gate_of
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.core.slots import as_bytes
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.privacy.packages import can_compare


def divide_ranks(config: Config, world: Transport) -> tuple[Transport, Transport | None]:
    """Split the ranks for pipeline parallelism across ranks. Every rank must call this.

    Returns:
        The ranks that hold the same stages as this one, and the ranks of its party, or None if it is alone.
    """
    size = config.parallel.party_ranks
    if size == 1:
        return world, None
    if getattr(world, "apart", False):
        raise ConfigError(
            f"parallel.party_ranks: got {size}, but each site of a lead is one rank, and a party's "
            "activations must not leave its site. Set it to 1, and split the model with parallel.stages."
        )
    require_party_size(config, world.size)
    # Consecutive ranks form a party. ``split`` takes the group's colour, and then the key that orders it.
    party, place = divmod(world.rank, size)
    return world.split(place, party), world.split(party, place)


def require_party_size(config: Config, ranks: int) -> None:
    """Raise ConfigError unless ``ranks`` is a multiple of ``parallel.party_ranks``."""
    if ranks % (size := config.parallel.party_ranks):
        raise ConfigError(
            f"parallel.party_ranks: {ranks} ranks cannot be divided into parties of {size}: start a "
            f"multiple of {size}"
        )


def options_with_partial_norms(config: Config) -> list[str]:
    """Return the chosen options that use an update's norm, of which each rank of a party sees only a part."""
    exchange = config.exchange
    by_element = exchange.aggregator.name in ("mean", "median", "trimmed_mean")
    chosen = {
        f"exchange.aggregator={exchange.aggregator.name}": not by_element,
        f"cohort={config.cohort.name}": config.cohort.name in ("norm", "lazy", "ornstein_uhlenbeck"),
        "exchange.gossip.radius": exchange.gossip.radius is not None,
    }
    return [option for option, is_chosen in chosen.items() if is_chosen and config.parallel.party_ranks > 1]


def require_same_rows(parties: Parties, party: Transport) -> None:
    """Raise DataError if the ranks of one party have different data. All of them must call this."""
    store = parties.store
    if store.on_demand:
        example = store.example()
        tensors = [] if example is None else list(example.tensors())
    else:
        tensors = [store.x, store.y]
    numbers = [*store.party_ids, int(store.counts.sum())]
    are_equal = _close_sums if gate_of(party) is None else _equal_in_private
    if not are_equal(numbers, tensors, party):
        raise DataError(
            "the ranks of one party (parallel.party_ranks) have different data: give them the same"
        )


def _close_sums(numbers: Sequence[int], tensors: Sequence[Tensor], party: Transport) -> bool:
    checksums = np.array([*numbers, *(float(t.double().sum()) for t in tensors)], float)
    low, high = checksums.copy(), checksums
    party.allreduce(low, "min")
    party.allreduce(high, "max")
    return bool(np.allclose(low, high, rtol=1e-6, equal_nan=True))


def _equal_in_private(numbers: Sequence[int], tensors: Sequence[Tensor], party: Transport) -> bool:
    """Compare hashes of all rows, since ranks of different sites must not learn each other's sums."""
    digest = sha256(np.array(numbers, np.int64).data)
    for tensor in tensors:
        digest.update(as_bytes(tensor).cpu().numpy().data)
    if not all(allgather_json(party, can_compare())):
        return len(set(allgather_bytes(party, digest.digest()))) == 1
    from hpc_fl.privacy.equality import first_equal

    places = first_equal(party, [digest.digest()])
    return all(place == places[0] for place in places)
