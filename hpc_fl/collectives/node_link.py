"""An estimate of the bytes that a compressed reduction puts on a node's link, from the sizes alone.

A dense ring crosses a link once, however many ranks a node has. In most compressed reductions of one level,
every rank sends over the link, which can cancel the codec's saving.
"""

from dataclasses import dataclass, replace
from typing import Final, Self

import torch

from hpc_fl.collectives.compressed import Compressed
from hpc_fl.collectives.dense.algorithm import dense_bytes
from hpc_fl.collectives.node_sum import NodeSumCompression
from hpc_fl.collectives.nodes import warn_once
from hpc_fl.collectives.rows import FEW_RANKS, bytes_leaving_node
from hpc_fl.collectives.sparse.choice import AUTO, TopKSizes, resolve_scheme
from hpc_fl.comm.group import GroupTransport
from hpc_fl.comm.staging import takes_device_memory
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Chunks, Codec, Identity, OneBit, SignSGD, Threshold, TopK
from hpc_fl.compression.sections import codec_for
from hpc_fl.compression.sparse import Sparse

MOST_SHARE: Final = 0.505
"""A codec should save half of a link's bytes. The margin is for 16-bit floats, which save just that."""


@dataclass(frozen=True)
class NodeLink:
    """The link of a node with ``per_node`` of all ``ranks``.

    Attributes:
        on_gpus: Whether payloads are sent from the GPUs.
        on_group: Whether they are sent on a process group.
        slices: The number of groups of such ranks that share the link in two levels.
    """

    ranks: int
    per_node: int
    on_gpus: bool = False
    on_group: bool = False
    slices: int = 1

    @classmethod
    def of(cls, transport: Transport, device: torch.device) -> Self:
        """Describe this rank's node, for buffers on ``device``. Nothing is sent."""
        on_gpus = device.type == "cuda" and takes_device_memory(transport)
        return cls(transport.size, transport.local_size, on_gpus, isinstance(transport, GroupTransport))

    def in_two_levels(self) -> Self:
        """Return the link as the ranks of one slice use it."""
        return replace(self, ranks=self.ranks // self.per_node, per_node=1, slices=self.per_node)

    def share(
        self,
        codec: Codec,
        n: int,
        collective: str,
        scheme: str = AUTO,
        *,
        feedback: bool = True,
        global_k: bool = False,
    ) -> float:
        """Return the payload bytes of a reduction of n elements, as a share of a dense ring's.

        Top-k is taken to select independently on each rank. Selections that overlap more send less. The last
        three arguments are those of :class:`SparseSum`.
        """
        ranks, width = self.ranks, -(-n // self.slices)
        codec = codec_for(codec, 0, width, n)
        if collective == "sparse":
            assert isinstance(codec, Sparse)
            is_built_in = type(codec) is TopK  # Other sparsifiers have no rows and no bounded sum.
            on_gpus = self.on_gpus and is_built_in
            sizes = TopKSizes(width, codec.most(width), ranks, self.per_node, on_gpus, self.slices, global_k)
            return sizes.share(resolve_scheme(sizes, scheme, feedback=feedback and is_built_in), worst=False)
        shard = codec.nbytes(width) / ranks
        if collective == "allgather":
            nbytes = bytes_leaving_node(ranks, self.per_node, ranks * shard)
        elif self._sends_rows(codec, collective):
            nbytes = bytes_leaving_node(ranks, self.per_node, shard, shard)
        elif collective in ("sharded", "vote"):
            nbytes = bytes_leaving_node(ranks, self.per_node, 2 * shard)
        else:  # The others pass their payloads around a ring.
            nbytes = 2 * (ranks - 1) * shard
        return nbytes / dense_bytes(width, ranks * self.slices)

    def _sends_rows(self, codec: Codec, collective: str) -> bool:
        if collective == "halves":
            return self.on_gpus or self.on_group
        prefers_rows = self.on_gpus or self.ranks > FEW_RANKS or (self.on_group and type(codec) is not Chunks)
        return prefers_rows and (type(codec) in (OneBit, SignSGD, Chunks) or codec.rounds_to_nearest)


def has_known_saving(codec: Codec) -> bool:
    """Return whether a codec compresses, to a size that is known before it sees the data."""
    return not isinstance(getattr(codec, "sparsifier", codec), Identity | Threshold)


def warn_of_small_saving(reduction: Compressed, n: int, device: torch.device) -> None:
    """Warn once on rank 0 if a script's reduction of n elements saves less than half of a link's bytes."""
    codec, link = reduction.codec, NodeLink.of(reduction.transport, device)
    if reduction.transport.rank or link.per_node == link.ranks or not n or not has_known_saving(codec):
        return
    inner, collective = (
        reduction.between if isinstance(reduction, NodeSumCompression) else reduction,
        codec.collectives[0],
    )

    def share_on(link: NodeLink) -> float:
        return link.share(codec, n, collective, getattr(inner, "scheme", AUTO), feedback=reduction.feedback)

    equal_nodes = replace(link, ranks=link.ranks + -link.ranks % link.per_node)
    in_two = equal_nodes.in_two_levels()
    if (share := share_on(link if inner is reduction else in_two)) <= MOST_SHARE:
        return
    if collective not in ("vote", "lowrank") and (better := share_on(in_two)) <= MOST_SHARE:
        remedy = "levels=2"
    else:
        remedy, better = "a stronger codec such as 1-bit in two levels", in_two.share(OneBit(), n, "sharded")
    warn_once(
        f"saving of {codec.name} on {link}",
        f"The codec {codec.name} saves less than half of the bytes on a node's link: it sends up to about "
        f"{share:.0%} of a dense ring's. With {remedy}, and equally many ranks on each node, that is "
        f"{better:.0%}.",
    )
