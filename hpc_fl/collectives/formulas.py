"""Formulas for the messages, bytes and compute time of each collective.

As in docs/algorithms/collectives.md, each of P ranks selects k of n elements, and their union has K.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

from hpc_fl.collectives.cluster_model import ClusterModel, Kernel, Work
from hpc_fl.collectives.dense.algorithm import dense_bytes
from hpc_fl.collectives.lowrank import lowrank_bytes
from hpc_fl.collectives.messages import Link
from hpc_fl.collectives.rows import FEW_RANKS
from hpc_fl.collectives.sparse.choice import AUTO, BOUNDED, TopKSizes, expected_union_size, resolve_scheme
from hpc_fl.collectives.sparse.fixed import KEPT
from hpc_fl.compression import Chunks, Codec, OneBit, SignSGD, TopK
from hpc_fl.compression.sections import codec_for


def dense_work(world: ClusterModel, n: int) -> Work:
    """Return the work of the fastest float32 allreduce: ring, recursive doubling or two-level."""
    ranks, nodes, steps = world.ranks, world.nodes, _steps(world)
    add_seconds = world.kernels["identity"].decode * n
    algorithms = [
        Work(2 * (ranks - 1), dense_bytes(n, ranks), add_seconds * (1 - 1 / ranks), "ring"),
        Work(steps, 4 * n * steps, add_seconds * steps, "pairs"),
    ]
    if 1 < nodes < ranks and world.near is not None:
        copied = _copy_seconds(world, n)
        algorithms += [
            Work(2 * (nodes - 1), dense_bytes(n, nodes), add_seconds, "ring", copied, 2 * (nodes - 1))
        ]
    return min(algorithms, key=world.seconds)


def _steps(world: ClusterModel) -> int:
    """Return the sequential messages of an allgather or a tree."""
    return math.ceil(math.log2(world.ranks))


def _pass_seconds(world: ClusterModel, n: float) -> float:
    """Return the seconds of one pass over n elements that no codec's kernel includes."""
    return world.kernels["identity"].decode * n


def _halves(world: ClusterModel, _: Codec, kernel: Kernel, n: int) -> Work:
    rounding = 2 * (kernel.encode + kernel.decode) * n * (1 - 1 / world.ranks)
    return Work(
        2 * (world.ranks - 1), dense_bytes(n, world.ranks, 2), rounding, "ring", handled=2 * (world.ranks - 1)
    )


def _sharded(world: ClusterModel, codec: Codec, kernel: Kernel, n: int) -> Work:
    width = max(8, -(-n // (8 * world.ranks)) * 8)
    owners = -(-n // width)  # fewer than ranks where n is small
    messages = owners - 1 + world.ranks - 1
    # A rank encodes all but its own shard, and the sum of that; adds up the others', and decodes all.
    computing = (kernel.encode + kernel.decode * (2 - 1 / world.ranks)) * n
    if not (type(codec) is OneBit or codec.rounds_to_nearest):  # Their kernels also scale the own shard.
        computing += _pass_seconds(world, n / world.ranks)
    nbytes = messages * codec.nbytes(min(n, width))
    if world.ranks > FEW_RANKS and (type(codec) in (OneBit, SignSGD, Chunks) or codec.rounds_to_nearest):
        return Work(1 + _steps(world), nbytes, computing)  # an all-to-all and an allgather of rows
    return Work(2, nbytes, computing, handled=messages)


def _sparse(world: ClusterModel, codec: Any, kernel: Kernel, n: int, slices: int = 1) -> Work:
    """Return the work of the scheme that a reduction on CPUs chooses, for uniformly random indices."""
    ranks, k, steps = world.ranks, codec.most(n), _steps(world)
    sizes = TopKSizes(n, k, ranks, min(world.per_node, ranks), slices=slices)
    alone = replace(sizes, per_node=1)  # The link of a rank that is alone on its node has all its bytes.
    own, others = kernel.encode * n + _pass_seconds(world, n), ranks - 1
    # With one level, train always sums exactly.
    if world.levels == 2 and type(codec) is TopK and resolve_scheme(sizes, AUTO) == BOUNDED:
        return Work(1 + steps, alone.link_bytes(BOUNDED), own + (1 + KEPT) * kernel.decode * n)

    def add_seconds(selections: int) -> float:
        chosen = expected_union_size(k, n, selections)
        # A sum that has become dense is added without indices.
        per_element: float = min(kernel.decode * chosen / max(k, 1), world.kernels["identity"].decode)
        return per_element * n

    scheme = sizes.host_scheme(worst=False)
    if scheme == "doubling":
        terms = [1 << step for step in range(steps)]
        doubled = sum(sizes.sum_bytes(one, worst=False) for one in terms)
        return Work(steps, doubled, own + sum(map(add_seconds, terms)), "pairs", handled=steps)
    nbytes = alone.link_bytes(scheme, worst=False)
    if scheme == "gather":
        return Work(1, nbytes, own + others * add_seconds(1), handled=others)
    return Work(2, nbytes, own + add_seconds(1) + add_seconds(ranks), handled=2 * others)


def _linear(world: ClusterModel, codec: Any, kernel: Kernel, n: int) -> Work:
    sums = dense_work(world, codec.nbytes(n) // 4)
    computing = sums.computing + (kernel.encode + kernel.decode) * n + _pass_seconds(world, n)
    return replace(sums, computing=computing)


def _lowrank(world: ClusterModel, codec: Any, kernel: Kernel, n: int) -> Work:
    computing = (kernel.encode + kernel.decode) * n
    return Work(4 * (world.ranks - 1), lowrank_bytes(codec, n, world.ranks), computing, "ring")


def _allgather(world: ClusterModel, codec: Codec, kernel: Kernel, n: int) -> Work:
    others = world.ranks - 1
    return Work(
        1, others * codec.nbytes(n), (kernel.encode + world.ranks * kernel.decode) * n, handled=others
    )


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
    if not has_two_levels(world, name):
        return WORK[name](world, codec, world.kernels[codec.name], n)
    places, width = world.per_node, -(-n // world.per_node)
    link = Link(world.link.latency, world.link.bandwidth / places)
    across, formula = replace(world, ranks=world.nodes, link=link, per_node=1), WORK[name]
    formula = partial(_sparse, slices=places) if formula is _sparse else formula
    work = formula(across, codec_for(codec, 0, width, n), world.kernels[codec.name], width)
    computing = work.computing + _pass_seconds(world, n)
    return replace(work, computing=computing, inside=_copy_seconds(world, n), sharing=places)


def has_two_levels(world: ClusterModel, collective: str) -> bool:
    """Return whether a collective compresses only each node's sum."""
    has_nodes = 1 < world.nodes < world.ranks and world.ranks % world.per_node == 0
    return world.levels == 2 and has_nodes and collective in ("halves", "sharded", "sparse", "linear")


def _copy_seconds(world: ClusterModel, n: int) -> float:
    """Return the seconds in which a rank copies the others' slices to their owners, and the sums back."""
    return 2 * (world.near or world.link).seconds(1, 4 * n * (1 - 1 / world.per_node))
