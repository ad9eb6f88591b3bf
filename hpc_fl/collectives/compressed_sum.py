"""Reductions that use a dense allreduce, on the buffers themselves or on the payloads of a linear codec."""

from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial

import numpy as np
from torch import Tensor

from hpc_fl.collectives.call import CollectiveCall
from hpc_fl.collectives.collective import Collective, MakeCollective, Reduced
from hpc_fl.collectives.compressed import Compressed
from hpc_fl.collectives.dense.algorithm import Algorithm, DenseAllreduce, floats
from hpc_fl.collectives.dense.auto import AutoDense
from hpc_fl.collectives.dense.halves import DTYPES, Halves
from hpc_fl.collectives.dense.hierarchical import HierarchicalAllreduce
from hpc_fl.collectives.dense.shared_mean import SharedMean
from hpc_fl.collectives.dense.short_mean import SHORT, ShortMean
from hpc_fl.collectives.half_rows import sum_halves
from hpc_fl.collectives.plan import Network, Plan, plan_reduction
from hpc_fl.collectives.residual import Piece
from hpc_fl.collectives.rows import RowLink, not_finite
from hpc_fl.comm.buffers import is_split
from hpc_fl.comm.gate import gate_of
from hpc_fl.comm.group import GroupTransport
from hpc_fl.comm.phases import Phases, complete
from hpc_fl.comm.staging import on_host, uses_nccl
from hpc_fl.compression import Codec
from hpc_fl.compression.arrays import all_finite, as_array, as_tensor
from hpc_fl.errors import NotFiniteError


@dataclass(eq=False)
class Summed(Compressed):
    """A weighted dense allreduce, for the ``identity``, ``fp16`` and ``bf16`` codecs.

    See :class:`Compressed` for the other arguments and for errors.

    Attributes:
        dense: A function of (transport, ledger) that creates the allreduce. The default is
            :class:`AutoDense`, or :class:`Halves` for a 16-bit codec.
    """

    name = "dense"

    _: KW_ONLY
    dense: MakeCollective | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        self._on_group = isinstance(self._transport, GroupTransport)
        half = self.codec.half_format  # It only changes the wire format.
        default: MakeCollective = partial(Halves, kind=half) if half else AutoDense
        self._make = self.dense or (DenseAllreduce if self._on_group else default)
        self._dense: Collective | None = None
        self._short: ShortMean | None = None

        # Another collective may mask the buffers, and a site's gate admits only the declared messages.
        # In both cases, short buffers must not take the faster path of ShortMean.
        plain = type(self) is Summed and self._make is AutoDense and self.dense is None and not self.feedback
        direct = (
            self._transport.size > 1 and gate_of(self._transport) is None and not uses_nccl(self._transport)
        )
        self._may_shorten = plain and direct

    @classmethod
    def carries(cls, codec: Codec) -> bool:
        return super().carries(codec) or (cls is Summed and codec.collectives[0] == "halves")

    def close(self) -> None:
        self._lane.close()
        if self._short is not None:
            self._short.close()
        if isinstance(self._dense, AutoDense):
            self._dense.close()
        super().close()

    def _call(self, buffer: Tensor, weight: float, number: int, note: bytes = b"") -> Reduced:
        """Run one call, through :class:`ShortMean` while the calls repeat the first one on a short buffer."""
        if self._short is not None:
            reduced = self._short.allreduce(buffer, weight, number, note)
            if reduced is not None:
                return reduced
            # Some rank's call was different, so all ranks use the general path from now on.
            self._short.close()
            self._short = None

        reduced = super()._call(buffer, weight, number, note)
        # Only the first call decides, so calls of varying sizes waste one message at most.
        if self._may_shorten and 0 < len(buffer) <= SHORT and not any(reduced.notes):
            signature = self._signature_of(buffer)
            self._short = ShortMean(
                self._transport,
                self.ledger,
                signature,
                len(buffer),
                mean=self.mean,
                add=lambda x, share: complete(self._add_scaled(x, share)),
            )
        self._may_shorten = False
        return reduced

    def _reduce(self, x: Tensor, call: CollectiveCall) -> Phases[tuple[int, ...]]:
        if self.codec.half_format and self.dense is None and self._plan(x, call).rows:
            return (yield from self._reduce_halves_in_rows(x, call))
        rank = self._transport.rank
        shared = self._shared_mean(x)
        if shared is None:
            left_out = self._not_finite(call.weights[rank] == 0 or all_finite(x))
        else:
            left_out = self._reduce_shared(shared, x, call)
            if not left_out:  # x holds the result already.
                return ()
            # The shared sum includes a non-finite buffer. It is repeated below without the excluded ranks.
        yield from self._add_scaled(x, call.shares(left_out)[rank])
        return left_out

    def _plan(self, x: Tensor, call: CollectiveCall) -> Plan:
        return plan_reduction(self.codec, x.numel(), Network.of(self._transport, call.placement), "halves")

    def _reduce_halves_in_rows(self, x: Tensor, call: CollectiveCall) -> Phases[tuple[int, ...]]:
        """Sum ``x`` as 16-bit floats, with an all-to-all and an allgather. Return the excluded ranks."""
        link = RowLink(self._transport, self.ledger, call)
        # An ordinary call excludes non-finite ranks now. An optimistic one only leaves a flag in its checks.
        takes_part = call.weights[self._transport.rank] > 0
        left_out = self._not_finite(not takes_part or all_finite(x)) if call.checks is None else ()
        if takes_part and call.checks is not None:
            call.checks.flags.append(not_finite(x))
        yield from sum_halves(link, x, call.shares(left_out)[link.rank], DTYPES[self.codec.half_format])
        if call.checks is None:
            link.checks.wait()
        return left_out

    def _shared_mean(self, x: Tensor) -> SharedMean | None:
        """Return the fused weighted sum, if the dense allreduce of ``x`` is in shared memory (collective)."""
        dense = self._collective()
        algorithm = dense.algorithm(x.numel()) if isinstance(dense, AutoDense) else dense
        return algorithm.shared_mean(x) if type(algorithm) is HierarchicalAllreduce else None

    def _reduce_shared(self, shared: SharedMean, x: Tensor, call: CollectiveCall) -> tuple[int, ...]:
        """Overwrite ``x`` with the result, or else return the ranks whose buffers are not finite."""
        rank = self._transport.rank
        if call.weights[rank] == 0:  # A NaN would survive the product with a share of 0.
            x.zero_()
        with on_host(x) as host:
            left_out = self._not_finite(shared.add(floats(host), call.shares()[rank]))
            if not left_out:
                shared.write(floats(host))
        return left_out

    def _add_scaled(self, x: Tensor, share: float) -> Phases[None]:
        """Sum ``share`` times ``x`` over the ranks in place. A share of 0 also clears NaNs."""
        dense = self._collective()
        if share > 0 and type(dense) is Halves:
            dense.allreduce_scaled(x, share)
        else:
            yield from self._add(scale_by_share(x, share))

    def _add(self, x: Tensor) -> Phases[None]:
        """Sum ``x`` over the ranks in place. A user's own collective is given host memory."""
        dense = self._collective()
        if self._on_group:  # The caller can do other work while a process group sums.
            request = dense.start(x)
            yield None
            request.wait()
        elif isinstance(dense, AutoDense | DenseAllreduce | Algorithm):
            dense.allreduce(x)
        else:
            with on_host(x) as host:
                dense.allreduce(host)

    def _collective(self) -> Collective:
        if self._dense is None:
            # Construction is collective, so it waits until the handshake has shown that all ranks agree.
            self._dense = self._make(self._transport, self.ledger)
        return self._dense


class Linear(Summed):
    """A dense allreduce of the values of a linear codec (random-k), whose indices are equal on all ranks.

    See :class:`Summed` for the arguments.
    """

    name = "linear"

    def _reduce(self, x: Tensor, call: CollectiveCall) -> Phases[tuple[int, ...]]:
        rank = self._transport.rank
        takes_part = call.weights[rank] > 0
        # All ranks use the random stream of party 0, so that they select the same indices.
        codec = self.codec.at(call.number, 0)
        payload = None
        if takes_part:
            with suppress(NotFiniteError):
                payload = self._encode(codec, x, Piece(0, x.numel()))
        left_out = self._not_finite(payload is not None or not takes_part, commit=takes_part)

        # A rank without a payload still joins the sums, with zeros.
        payload = payload or codec.encode(x.zero_())
        sums = [as_tensor(part).mul_(call.shares(left_out)[rank]) for part in payload.parts]
        for values in sums:
            yield from self._add(values)
        codec.decode(replace(payload, parts=tuple(map(as_array, sums))), x)
        return left_out


def scale_by_share(x: Tensor, share: float) -> Tensor:
    """Multiply ``x`` in place by a rank's share and return it. A share of 0 also clears NaNs."""
    if share == 1:
        return x
    if share > 0 and x.is_cpu and x.numel() <= SHORT and not is_split(x):
        array = x.numpy()
        np.multiply(array, array.dtype.type(share), out=array)  # Bitwise equal to torch, with less overhead.
        return x
    return x.mul_(share) if share > 0 else x.zero_()  # no product: 0 * NaN is NaN
