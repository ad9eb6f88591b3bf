"""The division of parameters into buckets, and the order in which full buckets are sent."""

import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from statistics import median
from traceback import walk_stack
from typing import Final, Protocol, TypeAlias
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction
from torch.utils.hooks import RemovableHandle

from hpc_fl.comm.measurement_cache import max_over_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.optimizers.buckets.bucket import Bucket

BUCKET_BYTES: Final = 8 << 20
"""The default bucket size: large enough for full bandwidth, small enough to leave little after backward."""
BucketWait: TypeAlias = Callable[[], Iterable[str]]
"""Waits for a bucket in flight to hold its result, and returns the :attr:`Bucket.kinds` of all ranks."""
_SIZES: Final = (8 << 20, 32 << 20, 128 << 20, 2 << 20)
_STEPS: Final = 10
"""The steps that :class:`BucketSizeTuner` runs with each size. The first of them also builds the buckets."""


class BucketQueue:
    """Sends each bucket when it is full.

    All ranks send buckets in the order of their numbers, so a full bucket waits for the earlier ones.

    Args:
        send: Starts the reduction of a bucket and returns a function that waits for it.
    """

    def __init__(self, send: Callable[[Bucket], BucketWait]) -> None:
        self._send = send
        self.lay_out(())

    def lay_out(self, buckets: Sequence[Bucket]) -> None:
        """Replace the bucket layout. Call this between steps, with the same layout on all ranks."""
        self.laid_out = buckets
        self.bucket_of = {parameter: bucket for bucket in buckets for parameter in bucket.parameters}
        self._full: set[int] = set()
        self._in_flight: list[BucketWait] = []

    def mark_full(self, bucket: Bucket) -> None:
        """Send a full bucket and the full ones that follow it, unless an earlier bucket is still missing."""
        self._full.add(bucket.number)
        # The number of buckets in flight is also the number of the next one to send.
        while len(self._in_flight) in self._full:
            self._send_next()

    def _send_next(self) -> None:
        self._in_flight.append(self._send(self.laid_out[len(self._in_flight)]))

    def arrivals(self) -> Iterator[tuple[Bucket, Iterable[str]]]:
        """Fill and send the remaining buckets. Yield each reduced bucket with all ranks' kinds, in order."""
        while len(self._in_flight) < len(self.laid_out):
            self.laid_out[len(self._in_flight)].fill()
            self._send_next()

        waits = self._in_flight
        self._in_flight = []
        for bucket, wait in zip(self.laid_out, waits, strict=True):
            yield bucket, wait()

    def forget(self) -> None:
        """Reset for a new step, after waiting for any buckets that a failed backward pass has sent."""
        waits = self._in_flight
        self._in_flight = []
        for wait in waits:
            wait()
        for bucket in self.laid_out:
            bucket.begin()
        self._full.clear()


class Reducer(Protocol):
    """The owner of :class:`Buckets`, which reduces them over the ranks."""

    def send(self, bucket: Bucket) -> BucketWait:
        """Start the reduction of a bucket, and return a function that waits for it."""

    def may_overlap(self) -> bool:
        """Return whether buckets may be sent during the last backward pass of a step."""

    def follow(self) -> None:
        """Add the parameters that have been unfrozen. This runs at the first gradient of each pass."""

    def exchange(self) -> None:
        """Call :meth:`Buckets.exchange`. This runs at the end of that last pass if it may overlap."""

    def discard(self) -> None:
        """Call :meth:`Buckets.forget`, because the reduced gradients have been cleared."""


class Buckets(BucketQueue):
    """Autograd hooks that fill the buckets of a :class:`BucketQueue`.

    Args:
        reducer: Sends the buckets.
        passes: The number of backward passes that are accumulated per step.

    Attributes:
        watched: The optimiser's parameters, including frozen ones.
        parameters: The watched parameters whose gradients are reduced. The reducer sets them.
    """

    exchanged = False
    """Whether the gradients have been reduced over all ranks and not yet used in a step."""
    added = False
    """Whether local gradients have been accumulated on top of gradients that were already reduced."""

    def __init__(self, reducer: Reducer, passes: int) -> None:
        super().__init__(reducer.send)
        self._reducer = reducer
        self.passes = passes
        self.watched: Sequence[nn.Parameter] = ()
        self.parameters: Sequence[nn.Parameter] = ()
        self._order: dict[nn.Parameter, None] = {}  # An ordered set: the parameters as their gradients came.
        self._passed = 0  # The backward passes of this step that have finished.
        self._task: int | None = None  # The first backward pass of a process has the id 0.
        self._seen_this_pass: set[nn.Parameter] = set()
        self._repeated: set[nn.Parameter] = set()
        self._versions: dict[nn.Parameter, tuple[int, int]] = {}
        """The identity and version of each gradient after the last exchange or backward pass."""
        self._hooks: dict[nn.Parameter, RemovableHandle] = {}

    def watch(self, parameters: Sequence[nn.Parameter]) -> None:
        """Hook these parameters, and unhook them from any other optimiser, which would reduce them again.

        Frozen parameters are hooked too, because they may be unfrozen just before a backward pass.
        """
        self.watched = parameters
        for parameter in parameters:
            if parameter in self._hooks or not parameter.is_floating_point() or parameter.is_inference():
                continue
            if (other := _WATCHERS.get(id(parameter))) is not None:
                other._hooks.pop(parameter).remove()
            _WATCHERS[id(parameter)] = self

            trainable = parameter.requires_grad
            hooked = parameter.requires_grad_()  # torch refuses to hook a frozen tensor
            self._hooks[parameter] = hooked.register_post_accumulate_grad_hook(self._on_gradient)  # type: ignore[no-untyped-call]
            parameter.requires_grad_(trainable)

    @property
    def arrived(self) -> list[int]:
        """The indices of the parameters that received a gradient in this step, in order of arrival."""
        places = {parameter: number for number, parameter in enumerate(self.parameters)}
        return [places[parameter] for parameter in self._order if parameter in places]

    @property
    def edited(self) -> bool:
        """Whether version counters show an edit to a gradient since the last exchange or overlapped pass."""
        return (self.exchanged or self._passed > 0) and self._versions != self._current_versions()

    def _current_versions(self) -> dict[nn.Parameter, tuple[int, int]]:
        return {
            param: (id(param.grad), param.grad._version)
            for param in self.parameters
            if param.grad is not None
        }

    def _on_gradient(self, parameter: nn.Parameter) -> None:
        """Handle a newly accumulated gradient. This is the post-accumulate-grad hook."""
        # This is the first gradient after an exchange. Either it adds to the reduced gradients, or the
        # script has cleared those and a new step begins.
        if self.exchanged and self._were_kept(parameter):
            self.reopen()
        elif self.exchanged:
            self._reducer.discard()

        # The parameter moves to the end of the order of arrival.
        self._order.pop(parameter, None)
        self._order[parameter] = None

        may_overlap = self._reducer.may_overlap()
        # Each backward pass has its own task id, so a new id marks the first gradient of a pass.
        task = torch._C._current_graph_task_id()
        if task != self._task:
            self._task = task
            self._reducer.follow()
            if may_overlap:
                torch.autograd.Variable._execution_engine.queue_callback(self._on_backward_end)
        if not may_overlap:
            return

        if parameter in self._seen_this_pass:
            self._repeated.add(parameter)
        self._seen_this_pass.add(parameter)
        bucket = self.bucket_of.get(parameter)
        # With gradient accumulation, only the step's last pass sends.
        if bucket is not None and self._passed + 1 >= self.passes:
            self._send_early(parameter, bucket)

    def _were_kept(self, first: nn.Parameter) -> bool:
        """Return whether the reduced gradients were still there when ``first`` got a pass's first gradient.

        ``Module.zero_grad`` clears them without the optimiser's knowledge, possibly in place.
        """
        other_grads = [param.grad for param in self._versions if param is not first]
        if any(map(is_nonzero, other_grads)):
            return True

        # The others are zero, or there are none. They were kept only if none is None, and if ``first`` still
        # has the same tensor, which nothing but this accumulation has changed.
        if first not in self._versions or first.grad is None or any(grad is None for grad in other_grads):
            return False
        identity, version = self._versions[first]
        # The accumulation itself has advanced the version by one.
        return id(first.grad) == identity and first.grad._version == version + 1

    def _send_early(self, parameter: nn.Parameter, bucket: Bucket) -> None:
        """Copy a gradient into its bucket and send the buckets that are ready.

        A parameter that has received several gradients in one pass is skipped: each use in a reentrant
        activation checkpoint adds to its gradient, and the last use cannot be recognised.
        """
        if parameter not in self._repeated:
            if bucket.take(parameter):
                self.mark_full(bucket)
        elif bucket.has(parameter):
            raise AssertionError(
                f"a parameter of shape {tuple(parameter.shape)} got gradients more than once in a backward "
                "pass, by reentrant checkpoints, and only once in the first: give checkpoint "
                "use_reentrant=False, or DistributedOptimizer overlap=False (HPC_FL_OVERLAP=0 for scripts "
                "that stay as they are)"
            )

    def _on_backward_end(self) -> None:
        """Count a finished backward pass, unless it is the nested pass of a reentrant checkpoint."""
        self._task = None
        # Walking the stack is skipped if every parameter has its gradient, as the pass is then complete.
        if self._seen_this_pass and (
            len(self._seen_this_pass) == len(self.parameters) or not in_nested_backward()
        ):
            self._seen_this_pass.clear()
            self._passed += 1
            if self._passed >= self.passes:
                self._reducer.exchange()
            else:
                self._versions = self._current_versions()

    def exchange(self) -> None:
        """Send the remaining buckets, wait for all of them, and set each ``grad`` to the reduced gradient."""
        for bucket, kinds_by_rank in self.arrivals():
            bucket.give(kinds_by_rank)

    def settle(self) -> None:
        """Record that the current gradients have been reduced over all ranks."""
        self.forget()
        self.exchanged = True
        self._versions = self._current_versions()

    def reopen(self) -> None:
        """Record that local gradients were added to the reduced ones, so that another exchange is due."""
        self.forget()
        self.added = True
        self._passed = self.passes - 1  # The running pass counts as the step's last.

    def forget(self) -> None:
        super().forget()
        self.exchanged = self.added = False
        self._passed = 0
        self._order.clear()
        self._seen_this_pass.clear()


_WATCHERS: Final[WeakValueDictionary[int, Buckets]] = WeakValueDictionary()
"""The buckets that have hooked each parameter, by the parameter's id."""


class BucketSizeTuner:
    """Autotunes the bucket size by timing a few steps with each candidate.

    Large buckets reach full bandwidth, and small ones are sent earlier.

    Attributes:
        size: The size under trial, or the fastest size once all have been tried.
    """

    def __init__(self) -> None:
        self.size = _SIZES[0]
        self._tried: dict[int, float] = {}
        self._ends: list[float] = []

    def stepped(self) -> bool:
        """Record the end of a step, and return whether :meth:`go_on` is due, equally on all ranks."""
        if len(self._tried) == len(_SIZES):
            return False
        self._ends.append(time.perf_counter())
        return len(self._ends) == _STEPS

    def go_on(self, transport: Transport) -> None:
        """Score the current size by the slowest rank and select the next. Every rank must call this."""
        seconds = float(median(np.diff(self._ends[1:]))) if self._ends else 0.0
        self._tried[self.size] = max_over_ranks(transport, seconds)
        self._ends = []
        untried = [size for size in _SIZES if size not in self._tried]
        self.size = untried[0] if untried else min(self._tried, key=self._tried.__getitem__)


def is_nonzero(gradient: Tensor | None) -> bool:
    """Return whether there is a gradient, and any of its elements is not zero."""
    if gradient is None:
        return False
    return bool((gradient.coalesce().values() if gradient.is_sparse else gradient).any())


def in_nested_backward() -> bool:
    """Return whether this backward pass is nested in another one, as under a reentrant checkpoint."""
    return any(frame.f_code is BackwardCFunction.apply.__code__ for frame, _ in walk_stack(sys._getframe()))


def grouped(
    parameters: Sequence[nn.Parameter], groups: Sequence[Sequence[nn.Parameter]]
) -> list[list[nn.Parameter]]:
    """Partition ``parameters`` by their group, dtype and device. A parameter in no group stands alone."""
    group_of = {parameter: number for number, group in enumerate(groups) for parameter in group}
    parts: dict[object, list[nn.Parameter]] = {}
    for parameter in parameters:
        kind = group_of.get(parameter, parameter), parameter.dtype, parameter.device
        parts.setdefault(kind, []).append(parameter)
    return list(parts.values())


def agree_on_order(transport: Transport, arrived: Iterable[int], count: int) -> list[int]:
    """Return the indices of ``count`` parameters in the order of their gradients on rank 0 (collective).

    ``arrived`` lists the parameters that received a gradient on this rank. The others follow, the last first.
    """
    # dict.fromkeys keeps the first occurrence of each index.
    order = np.array([*dict.fromkeys([*arrived, *reversed(range(count))])], np.int64)
    transport.broadcast(order)
    return [int(index) for index in order]


def split_by_size(parts: Sequence[Sequence[nn.Parameter]], first: int, most: int) -> list[list[nn.Parameter]]:
    """Join consecutive ``parts`` of one dtype and device until a group has ``most`` bytes.

    The first group ends at ``first`` bytes, so that communication starts early.
    """
    groups: list[list[nn.Parameter]] = []
    size = 0
    kind = None
    for part in parts:
        limit = most if len(groups) > 1 else first
        if (part[0].dtype, part[0].device) != kind or size >= limit:
            groups.append([])
            size = 0
            kind = (part[0].dtype, part[0].device)
        groups[-1] += part
        size += sum(parameter.numel() * parameter.element_size() for parameter in part)
    return groups


def pack_buckets(
    parts: Sequence[Sequence[nn.Parameter]], most: int, dtype: torch.dtype | None, factor: float
) -> list[Bucket]:
    """Pack consecutive ``parts`` of one dtype and device into buckets of about ``most`` bytes.

    The first bucket is smaller. ``dtype`` is that of the buckets, or None for the parameters' own. ``factor``
    is passed to :class:`Bucket`.
    """
    groups = split_by_size(parts, first=most // 8, most=most)
    return [Bucket(number, group, dtype, factor) for number, group in enumerate(groups)]
