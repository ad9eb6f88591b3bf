"""What each collective has to do for a codec's payloads: messages, bytes, computing, by the formulas.

The letters are those of docs/algorithms/collectives.md: n elements, P ranks, k of them chosen, K their union.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, Final

from hpc_fl.collectives.dense.algorithm import dense_bytes
from hpc_fl.collectives.lowrank import lowrank_bytes
from hpc_fl.collectives.world import ClusterModel, Kernel, Work
from hpc_fl.compression import Codec
from hpc_fl.compression.indices import usual_bytes


def dense_work(world: ClusterModel, n: int) -> Work:
    """Float32 as it is: the fastest of a ring, recursive doubling and, with several ranks a node, two
    levels.
    """
    ranks, nodes, steps = world.ranks, world.nodes, math.ceil(math.log2(world.ranks))
    adding = world.kernels["identity"].decode * n
    ways = [
        Work(2 * (ranks - 1), dense_bytes(n, ranks), adding * (1 - 1 / ranks), "ring"),
        Work(steps, 4 * n * steps, adding * steps, "pairs"),
    ]
    if 1 < nodes < ranks and world.near is not None:
        # Every rank hands in what is not its slice, and reads it back.
        copied = 2 * world.near.seconds(1, 4 * n * (1 - 1 / world.per_node))
        ways += [Work(2 * (nodes - 1), dense_bytes(n, nodes), adding, "ring", copied)]
    return min(ways, key=world.seconds)


def _halves(world: ClusterModel, _: Codec, kernel: Kernel, n: int) -> Work:
    rounding = 2 * (kernel.encode + kernel.decode) * n * (1 - 1 / world.ranks)
    return Work(2 * (world.ranks - 1), dense_bytes(n, world.ranks, 2), rounding, "ring")


def _sharded(world: ClusterModel, codec: Codec, kernel: Kernel, n: int) -> Work:
    width = max(8, -(-n // (8 * world.ranks)) * 8)
    owners = -(-n // width)  # fewer than ranks where n is small
    messages = owners - 1 + world.ranks - 1
    # A rank encodes all but its own shard, and the sum of that; adds up the others', and decodes all.
    computing = (kernel.encode + kernel.decode * (2 - 1 / world.ranks)) * n
    return Work(messages, messages * codec.nbytes(min(n, width)), computing)


def _sparse(world: ClusterModel, codec: Any, kernel: Kernel, n: int) -> Work:
    """By the sparse scheme that costs least, of elements at random places."""
    ranks, k, steps = world.ranks, codec.most(n), math.ceil(math.log2(world.ranks))
    unions, whole = [union(k, n, 1 << step) for step in range(steps)], union(k, n, ranks)

    def adding(chosen: float) -> float:
        # What has filled up is added as it lies, without looking for places.
        an_element: float = min(kernel.decode * chosen / max(k, 1), world.kernels["identity"].decode)
        return an_element * n

    split = (1 - 1 / ranks) * (_chosen_bytes(k, n) + _chosen_bytes(whole, n))
    ways = (
        (ranks - 1, (ranks - 1) * _chosen_bytes(k, n), (ranks - 1) * adding(k), "all"),
        (steps, sum(_chosen_bytes(one, n) for one in unions), sum(map(adding, unions)), "pairs"),
        (2 * (ranks - 1), split, adding(k) + adding(whole), "all"),
    )
    works = (Work(*way[:2], kernel.encode * n + way[2], way[3]) for way in ways)
    return min(works, key=world.network)


def union(k: float, n: int, ranks: int) -> float:
    """How many of n elements some rank brings, where each brings k at random places."""
    return n * -math.expm1(ranks * math.log1p(-k / n)) if k < n else n


def _chosen_bytes(k: float, n: int) -> float:
    return min(4 * n, 4 * k + usual_bytes(k, n))


def _linear(world: ClusterModel, codec: Any, kernel: Kernel, n: int) -> Work:
    sums = dense_work(world, codec.nbytes(n) // 4)
    return Work(sums.messages, sums.nbytes, sums.computing + (kernel.encode + kernel.decode) * n, sums.route)


def _lowrank(world: ClusterModel, codec: Any, kernel: Kernel, n: int) -> Work:
    computing = (kernel.encode + kernel.decode) * n
    return Work(4 * (world.ranks - 1), lowrank_bytes(codec, n, world.ranks), computing, "ring")


def _allgather(world: ClusterModel, codec: Codec, kernel: Kernel, n: int) -> Work:
    others = world.ranks - 1
    return Work(others, others * codec.nbytes(n), (kernel.encode + world.ranks * kernel.decode) * n)


WORK: Final[Mapping[str, Callable[[ClusterModel, Any, Kernel, int], Work]]] = {
    "dense": lambda world, _, __, n: dense_work(world, n),
    "halves": _halves,
    "sharded": _sharded,
    "vote": _sharded,
    "sparse": _sparse,
    "linear": _linear,
    "lowrank": _lowrank,
    "allgather": _allgather,
}
"""By the names that the codecs' specifications have for collectives."""


def work_of(world: ClusterModel, codec: Codec, n: int, collective: str = "") -> Work:
    """What a rank does where ``collective`` (empty: the codec's usual one) carries n elements of ``codec``;
    nothing where it is the only one, but for the codec's own loss in an allgather.

    Raises :class:`CodecError` where the codec cannot encode so many.
    """
    how = collective or codec.carried_by[0]
    if world.ranks == 1 and how != "allgather":
        return Work(0, 0, 0.0)
    return WORK[how](world, codec, world.kernels[codec.name], n)
