"""The entry points that choose a reduction from its codec, and the dense warm-up wrapper."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from torch import Tensor

from hpc_fl.collectives.collective import Reduced, Reduction, Running
from hpc_fl.collectives.compressed import Compressed
from hpc_fl.collectives.compressed_sum import Linear, Summed
from hpc_fl.collectives.lowrank import LowRankMean
from hpc_fl.collectives.node_sum import NodeSumCompression
from hpc_fl.collectives.nodes import Nodes, find_nodes, require_levels
from hpc_fl.collectives.plan import prefers_two_levels
from hpc_fl.collectives.ranks import Ranks, borrowed_transport, is_communicator, transport_of
from hpc_fl.collectives.sharded import Sharded
from hpc_fl.collectives.sparse.choice import ANY_EXACT, AUTO
from hpc_fl.collectives.sparse.quantised import QuantisedSum
from hpc_fl.collectives.sparse.sparse_sum import SCHEMES, SparseSum
from hpc_fl.collectives.vote import Vote
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, Identity
from hpc_fl.core.state import flatten_state, substate
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import CodecError

REDUCTIONS: Final[dict[str, type[Compressed]]] = {
    "dense": Summed,
    "halves": Summed,
    "sharded": Sharded,
    "sparse": SparseSum,
    "vote": Vote,
    "linear": Linear,
    "lowrank": LowRankMean,
}
"""The reduction classes, by the names used in ``Spec.collectives``."""


def reduction_class(codec: Codec) -> type[Compressed]:
    """Return the class of the codec's preferred collective."""
    preferred = REDUCTIONS[codec.collectives[0]]
    if preferred is SparseSum and QuantisedSum.carries(codec):
        return QuantisedSum
    return preferred


@dataclass(frozen=True)
class Route:
    """The arguments ``levels`` and ``scheme`` of :func:`reduction`, as the training interfaces take them.

    Raises:
        CodecError: If one is invalid.
    """

    levels: int | None = None
    scheme: str = AUTO

    def __post_init__(self) -> None:
        require_levels(self.levels)
        if self.scheme not in SCHEMES:
            raise CodecError(f"scheme: got {self.scheme!r}, expected one of {', '.join(SCHEMES)}")

    def arguments(self, codec: Codec | None) -> dict[str, Any]:
        """Return the keyword arguments of :func:`reduction`, or raise CodecError if they misfit ``codec``."""
        wants_two_levels(_codec_or_identity(codec), self.levels)
        return {"levels": self.levels, **self.scheme_for(codec)}

    def scheme_for(self, codec: Codec | None) -> dict[str, Any]:
        """Return the scheme as keyword arguments, or raise CodecError if it does not apply to ``codec``."""
        # kind is None unless the codec's sum is sparse. A quantised sum is always exact, and takes no scheme.
        kind = reduction_class(codec) if codec and codec.collectives[0] == SparseSum.name else None
        if self.scheme == AUTO or (self.scheme == ANY_EXACT and kind is QuantisedSum):
            return {}
        if kind is not SparseSum:
            raise CodecError(
                f"scheme: got {self.scheme!r}, but only topk and threshold have one. Leave it out."
            )
        return {"scheme": self.scheme}


def reduction(
    comm: Ranks,
    codec: Codec | None = None,
    *,
    feedback: bool | None = None,
    mean: bool = True,
    ledger: Ledger | None = None,
    collective: type[Compressed] | None = None,
    levels: int | None = None,
    **options: Any,
) -> Compressed:
    """Create a reusable, optionally compressed allreduce. Every rank must call this.

    Use one object per buffer, because it holds that buffer's error-feedback residual.

    Args:
        comm: An mpi4py communicator, a torch ProcessGroup or a transport.
        codec: The codec, or None to send uncompressed float32.
        feedback: Whether to add one call's compression error to the next buffer. The default is
            ``codec.needs_feedback``.
        mean: Whether to compute the weighted mean instead of the weighted sum.
        ledger: Counts the bytes sent.
        collective: The reduction class, by default the codec's preferred one.
        levels: With 2, the ranks of a node first sum their buffers exactly, and only the nodes' sums are
            compressed. That is the default for 1-bit, top-k, chunks and nearest rounding, unless
            ``collective`` is given. With 1, each rank compresses its own buffer. A single node always has one
            level, and so have nodes with unequal numbers of ranks.
        **options: Further arguments of that class. All classes accept the residual's ``decay``.

    Returns:
        The reduction. Call its ``close()`` on every rank when you are done.

    Raises:
        CodecError: If the collective does not support the codec, or an option is invalid.

    Example:
        ```python
        averager = reduction(MPI.COMM_WORLD, TopK(ratio=0.01))
        for gradient in gradients:  # flat float32 tensors
            averager.allreduce(gradient)
        averager.close()
        ```
    """
    codec = _codec_or_identity(codec)
    by_default = collective is None and "servers" not in options
    collective = collective or reduction_class(codec)
    if not collective.carries(codec):
        raise CodecError(f"collective {collective.name} cannot carry {codec.name}")

    # A caller who chooses the collective or servers gets one level, unless it asks for two.
    asked_levels = levels if by_default or levels else 1
    two_levels = wants_two_levels(codec, asked_levels, collective)
    if two_levels and options.get("servers"):
        raise CodecError("levels: got 2 with servers, which sum each rank's own message. Pass levels=1.")

    with borrowed_transport(comm) as transport:
        nodes = find_nodes(transport, {"codec": codec}, wanted=two_levels)
        return open_reduction(
            transport, nodes, codec, collective, feedback=feedback, mean=mean, ledger=ledger, **options
        )


def _codec_or_identity(codec: Codec | None) -> Codec:
    if isinstance(codec, str | Mapping | type):
        raise CodecError(f"codec: {codec!r} given; pass a codec object such as TopK(ratio=0.01), or None")
    return codec or Identity()


def wants_two_levels(codec: Codec, levels: int | None, collective: type[Compressed] | None = None) -> bool:
    """Return whether the argument ``levels`` of :func:`reduction` asks for two, or raise CodecError."""
    require_levels(levels)
    collective = collective or reduction_class(codec)
    if levels == 2 and issubclass(collective, Vote | LowRankMean):
        raise CodecError(
            f"levels: got 2 with {codec.name}, which needs each rank's whole buffer. Leave levels out."
        )
    return prefers_two_levels(codec, levels)


def open_reduction(
    transport: Transport,
    nodes: Nodes | None,
    codec: Codec,
    collective: type[Compressed] | None = None,
    *,
    feedback: bool | None = None,
    mean: bool = True,
    ledger: Ledger | None = None,
    shares_nodes: bool = False,
    **options: Any,
) -> Compressed:
    """Create a reduction in two levels over ``nodes``, or in one without them. See :func:`reduction`."""
    make = collective or reduction_class(codec)
    ledger = ledger or Ledger()
    feedback = codec.needs_feedback if feedback is None else feedback
    if nodes is None:
        return make(transport, ledger, codec, feedback=feedback, mean=mean, **options)
    # The allgather inside the node needs the slice's result at once.
    between = make(nodes.across, ledger, codec, feedback=feedback, mean=mean, **options | {"deferred": False})
    return NodeSumCompression(
        transport,
        ledger,
        codec,
        feedback=feedback,
        mean=mean,
        decay=between.decay,
        nodes=nodes,
        between=between,
        shares_nodes=shares_nodes,
    )


def allreduce(
    buffer: Any,
    comm: Ranks,
    codec: Codec | None = None,
    weight: float = 1.0,
    *,
    mean: bool = True,
    ledger: Ledger | None = None,
    levels: int | None = None,
) -> Reduced:
    """Overwrite ``buffer`` with the weighted mean or sum over all ranks. Every rank must call this.

    A single call has no error feedback. Use :func:`reduction` for repeated calls with a lossy codec.

    Args:
        buffer: A contiguous float32 torch tensor, NumPy array or CuPy array of shape (n,).
        comm: An mpi4py communicator, a torch ProcessGroup or a transport.
        codec: The codec, or None to send uncompressed float32.
        weight: This rank's finite, non-negative weight, such as its number of samples.
        mean: Whether to compute the weighted mean instead of the weighted sum.
        ledger: Counts the bytes sent.
        levels: As in :func:`reduction`.

    Returns:
        The total weight, and the ranks that were excluded because their buffers were not finite.

    Raises:
        TransportError: If the ranks pass different sizes, dtypes or codecs, or a rank is lost.
        CodecError: If a weight is invalid or the codec cannot encode the buffer.
        WireError: If a received message is corrupt.

    Example:
        ```python
        update = torch.randn(1_000_000)
        allreduce(update, MPI.COMM_WORLD, OneBit(), weight=128.0)
        ```
    """
    transport = transport_of(comm)
    once = reduction(transport, codec, feedback=False, mean=mean, ledger=ledger, levels=levels)
    reduced = once.allreduce(buffer, weight)
    once.close()  # Skipped after an error: closing is collective, and other ranks may not get here.
    if is_communicator(comm):
        transport.close()
    return reduced


class DenseFirst(Reduction):
    """A warm-up wrapper that uses a dense reduction for the first calls and a compressed one afterwards.

    Updates change fastest early in training, when a low-bit encoding lags most. Tang et al.: 1-bit Adam, ICML
    2021, begin with dense rounds; Lin, Han, Mao, Wang, Dally: Deep Gradient Compression, ICLR 2018, with a
    larger ratio.

    The call's number selects the reduction. Ranks on different sides of the switch would wait for each other
    until a :class:`TransportTimeout`. Unnumbered calls count from 0, also after a restore, so pass ``round_``
    in a resumed run.

    Args:
        dense: The reduction for calls with a number below ``rounds``. It is closed with this object.
        compressed: The reduction for later calls. It is closed with this object.
        rounds: The number of warm-up calls.

    Raises:
        CodecError: If ``rounds`` is negative.
    """

    def __init__(self, dense: Compressed, compressed: Compressed, rounds: int) -> None:
        if rounds < 0:
            raise CodecError(f"warm-up: rounds = {rounds} given; 0 or more expected")
        self._dense = dense
        self._compressed = compressed
        self._rounds = rounds
        self.name = compressed.name

    def at(self, number: int) -> Compressed:
        """Return the reduction that handles call ``number`` (0, 1, ...)."""
        return self._dense if number < self._rounds else self._compressed

    def allreduce(
        self, buffer: Tensor, weight: float = 1.0, round_: int | None = None, note: bytes = b""
    ) -> Reduced:
        number = self._number(round_)
        return self.at(number).allreduce(buffer, weight, number, note)

    def start(self, buffer: Tensor, weight: float = 1.0, round_: int | None = None) -> Running[Reduced]:
        number = self._number(round_)
        return self.at(number).start(buffer, weight, number)

    def scale_residuals(self, factor: float) -> None:
        self._compressed.scale_residuals(factor)

    def state(self) -> dict[str, Tensor]:
        """Return the compressed reduction's state, with the dense one's nested under the name ``dense``."""
        return flatten_state({"dense": self._dense.state()}) | self._compressed.state()

    def restore(self, *states: Mapping[str, Tensor]) -> None:
        """Load the result of :meth:`state`, or the state of the compressed reduction alone."""
        self._dense.restore(*(substate(state, "dense") for state in states))
        self._compressed.restore(*states)

    def close(self) -> None:
        self._dense.close()
        self._compressed.close()


def compressed_part(reduction: Reduction) -> Compressed:
    """Return a built-in reduction itself, or the one that follows its warm-up."""
    compressed = reduction._compressed if isinstance(reduction, DenseFirst) else reduction
    assert isinstance(compressed, Compressed)
    return compressed
