"""The memory in which the engine's buckets work, given the buffers that DDP hands over.

The *engine* is :mod:`hpc_fl.optimizers.buckets`, which compresses and reduces float32 buckets of its own. A
bucket is the *twin* of one of DDP's if both have the same parameters in the same order.

==========  ======================================================  ==========================================
the bucket  if                                                      its cost
==========  ======================================================  ==========================================
borrows     DDP's bucket has the same parameters, in float32        none
is staged   they have 16 bits, and the result needs no rollback     two copies; three buckets share the memory
owns        otherwise, as in the first step                         two copies, and 4 bytes for each element
==========  ======================================================  ==========================================
"""

from collections.abc import Iterator, Sequence
from operator import is_
from typing import Final

import torch
from torch import Tensor, nn

from hpc_fl.ddp.hook import DDPBucket
from hpc_fl.optimizers.buckets.bucket import DENSE, NONE, Bucket, views_of
from hpc_fl.optimizers.buckets.bucketing import BucketQueue

IN_FLIGHT: Final = 3
"""The most buckets whose exchanges have begun and not ended, if each pauses twice."""


class BucketMemory:
    """Fills the buckets of ``queue`` from DDP's, and knows where their results belong.

    Attributes:
        staged: DDP's buffer of each staged bucket, which is copied at both ends of that bucket's exchange.
    """

    def __init__(self, queue: BucketQueue) -> None:
        self._queue = queue
        self.reset(may_stage=False)

    def reset(self, *, may_stage: bool) -> None:
        """Forget DDP's buffers, because the queue has a new layout."""
        self._may_stage = may_stage
        self.staged: dict[Bucket, Tensor] = {}
        self._twins: dict[int, Bucket] = {}
        """The buckets that borrow or are staged, by the address of DDP's buffer, which they keep alive."""
        self._slots: dict[tuple[torch.device, int], Tensor] = {}
        self._views: dict[nn.Parameter, Tensor] = {}
        self._borrowing: set[Bucket] = set()

    def fill(self, received: DDPBucket, *, joined: bool) -> list[Bucket]:
        """Take the gradients of one of DDP's buckets, and return the buckets that are now full."""
        parameters, buffer = received
        twin = self._twins.get(buffer.data_ptr())
        if twin is None or not _has_parameters(twin, parameters):
            return list(self._place(received, joined=joined))
        # DDP has written zeros for the parameters without a gradient.
        twin.mark_filled([NONE if joined or param.grad is None else DENSE for param in parameters])
        return [twin]

    def _place(self, received: DDPBucket, *, joined: bool) -> Iterator[Bucket]:
        """Choose the memory for a buffer that is new, or whose parameters are not those of one bucket."""
        parameters, buffer = received
        self._views |= views_of(buffer, parameters)
        for bucket in {self._queue.bucket_of[param] for param in parameters}:
            # Forget the memory that the bucket has used so far.
            self._twins = {address: twin for address, twin in self._twins.items() if twin is not bucket}
            was_shared = bucket in self._borrowing or self.staged.pop(bucket, None) is not None
            self._borrowing.discard(bucket)

            is_twin = _has_parameters(bucket, parameters) and bucket.n > 0
            if is_twin and buffer.dtype == torch.float32:
                self._borrowing.add(bucket)
                bucket.work_in(buffer)
            elif is_twin and self._may_stage and buffer.itemsize == 2:
                self.staged[bucket] = buffer
                bucket.work_in(self._slot(bucket))
            else:
                # The bucket needs memory of its own if it has shared some until now, or has been released.
                # A released bucket lacks its views too, so even one with no elements must be set up again.
                if was_shared or not len(bucket.flat):
                    bucket.work_in(bucket.flat.new_empty(bucket.n))
                continue

            # The buffer now has a twin, so fill() takes its short path.
            self._twins[buffer.data_ptr()] = bucket
            yield from self.fill(received, joined=joined)
            return

        # No bucket matches the buffer, so each gradient is copied.
        for parameter in parameters:
            bucket = self._queue.bucket_of[parameter]
            if bucket.put(parameter, None if joined or parameter.grad is None else self._views[parameter]):
                yield bucket

    def _slot(self, bucket: Bucket) -> Tensor:
        """Return a staged bucket's float32 memory, which it shares with every third bucket."""
        slot_number = bucket.number % IN_FLIGHT
        key = bucket.flat.device, slot_number
        if key not in self._slots:
            largest = max(sharer.n for sharer in self._queue.laid_out[slot_number::IN_FLIGHT])
            self._slots[key] = bucket.flat.new_empty(largest)
        return self._slots[key][: bucket.n]

    def borrows(self, bucket: Bucket) -> bool:
        """Return whether the bucket works in DDP's own buffer."""
        return bucket in self._borrowing

    def target(self, parameter: nn.Parameter) -> Tensor:
        """Return the parameter's place in DDP's buffer."""
        return self._views[parameter]

    def end_step(self, *, is_first: bool) -> None:
        """Let go of what DDP may replace. After the first step, its rebuilt buckets may fit."""
        for bucket in self._queue.laid_out:
            if bucket not in self._borrowing and bucket not in self.staged:
                for parameter in bucket.parameters:
                    self._views.pop(parameter, None)
                if is_first:
                    bucket.release()


def _has_parameters(bucket: Bucket, parameters: Sequence[nn.Parameter]) -> bool:
    return len(parameters) == len(bucket.parameters) and all(map(is_, parameters, bucket.parameters))
