"""The plan of a compressed reduction: its levels, whether it sends rows or messages, and top-k's scheme.

These choices are made only here, from facts that all ranks share. The reductions follow the plan, and the
warning about a node's link and ``hpc-fl predict`` count its bytes.

- With two *levels*, the ranks of a node sum exactly, and each compresses one slice between the nodes.
- *Rows* are payloads of one size, which a single collective moves. They can stay on the GPU, and need few
  Python calls.
- *Messages* are a payload for each peer, of any size. On a few CPUs, sending then overlaps with encoding.
- The *scheme* says how sparse payloads are summed (:mod:`hpc_fl.collectives.sparse`).
"""

from dataclasses import dataclass, replace
from typing import Final, NamedTuple, Self

import torch

from hpc_fl.collectives.call import Placement
from hpc_fl.collectives.messages import Link
from hpc_fl.collectives.rows import FEW_RANKS
from hpc_fl.collectives.sparse.choice import (
    ANY_EXACT,
    AUTO,
    BOUNDED,
    PADDED_GATHER,
    PADDED_SPLIT,
    TopKSizes,
    resolve_scheme,
)
from hpc_fl.comm.group import GroupTransport
from hpc_fl.comm.staging import takes_device_memory
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import QSGD, Chunks, Codec, OneBit, RotatedOneBit, SignSGD, Threshold, TopK
from hpc_fl.compression.backends.signature import MAX_N
from hpc_fl.compression.sections import codec_for
from hpc_fl.compression.sparse import Sparse

NEED_WHOLE_BUFFERS: Final = ("vote", "lowrank", "allgather")
"""The collectives that cannot start from a node's sum."""
_SCHEMES_IN_ROWS: Final = (BOUNDED, PADDED_GATHER, PADDED_SPLIT)


@dataclass(frozen=True)
class Network:
    """The ``ranks`` of a reduction, of which the fullest node has ``per_node``.

    Attributes:
        on_gpus: Whether payloads are sent from the GPUs.
        on_group: Whether they are sent on a process group.
        slices: The number of groups of such ranks that share a node's link in two levels.
        placement: The memory of the buffers, if payloads pass through the host.
    """

    ranks: int
    per_node: int
    on_gpus: bool = False
    on_group: bool = False
    slices: int = 1
    placement: Placement = Placement.HOST

    @classmethod
    def of(cls, transport: Transport, device: torch.device | Placement) -> Self:
        """Describe a transport with this rank's node, for buffers on ``device``. Nothing is sent."""
        if not isinstance(device, Placement):
            device = Placement.GPU if device.type == "cuda" else Placement.HOST
        on_gpus = device is Placement.GPU and takes_device_memory(transport)
        on_group = isinstance(transport, GroupTransport)
        return cls(transport.size, transport.local_size, on_gpus, on_group, slices=1, placement=device)

    def in_two_levels(self) -> Self:
        """Return the network as the ranks of one slice use it."""
        return replace(self, ranks=self.ranks // self.per_node, per_node=1, slices=self.per_node)


class Plan(NamedTuple):
    """The choices for one reduction.

    Attributes:
        network: The ranks that compress together. In two levels, these are the owners of one slice.
        codec: The codec of the first slice, or of the whole buffer.
        n: The elements that each of those ranks contributes.
        rows: Whether they exchange rows instead of messages.
        scheme: For a sparse sum, a result of :func:`resolve_scheme`.
        sizes: The sizes that have decided that scheme. Quantised values have none, and are always gathered.
    """

    network: Network
    codec: Codec
    n: int
    rows: bool
    scheme: str = ""
    sizes: TopKSizes | None = None


def prefers_two_levels(codec: Codec, levels: int | None) -> bool:
    """Return whether ``levels`` asks for two. None does if the codec's bytes grow with the ranks."""
    return levels == 2 or (levels is None and codec.prefers_two_levels)


def allows_two_levels(ranks: int, per_node: int, collective: str = "") -> bool:
    """Return whether there are several nodes of equally many ranks, and the collective can use their sums."""
    return 1 < per_node < ranks and ranks % per_node == 0 and collective not in NEED_WHOLE_BUFFERS


def plan_reduction(
    codec: Codec,
    n: int,
    network: Network,
    collective: str,
    *,
    levels: int | None = 1,
    scheme: str = AUTO,
    feedback: bool = True,
    global_k: bool = False,
    link: Link = Link(),  # noqa: B008 - it is immutable
) -> Plan:
    """Return the plan for reducing n elements.

    Args:
        codec: The codec.
        n: The elements of a rank's buffer, or of the first slice if ``network`` is already that of a slice.
        network: The ranks.
        collective: A name from ``Spec.collectives``.
        levels: As in :func:`hpc_fl.collectives.reduction`.
        scheme: This and the other arguments are those of :class:`hpc_fl.collectives.SparseSum`.
        feedback: Whether there is error feedback.
        global_k: Whether only the k largest elements of the sum are kept.
        link: The network that the choice among the exact schemes assumes.
    """
    if prefers_two_levels(codec, levels) and allows_two_levels(network.ranks, network.per_node, collective):
        width = -(-n // network.per_node)
        network = network.in_two_levels()
        codec = codec_for(codec, 0, width, n)
        n = width
    if collective != "sparse" or codec.selects_in_chunks:
        return Plan(network, codec, n, _sends_rows(codec, n, network, collective))

    # Only the sparse sum of unquantised values remains, which also needs a scheme.
    assert isinstance(codec, Sparse)
    is_top_k = type(codec) is TopK  # A subclass may encode in another way, so it has no rows.
    on_gpus = network.on_gpus and is_top_k
    sizes = TopKSizes(
        n, codec.most(n), network.ranks, network.per_node, on_gpus, network.slices, global_k, link
    )
    if is_top_k:
        scheme = resolve_scheme(sizes, scheme, feedback=feedback)
    elif (
        type(codec) is Threshold
        and network.on_gpus
        and not global_k
        and scheme in (AUTO, ANY_EXACT, "gather", "split")
    ):
        scheme = PADDED_SPLIT  # Only this scheme agrees on the length of its rows in each call.
    elif scheme == AUTO:
        scheme = ANY_EXACT
    rows = scheme in _SCHEMES_IN_ROWS and not global_k
    return Plan(network, codec, n, rows, scheme, sizes)


def _sends_rows(codec: Codec, n: int, network: Network, collective: str) -> bool:
    """Return whether a reduction other than top-k's or threshold's exchanges rows instead of messages."""
    kind = type(codec)
    if collective == "halves":
        return codec.half_format is not None and (network.on_gpus or network.on_group)
    # Padding adds up to a grain to each shard, and the kernels' int32 indices must still reach the end.
    if collective not in ("sharded", "vote") or not 0 < n <= MAX_N - network.ranks * codec.grain:
        return False
    on_host = network.placement is Placement.HOST and not network.on_gpus
    # A process group has only collectives. The rows of chunks are padded, so on CPUs it queues their
    # messages.
    if on_host and network.ranks <= FEW_RANKS and (kind is Chunks or not network.on_group):
        return False
    # Only these codecs have rows, and only those of 1-bit work for any placement of the buffers.
    needs_one_device = kind is Chunks or (kind is QSGD and codec.rounds_to_nearest)
    is_one_bit = kind in (OneBit, RotatedOneBit, SignSGD)
    return is_one_bit or (needs_one_device and network.placement is not Placement.MIXED)
