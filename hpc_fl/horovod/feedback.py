"""Error feedback for gradients that are exchanged before it is known whether a step will use them.

Error feedback assumes that every exchanged gradient is applied. If a script discards one instead, as in a
skipped step, a GAN or sharpness-aware minimisation, the residuals return to their values before that step.
Disposable residuals have no such copy, and are zeroed.

A bucket's carry-over (``bucket.carry``) is added to its parameters' next gradients, which is how residuals
move into a new layout. The guard watches a sketch of each mean gradient, and damps the residuals if corrected
steps diverge. A step is corrected if a hook compensates for the delay that error feedback causes.
"""

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from enum import IntEnum
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from hpc_fl.collectives.factory import Route
from hpc_fl.collectives.residual import RESIDUAL
from hpc_fl.collectives.sharded_state import whole_residual
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec
from hpc_fl.core.state import flatten_state, substate
from hpc_fl.horovod.checkpoint import SavedResiduals
from hpc_fl.horovod.compressors import Compensated, Compressor, Encoding, Shapes
from hpc_fl.optimizers.buckets.bucket import Bucket, views_of
from hpc_fl.optimizers.buckets.guard import BucketGuard
from hpc_fl.optimizers.buckets.reductions import BucketReductions, state_of
from hpc_fl.optimizers.delay_compensation import DelayCompensation
from hpc_fl.optimizers.method import SIGN_LOOKAHEAD, Method
from hpc_fl.optimizers.use_watch import DROPS_EXCHANGE, UseWatch


class LoadedResiduals(NamedTuple):
    """Saved residuals that wait for the next layout, and the parameters that their numbers refer to."""

    saved: SavedResiduals
    parameters: Sequence[nn.Parameter]


def correction_of(
    compression: type[Compressor] | Encoding, saved: SavedResiduals | None
) -> tuple[DelayCompensation | None, BucketGuard]:
    """Return the hook that corrects a compression's steps, if any, and a guard that continues ``saved``."""
    guard = BucketGuard("DistributedOptimizer", "Compression.compensated()")
    if isinstance(compression, Compensated) and compression.method.corrects and compression.compensates:
        hook = DelayCompensation.of(compression.method)
    elif isinstance(compression, Encoding) and compression.corrected:
        hook = DelayCompensation(SIGN_LOOKAHEAD)
    else:
        return None, guard
    saved = saved or SavedResiduals({})
    guard.restore(compression.codec, saved.tensors, has_begun=saved.exchanges > 0)
    guard.is_wanted = compression.guarded
    return hook, guard


def format_of(compression: type[Compressor] | Encoding) -> str:
    """Return a text that all ranks must share. It omits a method's rounding, as a newcomer's may differ."""
    if isinstance(compression, Compensated):
        suffix = "" if compression.compensates else " without delay compensation"
        return f"{compression.using(compression.method.evenly_spaced())}{suffix}"
    if isinstance(compression, Encoding):
        return str(compression)
    return getattr(compression, "__name__", "an instance")


class Outcome(IntEnum):
    """The outcome of the last exchange's gradients. If ranks differ, the largest value counts."""

    APPLIED = 0
    PENDING = 1
    DISCARDED = 2


class RevocableReductions:
    """The compressed allreduces of the buckets, whose residuals survive discarded steps and new layouts.

    :meth:`apply`, :meth:`discard` and :meth:`begin` are local. The residuals follow at the next exchange,
    where the ranks agree on the outcome, because some of a codec's state must be equal on all of them.

    Args:
        transport: The ranks.
        codec: Returns the codec for a bucket, given the shapes of its tensors.
        mean: Whether to compute the weighted mean instead of the weighted sum.
        method: The method that has chosen the codec, if any. Replace the attribute only with ``loaded``.
        route: The levels, and the scheme of a sparse sum.
    """

    def __init__(
        self,
        transport: Transport,
        codec: Callable[[Shapes], Codec],
        *,
        mean: bool,
        method: Method | None,
        route: Route,
    ) -> None:
        self._transport = transport
        self._mean = mean
        self.method = method
        self._reductions = BucketReductions(transport, codec, mean=mean, method=method, route=route)
        self._watch = UseWatch("DistributedOptimizer", DROPS_EXCHANGE)
        self.outcome = Outcome.APPLIED
        self._buckets: Sequence[Bucket] = ()
        self._round = 0
        self._first_round = 0
        self._carries: dict[Bucket, dict[nn.Parameter, Tensor]] = {}
        """The carry-overs before this step."""
        self._roll_backs: dict[Bucket, Callable[[], None]] = {}
        self._before_step: dict[Bucket, dict[str, Tensor]] = {}
        """Copies of the states before a step with several exchanges, since a roll-back undoes only one."""
        self._unsent: dict[nn.Parameter, Tensor] = {}
        """The residuals of parameters that are in no bucket, because they are frozen."""
        self.loaded: LoadedResiduals | None = None
        """A state that the next :meth:`lay_out` restores, and the parameters that its numbers refer to."""

    def apply(self) -> None:
        """Record that a step uses the exchanged gradients. A fused optimiser skips those that overflowed."""
        if self._reductions.overflowed:
            self.discard()
        elif self.outcome is Outcome.PENDING:
            self.outcome = Outcome.APPLIED

    def discard(self) -> None:
        """Record that the exchanged gradients are gone. This has no effect once they have been applied."""
        if self.outcome is Outcome.PENDING:
            self.outcome = Outcome.DISCARDED
            for bucket, carry_over in self._carries.items():
                bucket.carry = {} if self._reductions.disposable else dict(carry_over)

    def begin(self) -> Outcome:
        """Start an exchange, and return the previous one's outcome for :meth:`conclude`."""
        previous = self.outcome
        self.outcome = Outcome.PENDING
        if previous is not Outcome.PENDING:
            self._carries = {bucket: dict(bucket.carry) for bucket in self._buckets}
        return previous

    def conclude(self, previous: Outcome, weight: float, guard: BucketGuard) -> None:
        """Keep or undo the previous exchange, and agree on the weights of the next one (collective)."""
        self._reductions.guard = guard
        # The maximum makes the gradients count as discarded if any rank has discarded them.
        agreed = np.array([previous], np.int64)
        self._transport.allreduce(agreed, "max")

        if agreed[0] == Outcome.DISCARDED:
            self._undo_step()
        # The guard must count only gradients that a step has used.
        if agreed[0] == Outcome.PENDING or self._reductions.overflowed:
            guard.sketch = None
        guard.settle()

        # PENDING means a further exchange in the same step. Any other outcome starts a new step.
        if agreed[0] != Outcome.PENDING:
            self._before_step = {}
            self._first_round = self._round
        else:
            self._copy_state_before_step()

        self._roll_backs = {}
        self._reductions.overflowed = False
        self._reductions.begin(weight, self._round)
        self._round += 1

    def _undo_step(self) -> None:
        """Return the codecs' states and the count of exchanges to their values before this step."""
        for roll_back in self._roll_backs.values():
            roll_back()
        for bucket, state in self._before_step.items():
            self._reductions.reduction_of(bucket).restore(state)
        self._round = self._first_round
        self._reductions.guard.sketch = None

    def _copy_state_before_step(self) -> None:
        """Fill ``_before_step``, once per step, while a roll-back still reaches the start of the step."""
        if not self._before_step and not self._reductions.disposable:
            self._before_step = {bucket: self._state_before_exchange(bucket) for bucket in self._roll_backs}

    def _state_before_exchange(self, bucket: Bucket) -> dict[str, Tensor]:
        """Return a copy of the bucket's state before its last exchange, and keep the state after it."""
        reduction = self._reductions.reduction_of(bucket)
        after = {name: tensor.clone() for name, tensor in reduction.state().items()}
        self._roll_backs[bucket]()
        before = {name: tensor.clone() for name, tensor in reduction.state().items()}
        reduction.restore(after)
        return before

    def reduce(self, bucket: Bucket) -> None:
        """Reduce ``bucket.flat`` in place (collective). It becomes NaN on all ranks if it overflows."""
        self._roll_backs[bucket] = self._reductions.reduction_of(bucket).savepoint()
        self._reductions.reduce(bucket)

    def end(self) -> None:
        """Count an exchange of all buckets, and warn if exchanges keep overflowing."""
        self._watch.count(dropped=self._reductions.overflowed)

    def lay_out(self, buckets: Sequence[Bucket]) -> None:
        """Switch to these buckets, and hand them the residuals of their parameters (collective)."""
        if self.loaded is not None:
            self._restore(*self.loaded, buckets)
            self.loaded = None
            if self._buckets is buckets:  # The saved layout is the new one, so no residual has to move.
                return

        if self.outcome is Outcome.DISCARDED:
            self._undo_step()
        # Collect the old buckets' residuals by parameter. The new buckets take them as their carry-over.
        for bucket in self._buckets:
            self._unsent |= self._residuals(bucket)

        self._reset(buckets)
        for bucket in buckets:
            owed = [parameter for parameter in bucket.parameters if parameter in self._unsent]
            bucket.carry = {parameter: self._unsent.pop(parameter).to(bucket.flat) for parameter in owed}

    def _reset(self, buckets: Sequence[Bucket]) -> None:
        self._reductions.method = self.method
        self._reductions.lay_out(buckets)
        self._buckets = buckets
        self.outcome = Outcome.APPLIED
        self._carries = {}
        self._roll_backs = {}
        self._before_step = {}

    def save(
        self, job: Mapping[str, object], parameters: Sequence[nn.Parameter], *, sees_steps: bool
    ) -> SavedResiduals:
        """Return a copy of this rank's residuals, without those of a discarded or overflowed step.

        With ``sees_steps``, gradients that no step has used yet are excluded too: a resumed run lacks them.
        """
        if self.loaded is not None:
            return self.loaded.saved
        if self._reductions.overflowed:
            self.discard()
        if self.outcome is Outcome.DISCARDED:
            self._undo_step()

        numbers = {parameter: number for number, parameter in enumerate(parameters)}
        unused = sees_steps and self.outcome is Outcome.PENDING
        parts = {str(bucket.number): self._state(bucket, before_step=unused) for bucket in self._buckets}
        parts["unsent"] = {str(numbers[parameter]): owed for parameter, owed in self._unsent.items()}
        tensors = {name: tensor.to("cpu", copy=True) for name, tensor in flatten_state(parts).items()}

        if not unused and not self._reductions.overflowed:
            self._reductions.guard.settle()
        tensors |= self._reductions.guard.state()

        layout = [[numbers[parameter] for parameter in bucket.parameters] for bucket in self._buckets]
        return SavedResiduals(job, self._first_round if unused else self._round, layout, tensors)

    def _state(self, bucket: Bucket, *, before_step: bool) -> dict[str, Tensor]:
        """Return a bucket's state as it is, or as discarding this step's gradients would leave it."""
        if not before_step or self._reductions.disposable:
            return state_of(bucket, self._reductions.reduction_of(bucket), zeroed=before_step)
        self._copy_state_before_step()
        earlier = copy(bucket)
        earlier.carry = self._carries[bucket]
        return self._before_step[bucket] | flatten_state({"carry": earlier.state()})

    def _restore(
        self, saved: SavedResiduals, parameters: Sequence[nn.Parameter], buckets: Sequence[Bucket]
    ) -> None:
        """Load a state into ``buckets`` if they have its layout, and otherwise into buckets of its own."""
        layout = saved.layout(parameters)
        saved_ids = [list(map(id, members)) for members in layout]
        current_ids = [list(map(id, bucket.parameters)) for bucket in buckets]
        if saved_ids != current_ids:
            buckets = [Bucket(number, members, torch.float32, 1.0) for number, members in enumerate(layout)]

        self._reset(buckets)
        self._round = self._first_round = saved.exchanges
        self._unsent = saved.unsent(parameters)
        for bucket in buckets:
            bucket_state = substate(saved.tensors, str(bucket.number))
            self._reductions.reduction_of(bucket).restore(bucket_state)
            bucket.restore(substate(bucket_state, "carry"))

    def _residuals(self, bucket: Bucket) -> dict[nn.Parameter, Tensor]:
        """Return what this rank has yet to send of each parameter, in the units of its gradient."""
        state = self._reductions.reduction_of(bucket).state()
        if RESIDUAL not in state:
            return bucket.carry
        residual = whole_residual(state, mean=self._mean).to(bucket.flat)
        views = views_of(residual, bucket.parameters)
        for parameter, carry_over in bucket.carry.items():
            views[parameter].add_(carry_over)
        return views

    def close(self) -> None:
        """Free the reductions."""
        self._reductions.close()
