"""Formulas for the messages, bytes and compute time of each collective.

As in docs/algorithms/collectives.md, each of P ranks selects k of n elements, and their union has K.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, Final

from hpc_fl.collectives.cluster_model import ClusterModel, Kernel, Work
from hpc_fl.collectives.dense.algorithm import dense_bytes
from hpc_fl.collectives.lowrank import lowrank_bytes
from hpc_fl.compression import Codec, OneBit
from hpc_fl.compression.indices import expected_index_bytes


def dense_work(world: ClusterModel, n: int) -> Work:
    """Return the work of the fastest float32 allreduce: ring, recursive doubling or two-level."""
    ranks, nodes, steps = world.ranks, world.nodes, math.ceil(math.log2(world.ranks))
    add_seconds = world.kernels["identity"].decode * n
    algorithms = [
        Work(2 * (ranks - 1), dense_bytes(n, ranks), add_seconds * (1 - 1 / ranks), "ring"),
        Work(steps, 4 * n * steps, add_seconds * steps, "pairs"),
    ]
    if 1 < nodes < ranks and world.near is not None:
        # Each rank copies the other ranks' slices to their owners, and reads the sums back.
        copied = 2 * world.near.seconds(1, 4 * n * (1 - 1 / world.per_node))
        algorithms += [Work(2 * (nodes - 1), dense_bytes(n, nodes), add_seconds, "ring", copied)]
    return min(algorithms, key=world.seconds)


def _pass_seconds(world: ClusterModel, n: float) -> float:
    """Return the seconds of one pass over n elements that no codec's kernel includes."""
    return world.kernels["identity"].decode * n


def _halves(world: ClusterModel, _: Codec, kernel: Kernel, n: int) -> Work:
    rounding = 2 * (kernel.encode + kernel.decode) * n * (1 - 1 / world.ranks)
    return Work(2 * (world.ranks - 1), dense_bytes(n, world.ranks, 2), rounding, "ring")


def _sharded(world: ClusterModel, codec: Codec, kernel: Kernel, n: int) -> Work:
    width = max(8, -(-n // (8 * world.ranks)) * 8)
    owners = -(-n // width)  # fewer than ranks where n is small
    messages = owners - 1 + world.ranks - 1
    # A rank encodes all but its own shard, and the sum of that; adds up the others', and decodes all.
    computing = (kernel.encode + kernel.decode * (2 - 1 / world.ranks)) * n
    if type(codec) is not OneBit:  # Its kernel scales the own shard while it encodes the sum.
        computing += _pass_seconds(world, n / world.ranks)
    return Work(messages, messages * codec.nbytes(min(n, width)), computing)


def _sparse(world: ClusterModel, codec: Any, kernel: Kernel, n: int) -> Work:
    """Return the work of the cheapest exact sparse scheme, for uniformly random indices."""
    ranks, k, steps = world.ranks, codec.most(n), math.ceil(math.log2(world.ranks))
    unions, whole = (
        [expected_union_size(k, n, 1 << step) for step in range(steps)],
        expected_union_size(k, n, ranks),
    )

    def add_seconds(chosen: float) -> float:
        # A sum that has become dense is added without indices.
        per_element: float = min(kernel.decode * chosen / max(k, 1), world.kernels["identity"].decode)
        return per_element * n

    split = (1 - 1 / ranks) * (_chosen_bytes(k, n) + _chosen_bytes(whole, n))
    schemes = (
        (ranks - 1, (ranks - 1) * _chosen_bytes(k, n), (ranks - 1) * add_seconds(k), "all"),
        (steps, sum(_chosen_bytes(one, n) for one in unions), sum(map(add_seconds, unions)), "pairs"),
        (2 * (ranks - 1), split, add_seconds(k) + add_seconds(whole), "all"),
    )
    encode_and_write = kernel.encode * n + _pass_seconds(world, n)
    works = (Work(*scheme[:2], encode_and_write + scheme[2], scheme[3]) for scheme in schemes)
    return min(works, key=world.network)


def expected_union_size(k: float, n: int, ranks: int) -> float:
    """Return the expected size of the union when each of ``ranks`` selects k of n elements at random."""
    return n * -math.expm1(ranks * math.log1p(-k / n)) if k < n else n


def _chosen_bytes(k: float, n: int) -> float:
    return min(4 * n, 4 * k + expected_index_bytes(k, n))


def _linear(world: ClusterModel, codec: Any, kernel: Kernel, n: int) -> Work:
    sums = dense_work(world, codec.nbytes(n) // 4)
    computing = sums.computing + (kernel.encode + kernel.decode) * n + _pass_seconds(world, n)
    return Work(sums.messages, sums.nbytes, computing, sums.route)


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
"""The formula of each collective, by the name used in ``Spec.collectives``."""


def work_of(world: ClusterModel, codec: Codec, n: int, collective: str = "") -> Work:
    """Return one rank's work to reduce n elements with ``codec``.

    A single rank has no work, except with ``allgather``, which always encodes.

    Args:
        world: The cluster.
        codec: The codec.
        n: The number of elements.
        collective: The collective's name, by default the codec's preferred one.

    Raises:
        CodecError: If the codec cannot encode n elements.
    """
    name = collective or codec.carried_by[0]
    if world.ranks == 1 and name != "allgather":
        return Work(0, 0, 0.0)
    return WORK[name](world, codec, world.kernels[codec.name], n)
