"""Sparse allreduce of the elements that each rank selects, by the cheapest of several schemes.

===========  =======================================================  =====================
``gather``   every rank sends to all                                  8k (P-1) bytes a rank
``doubling`` pairs exchange their sums, log2(P) times                 8 (k + 2k + 4k ...), at most 8K log2(P)
``split``    each rank adds up one part and sends the sum to all      (P-1)/P (8k + 8K)
``regions``  as split; of the sum, about the k largest                24k (P-1)/P
===========  =======================================================  =====================

K is the size of the union. The first three are exact and give the same sum, up to the order of adding:
``auto`` takes the one of least cost. Indices are compressed, so fewer bytes are sent than the formulas say.
"""

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives.agreement import handshake
from hpc_fl.collectives.compressed import CollectiveCall, Compressed, sum_overflow_error
from hpc_fl.collectives.messages import Link
from hpc_fl.collectives.residual import Piece
from hpc_fl.collectives.sparse.output import output_for
from hpc_fl.collectives.sparse.scheme import Peers, SparseCall, SparseScheme
from hpc_fl.collectives.sparse.split import REFRESH, Regions, SplitScheme
from hpc_fl.collectives.sparse.vector import SparseVector, growth_exponent
from hpc_fl.collectives.sparse.whole import Gather, SparseDoubling
from hpc_fl.comm.control import allgather_json
from hpc_fl.compression.arrays import HOST, as_array
from hpc_fl.compression.backends import Array
from hpc_fl.compression.codec import Inputs
from hpc_fl.compression.sparse import Sparse, Threshold, TopK, sparse_parts
from hpc_fl.errors import CodecError, NotFiniteError

AUTO: Final = "auto"
EXACT: Final[dict[str, type[SparseScheme]]] = {one.name: one for one in (Gather, SparseDoubling, SplitScheme)}
"""The schemes that compute the exact sum, among which ``auto`` chooses."""
SCHEMES: Final = (AUTO, *EXACT, Regions.name)
_LARGEST: Final = float(np.finfo(np.float32).max)
_NOT_FINITE: Final = -1
_TOO_LARGE: Final = -2
_AGREED: Final = "agreed"


@dataclass(eq=False)
class SparseSum(Compressed):
    """A sparse allreduce of the elements that a top-k or threshold codec selects on each rank.

    With error feedback, elements that ``global_k`` or ``regions`` drop from the sum return to the residuals
    of the ranks that sent them. See :class:`Compressed` for the other arguments and errors.

    Attributes:
        scheme: ``gather``, ``doubling``, ``split``, ``regions``, or ``auto`` for the cheapest of the first
            three.
        global_k: Whether to keep only the k largest elements of the sum, where k is the largest number that
            any rank selected. Ties go to the lower index.
        refresh: The number of calls between updates of the shard bounds and of the ``regions`` threshold.
        link: The network that ``auto`` assumes.

    Raises:
        CodecError: If the codec is not top-k or threshold, or an option is out of range.
        TransportError: On all ranks, if their options differ.
    """

    name = "sparse"
    defers = True

    codec: Sparse
    _: KW_ONLY
    scheme: str = AUTO
    global_k: bool = False
    refresh: int = REFRESH
    link: Link = field(default_factory=Link)

    def __post_init__(self) -> None:
        if not isinstance(self.codec, Sparse):
            raise CodecError(f"sparse: codec {self.codec!r} given; topk or threshold expected")
        if self.scheme not in SCHEMES:
            raise CodecError(f"sparse: scheme {self.scheme!r} given; one of {', '.join(SCHEMES)} expected")
        if self.refresh < 1:
            raise CodecError(f"sparse: refresh = {self.refresh} given; 1 or more expected")
        super().__post_init__()
        options = ("scheme", "global_k", "refresh", "link")
        handshake(self._transport, {option: getattr(self, option) for option in options})
        self._growth = 1.0
        self._peers = Peers(self._transport, self.ledger)
        split = {one.name: partial(one, refresh=self.refresh) for one in (SplitScheme, Regions)}
        makers: dict[str, Callable[[Peers], SparseScheme]] = {**EXACT, **split}
        names = list(EXACT) if self.scheme == AUTO else [self.scheme]
        self._schemes = {name: makers[name](self._peers) for name in names}

    def _reduce(self, x: Tensor, call: CollectiveCall) -> tuple[int, ...]:
        rank, output = self._transport.rank, output_for(x)
        selected, code = self._selected(x, call)
        counts = self._peers.allgather(code)[:, 0].tolist()
        if _TOO_LARGE in counts:
            raise sum_overflow_error()
        left_out = tuple(one for one, count in enumerate(counts) if count == _NOT_FINITE)
        sizes = tuple(max(0, count) for count in counts)
        load = SparseCall(x.numel(), sizes, call.number, self._growth, max(sizes) if self.global_k else None)
        if any(load.counts):
            scaled = selected.scaled(call.shares(left_out)[rank])
            union = self.choose(load).reduce(
                scaled, load, lambda *part: self._write(partial(output.put, *part))
            )
            self._write(output.flush)
            if union is not None:
                self._growth = growth_exponent(union, load.most, load.ranks)
        else:
            self._write(x.zero_)
        if (residual := self._residual) is not None and call.weights[rank] > 0 and rank not in left_out:
            residual.commit()
            if self.global_k or Regions.name in self._schemes:
                self._write(lambda: output.return_dropped(selected, residual.both()[0], self.decay))
        return left_out

    def _selected(self, x: Tensor, call: CollectiveCall) -> tuple[SparseVector, int]:
        """Select on the devices of ``x``. Return the selection on the host, and its size or an error code."""
        weight = call.weights[self._transport.rank]
        none = SparseVector.none(x.numel(), HOST)
        if weight == 0:
            return none, 0
        codec = self.codec.at(call.number, self._transport.rank)
        try:
            mine = SparseVector(x.numel(), *self._select(codec, x))
        except NotFiniteError:
            return none, _NOT_FINITE
        # The shares of a mean are 1 at most.
        if not call.mean and mine.peak() * weight > _LARGEST:
            return none, _TOO_LARGE
        return mine, len(mine)

    def _select(self, codec: Sparse, x: Tensor) -> tuple[Array, Array]:
        """Return the selected indices and values. On the host, a built-in codec skips coding the indices."""
        array, whole = as_array(x), Piece(0, x.numel())
        if type(codec) not in (TopK, Threshold) or not isinstance(array, np.ndarray):
            return sparse_parts(self._encode(codec, x), HOST)
        if self._residual is None:
            return codec.select(Inputs(array))[:2]
        e, kept, c = self._residual.on_host(whole)
        hints = {name: tensor.numpy() for name, tensor in (kept or {}).items()}
        indices, values, others = codec.select(Inputs(array, e, c, hints))
        self._residual.keep(codec, whole, others)
        return indices, values

    def choose(self, load: SparseCall) -> SparseScheme:
        """Return the cheapest scheme for ``load``. Every rank makes the same choice."""
        return min(self._schemes.values(), key=lambda scheme: scheme.seconds(load, self.link))

    def state(self) -> dict[str, Tensor]:
        """Return ``residual`` and ``agreed``, with which a resumed run makes the same choices.

        ``agreed`` holds the union's growth exponent, the sum's threshold and the shard bounds.
        """
        return super().state() | {_AGREED: torch.tensor(self._agreed(), dtype=torch.float64)}

    def restore(self, *states: Mapping[str, Tensor]) -> None:
        """Load one or several ranks' :meth:`state`. Another job size resets bounds and threshold."""
        super().restore(*states)
        self._set_agreed(states[0][_AGREED].tolist() if len(states) == 1 and _AGREED in states[0] else [1.0])

    def agree_on_state(self) -> None:
        """Reset the choices unless all ranks have restored the same ones, as their schemes must match."""
        if any(theirs != self._agreed() for theirs in allgather_json(self._transport, self._agreed())):
            self._set_agreed([1.0])

    def savepoint(self) -> Callable[[], None]:
        roll_back_residual, agreed = super().savepoint(), self._agreed()

        def roll_back() -> None:
            roll_back_residual()
            self._set_agreed(agreed)

        return roll_back

    def _agreed(self) -> list[float]:
        split = [one for one in self._schemes.values() if isinstance(one, SplitScheme)]
        return [self._growth, *(number for one in split for number in one.agreed())]

    def _set_agreed(self, agreed: list[float]) -> None:
        self._growth = agreed[0]
        for one in self._schemes.values():
            if isinstance(one, SplitScheme):
                one.restore(agreed[1:])
