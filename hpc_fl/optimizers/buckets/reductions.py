"""The compressed allreduces of a model's gradient buckets, with their error-feedback residuals."""

from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives.agreement import Agreement, CallSignature, handshake
from hpc_fl.collectives.allgather import allgather_bytes_sent
from hpc_fl.collectives.call import Checks, CollectiveCall, Placement
from hpc_fl.collectives.compressed import Compressed
from hpc_fl.collectives.factory import Route, open_reduction, reduction_class, wants_two_levels
from hpc_fl.collectives.node_link import warn_of_small_saving
from hpc_fl.collectives.node_sum import NodeSumCompression
from hpc_fl.collectives.nodes import Nodes, find_nodes
from hpc_fl.collectives.residual import RESIDUAL
from hpc_fl.collectives.sharded_state import SERVER
from hpc_fl.comm.phases import Phases, complete
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import BF16, Codec
from hpc_fl.core.norms import l2_norm
from hpc_fl.core.state import flatten_state
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import CodecError, NotFiniteError
from hpc_fl.optimizers.buckets.bucket import Bucket
from hpc_fl.optimizers.buckets.guard import BucketGuard
from hpc_fl.optimizers.delay_compensation import residual_damping
from hpc_fl.optimizers.method import Method
from hpc_fl.optimizers.step_guard import sketch_of


class Undelivered(NamedTuple):
    """The results of a bucket's exchange that are needed later, when the result is written to the bucket.

    Attributes:
        local_norm: The norm of this rank's local gradient, if the method damps residuals.
        small_result: The reduced elements of the smallest tensors, which bypass the codec.
        failed: Whether a NaN or an infinity was seen.
    """

    local_norm: Tensor | None
    small_result: Tensor | None
    failed: bool


class BucketReductions:
    """One compressed allreduce for each float32 bucket of a layout. Every rank must make the same calls.

    A step is :meth:`begin`, at which the ranks agree on the call, and then :meth:`reduce` of each bucket.

    Args:
        transport: The ranks.
        codec: Returns the codec for a bucket, given the shapes of its tensors.
        mean: Whether to compute the weighted mean instead of the weighted sum.
        ledger: Counts the bytes sent.
        method: The method that has chosen the codec, if any. Replace the attribute, and the result of
            ``codec``, only just before :meth:`lay_out`.
        route: The levels, and the scheme of a sparse sum.
        guard: Watches the mean gradients while the steps are corrected. The caller settles it.
    """

    overflowed = False
    """Whether a rank's bucket has held a NaN or an infinity since the caller reset this flag."""
    deferred = False
    """Whether the calls are optimistic, and their results may be written later."""

    def __init__(
        self,
        transport: Transport,
        codec: Callable[[Sequence[tuple[int, ...]]], Codec],
        *,
        mean: bool = True,
        ledger: Ledger | None = None,
        method: Method | None = None,
        route: Route = Route(),  # noqa: B008 - it is immutable
        guard: BucketGuard | None = None,
    ) -> None:
        self._transport = transport
        self._codec = codec
        self._mean = mean
        self._ledger = ledger or Ledger()
        self.method = method
        self._route = route
        self.guard = guard or BucketGuard("hpc_fl", "4 bits")
        self._nodes: Nodes | None = None
        self._buckets: Sequence[Bucket] = ()
        self._reductions: dict[int, Compressed] = {}
        self._small: dict[int, Tensor] = {}
        """The positions of the smallest tensors' elements, in each bucket that has some."""
        self._small_reduction: Compressed | None = None
        self._undelivered: dict[int, Undelivered] = {}

    @property
    def disposable(self) -> bool:
        """Whether the residuals have no copy, so that a roll-back zeroes them instead of restoring them."""
        return self.method is not None and not self.method.corrects

    @property
    def has_two_levels(self) -> bool:
        """Whether only the nodes' sums are compressed, so that the ledger counts the bytes between nodes."""
        return any(isinstance(reduction, NodeSumCompression) for reduction in self._reductions.values())

    def lay_out(self, buckets: Sequence[Bucket]) -> None:
        """Free the reductions of the previous layout, and switch to these buckets (collective)."""
        self.close()
        self._buckets = buckets
        settings = {
            "bucket sizes": [bucket.n for bucket in buckets],
            "mean": self._mean,
            "route": self._route,
        }
        self._signature = CallSignature(settings)
        self._nodes = find_nodes(self._transport, settings, wanted=self._route.levels != 1)

        # Find where the smallest tensors lie in each bucket. They are sent as bf16 instead of by the codec.
        parameters = [param for bucket in buckets for param in bucket.parameters]
        smallest = self.method.smallest(parameters) if self.method else set()
        for bucket in buckets:
            ranges = []
            start = 0
            for param, size in zip(bucket.parameters, bucket.sizes, strict=True):
                if size and param in smallest:
                    ranges.append(torch.arange(start, start + size))
                start += size
            if ranges:
                self._small[bucket.number] = torch.cat(ranges).to(bucket.flat.device)

    def reduction_of(self, bucket: Bucket) -> Compressed:
        """Return the bucket's reduction. The first call for a bucket creates it, and is collective."""
        if bucket.number not in self._reductions:
            codec = self._codec(bucket.shapes)
            decay = self.method.decay if self.method else 1.0
            collective = reduction_class(codec)
            if not collective.carries(codec):
                raise CodecError(f"collective {collective.name} cannot carry {codec.name}")

            # Both roundings of a method have one format, and a joined or new rank may have the other.
            sent = self.method.evenly_spaced().codec if self.method and self.disposable else codec
            handshake(self._transport, {"bucket": bucket.number, "codec": sent, "elements": bucket.n})

            nodes = self._nodes if wants_two_levels(codec, self._route.levels, collective) else None
            memory = {"disposable": True} if self.disposable else {"deferred": self.deferred}
            options = self._route.scheme_for(codec) | {"decay": decay} | memory
            self._reductions[bucket.number] = self._open(nodes, codec, **options)

            largest = max((other.n for other in self._buckets), default=0)
            if bucket.n == largest:  # A short bucket says little about the saving.
                warn_of_small_saving(self._reductions[bucket.number], bucket.n, bucket.flat.device)
            if bucket.number in self._small and self._small_reduction is None:
                self._small_reduction = self._open(nodes, BF16(), feedback=False)
        return self._reductions[bucket.number]

    def _open(self, nodes: Nodes | None, codec: Codec, **options: Any) -> Compressed:
        options |= {"mean": self._mean, "ledger": self._ledger, "shares_nodes": True}
        return open_reduction(self._transport, nodes, codec, **options)

    def describe(self) -> str:
        """Return the algorithms of the buckets' last exchanges."""
        return "; ".join(dict.fromkeys(reduction.describe() for reduction in self._reductions.values()))

    def begin(self, weight: float, round_: int, discarded: Collection[int] = ()) -> None:
        """Agree on a step's number and weights, for all its buckets (collective).

        The residuals of a bucket are zeroed on all ranks if any rank lists its number in ``discarded``.
        """
        agreement = self._agree(weight, round_, discarded)
        checks = Checks() if self.deferred else None
        self._call = CollectiveCall.from_handshake(agreement, round_, mean=self._mean, checks=checks)
        # Each rank's note has the numbers of its discarded buckets, and may have a word for the guard.
        words = {word for note in set(agreement.notes) for word in note.split()}
        self._damps = self.method is not None and self.method.corrects
        self.guard.agree(words)
        for number in map(int, filter(bytes.isdigit, words)):
            self._discard(number)

    def _discard(self, number: int) -> None:
        self._reductions[number].clear_residuals()

    def _agree(self, weight: float, round_: int, discarded: Collection[int]) -> Agreement:
        placement = Placement.of_all(Placement.of(bucket.flat) for bucket in self._buckets)
        note = " ".join(map(str, sorted(discarded))).encode()
        return self._handshake(self._signature, weight, note + self.guard.word(), round_, placement)

    def _handshake(
        self, signature: CallSignature, number: float, note: bytes, round_: int, mark: int = 0
    ) -> Agreement:
        gather = self._nodes.allgather if self._nodes else None
        agreement = handshake(self._transport, signature, number, note, round_, mark=mark, gather=gather)
        self._charge_headers(agreement.nbytes)
        return agreement

    def _charge_headers(self, nbytes: int) -> None:
        """Count an allgather of ``nbytes`` from each rank. With two levels, count what leaves the node."""
        peers = self._nodes.across if self._nodes else self._transport
        self._ledger.add("headers", allgather_bytes_sent(nbytes, peers.size))

    def exchange(self, bucket: Bucket) -> Phases[None]:
        """Run a bucket's reduction up to its delivery, and set :attr:`overflowed` if the host sees a NaN."""
        call = self._call
        reduction = self.reduction_of(bucket)
        local_norm = self._begin_damping(bucket)
        # Take the smallest tensors out, so that the codec sees zeros in their place.
        small = None
        if (positions := self._small.get(bucket.number)) is not None:
            small = bucket.flat.index_select(0, positions)
            bucket.flat.index_fill_(0, positions, 0.0)

        failed = yield from _fails(reduction, bucket.flat, call)
        if small is not None:
            assert self._small_reduction is not None
            failed |= yield from _fails(self._small_reduction, small, call)
        self._undelivered[bucket.number] = Undelivered(local_norm, small, failed)
        self.overflowed |= failed

    def _begin_damping(self, bucket: Bucket) -> Tensor | None:
        """Reset the bucket's damping, and return the norm of its local gradient if the method needs that."""
        bucket.damping = 1.0
        return l2_norm(bucket.flat) if self._damps else None

    def reduce(self, bucket: Bucket) -> None:
        """Reduce ``bucket.flat`` in place (collective).

        A bucket that is not finite on some rank is filled with NaN on all, so that every rank's GradScaler
        skips the step.
        """
        complete(self.exchange(bucket))
        if self._undelivered[bucket.number].failed:
            bucket.flat.fill_(torch.nan)
            if self.disposable:
                self.reduction_of(bucket).clear_residuals()
            return

        norms = self._deliver(bucket) or ()
        if (values := self._with_sketch(norms, [bucket])) is None:
            return

        measured = values.cpu()  # the local and the reduced gradient's norms, if any, then the sketch
        if self.guard.is_active:
            # The buckets' sketches are summed. The roll keeps their first elements from sharing one place.
            sketch = measured[len(norms) :]
            earlier = self.guard.sketch
            self.guard.sketch = sketch if earlier is None else earlier.roll(bucket.n) + sketch
        if norms:
            self._compare_norms([bucket], self._gather_norms(float(measured[0])), [float(measured[1])])
        self._damp([bucket])

    def _with_sketch(self, norms: Sequence[Tensor], buckets: Sequence[Bucket]) -> Tensor | None:
        """Return the norms and, if the guard is active, the sketch of the buckets, or None for neither."""
        parts = [torch.stack(list(norms))] if norms else []
        if self.guard.is_active:
            parts += [sketch_of(bucket.flat for bucket in buckets)]
        return torch.cat(parts) if parts else None

    def _deliver(self, bucket: Bucket) -> tuple[Tensor, Tensor] | None:
        """Write a finite bucket's result. For damping, return the local gradient's norm and the result's."""
        local_norm, small, _ = self._undelivered.pop(bucket.number)
        self.reduction_of(bucket).deliver(bucket.flat)
        if small is not None:
            bucket.flat.index_copy_(0, self._small[bucket.number], small)
        return None if local_norm is None else (local_norm, l2_norm(bucket.flat))

    def _gather_norms(self, local_norm: float) -> NDArray[np.float32]:
        """Return each rank's norm as (ranks, 1) (collective)."""
        norms = np.full((self._transport.size, 1), local_norm, np.float32)
        gather = (self._nodes or self._transport).allgather
        gather(norms[0].copy().view(np.uint8), norms.reshape(-1).view(np.uint8))
        self._charge_headers(norms[0].nbytes)
        return norms

    def _compare_norms(
        self, buckets: Sequence[Bucket], local_norms: NDArray[np.float32], results: Sequence[float]
    ) -> None:
        """Set the damping from the norms of the local gradients (ranks, buckets) and of the results."""
        weights = np.array(self._call.weights)
        if not weights[self._transport.rank]:
            return

        counted = weights > 0
        total = 1.0 if self._mean else sum(self._call.weights)
        # A true mean gradient is no longer than the weighted mean of the ranks' norms.
        bounds = (weights[counted] / weights.sum()) @ local_norms[counted]
        for bucket, bound, result in zip(buckets, bounds.tolist(), results, strict=True):
            bucket.damping = residual_damping(bound, result / total)

    def _damp(self, buckets: Sequence[Bucket]) -> None:
        """Shrink the residuals by each bucket's damping or the guard's, if this rank has taken part."""
        if self._call.weights[self._transport.rank]:
            for bucket in buckets:
                bucket.damping = min(bucket.damping, self.guard.damping)
                if bucket.damping < 1:
                    self.reduction_of(bucket).scale_residuals(bucket.damping)

    def close(self) -> None:
        """Free the reductions."""
        while self._reductions:
            self._reductions.popitem()[1].close()
        if self._small_reduction is not None:
            self._small_reduction.close()
        if self._nodes is not None:
            self._nodes.close()
        self._small = {}
        self._small_reduction = None
        self._undelivered = {}
        self._nodes = None


def state_of(bucket: Bucket, reduction: Compressed, *, zeroed: bool = False) -> dict[str, Tensor]:
    """Return a bucket's tensors for a checkpoint. With ``zeroed``, they hold nothing that is left to send."""
    state = reduction.state()
    if zeroed:
        return state | {
            name: torch.zeros(state[name].shape, dtype=torch.float32)
            for name in (RESIDUAL, SERVER)
            if name in state
        }
    return state | flatten_state({"carry": bucket.state()})


def _fails(reduction: Compressed, x: Tensor, call: CollectiveCall) -> Phases[bool]:
    """Reduce ``x``, and return whether the host has seen a buffer or a sum that is not finite."""
    try:
        return bool((yield from reduction.run_phases(x, call)))
    except NotFiniteError:
        return True
