"""The ranks of a job as the cost model sees them: links, kernels, cores; and how long a piece of work takes.

    seconds = messages * latency + bytes / bandwidth + crowding * computing

Hockney, The communication challenge for MPP, 1994 (the first two terms). Ranks of a node share its way to the
other nodes; which part of a rank's bytes takes that way depends on who sends to whom (:data:`ROUTES`).
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from hpc_fl.collectives.messages import Link


@dataclass(frozen=True)
class Kernel:
    """Seconds an element of the buffer: to encode it, error feedback included; to add a decoded payload."""

    encode: float
    decode: float


@dataclass(frozen=True)
class Work:
    """What one rank does in an exchange, once all ranks have agreed on it.

    ``messages``: one after the other; ``nbytes``: sent in them, by a ``route`` of :data:`ROUTES`;
    ``computing``: seconds on cores of its own; ``inside``: seconds of what else is copied inside of a node.
    """

    messages: float
    nbytes: float
    computing: float
    route: str = "all"
    inside: float = 0.0


@dataclass(frozen=True)
class ClusterModel:
    """``ranks`` ranks, ``per_node`` of them on each node, and by codec the ``kernels``' speed.

    ``link``: a node's way to the others. ``near``: between two ranks of a node; None: as between nodes.
    ``crowding``: ranks for each core, where they are more than the cores: computing takes so many times as
    long as the kernels say.
    """

    ranks: int
    link: Link
    kernels: Mapping[str, Kernel]
    per_node: int = 1
    near: Link | None = None
    crowding: float = 1.0

    @property
    def nodes(self) -> int:
        """How many nodes the ranks fill."""
        return -(-self.ranks // self.per_node)

    def network(self, work: Work) -> float:
        """Seconds of the messages of ``work``."""
        return ROUTES[work.route](self).seconds(work.messages, work.nbytes) + work.inside

    def seconds(self, work: Work) -> float:
        """Seconds of ``work``. Nothing overlaps: what takes little of either is a little faster in truth."""
        return self.network(work) + self.crowding * work.computing


def _ring(world: ClusterModel) -> Link:
    """To the next rank: only one rank of a node sends to another node, and all wait for the slowest."""
    near = world.near or world.link
    if world.nodes == 1:
        return near
    return Link(max(near.latency, world.link.latency), min(near.bandwidth, world.link.bandwidth))


def _all(world: ClusterModel) -> Link:
    """To everybody alike."""
    return _mixed(world, (world.ranks - world.per_node) / max(1, world.ranks - 1))


def _pairs(world: ClusterModel) -> Link:
    """To partners at distances 1, 2, 4, ...: the first of them are on the same node."""
    return _mixed(world, math.log2(world.nodes) / math.log2(max(2, world.ranks)))


def _mixed(world: ClusterModel, far: float) -> Link:
    """What a rank has of a link of which all ranks of its node send the share ``far`` to other nodes."""
    near, far = world.near or world.link, min(1.0, max(0.0, far))
    seconds = far * world.per_node / world.link.bandwidth + (1 - far) / near.bandwidth
    latency = far * world.link.latency + (1 - far) * near.latency
    return Link(latency, 1 / seconds if seconds else math.inf)


ROUTES: Final[Mapping[str, Callable[[ClusterModel], Link]]] = {"ring": _ring, "all": _all, "pairs": _pairs}
"""By whom a rank sends to: the link that it has while all ranks do the same."""
