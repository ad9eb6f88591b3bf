"""Replacements of torch.cuda.Stream and torch.cuda.Event, on the queues of csrc/streams.h."""

import itertools
import threading
import time
import weakref

import torch

from standin import trace
from standin.activity import report
from standin.runtime import DEVICE_COUNT, MAX_DEVICES, device_index, library

_POOL = range(MAX_DEVICES, 5 * MAX_DEVICES)
"""The streams on which torch runs the callbacks of futures. csrc/device.cpp hands them out."""
_ids = itertools.count(_POOL.stop)
_device_of_stream = {stream: stream % MAX_DEVICES for stream in _POOL if stream % MAX_DEVICES < DEVICE_COUNT}
_communicators = weakref.WeakKeyDictionary()
_busy_until = {}
"""The host time at which a queue gets past its last `torch.cuda._sleep`. Other work takes no time."""
_CYCLES_PER_SECOND = 1e9


def _reached_at(queue):
    return max(_busy_until.get(queue, 0.0), time.perf_counter())


def _is_idle(queue):
    return _busy_until.get(queue, 0.0) <= time.perf_counter()


def _order_after(queue, earlier):
    library().order_after(queue, earlier)
    if not _is_idle(earlier):
        _busy_until[queue] = max(_reached_at(queue), _reached_at(earlier))


def sleep(cycles):
    queue = current_stream()._queue
    _busy_until[queue] = _reached_at(queue) + cycles / _CYCLES_PER_SECOND


def _complete(queue):
    if not _is_idle(queue):
        time.sleep(max(0.0, _reached_at(queue) - time.perf_counter()))
    if not library().complete(queue):
        raise RuntimeError("pinned memory was overwritten while a non-blocking upload was reading it")


class Stream:
    device_type = 1  # c10's number of CUDA

    def __init__(self, device=None, priority=0):
        self.device_index = device_index(device)
        self.cuda_stream = next(_ids)
        _device_of_stream[self.cuda_stream] = self.device_index

    @property
    def device(self):
        return torch.device("cuda", self.device_index)

    @property
    def stream_id(self):
        return self.cuda_stream

    @property
    def _queue(self):
        return self.cuda_stream or self.device_index

    def __eq__(self, other):
        return isinstance(other, Stream) and self._queue == other._queue

    def __hash__(self):
        return self._queue

    def __cuda_stream__(self):
        return 0, self.cuda_stream

    def query(self):
        """Count as no wait. A run's timers ask at each phase, and would otherwise hide every race."""
        return _is_idle(self._queue)

    def synchronize(self):
        report("sync", "stream", self.device_index, blocking=True)
        _complete(self._queue)

    def wait_stream(self, stream):
        _order_after(self._queue, stream._queue)

    def wait_event(self, event):
        _order_after(self._queue, event._queue)

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event


class ExternalStream(Stream):
    def __init__(self, stream_ptr, device=None):
        self.device_index = _device_of_stream[stream_ptr] if stream_ptr else device_index(device)
        self.cuda_stream = stream_ptr


class Event:
    """An event whose time is that of its recording, unless its stream is still in `torch.cuda._sleep`."""

    def __init__(self, enable_timing=False, blocking=False):
        self.device = None
        self._has_timing = enable_timing
        self._time = None
        self._queue = next(_ids)
        weakref.finalize(self, library().discard, self._queue)
        weakref.finalize(self, _busy_until.pop, self._queue, None)

    def record(self, stream=None):
        stream = stream or current_stream()
        if self.device not in (None, stream.device):
            raise RuntimeError(f"Event device {self.device} does not match the stream's {stream.device}")
        self.device = stream.device
        library().discard(self._queue)
        library().order_after(self._queue, stream._queue)
        self._time = _busy_until[self._queue] = _reached_at(stream._queue)

    def wait(self, stream=None):
        (stream or current_stream()).wait_event(self)

    def query(self):
        if not _is_idle(self._queue):
            return False
        if not self._has_timing:  # See Stream.query.
            _complete(self._queue)
        return True

    def elapsed_time(self, end_event):
        if not (self._has_timing and end_event._has_timing):
            raise ValueError("Both events must be created with argument 'enable_timing=True'.")
        if self.device is None or end_event.device is None:
            raise ValueError("Both events must be recorded before calculating elapsed time.")
        if not (self.query() and end_event.query()):
            raise RuntimeError("Both events must be completed before calculating elapsed time.")
        if self.device != end_event.device:
            raise RuntimeError("CUDA error: invalid resource handle")
        return 1000 * (end_event._time - self._time)

    def synchronize(self):
        if self.device is not None:
            report("sync", "event", self.device.index, blocking=True)
            _complete(self._queue)


def default_stream(device=None):
    return ExternalStream(0, device)


def current_stream(device=None):
    return ExternalStream(library().get_stream(device_index(device)), device)


def set_stream(stream):
    if stream is not None:
        library().set_device(stream.device_index)
        library().set_stream(stream.device_index, stream.cuda_stream)


def record_stream(tensor, stream):
    if not tensor.is_cuda:
        raise NotImplementedError(f"Could not run 'aten::record_stream' on a tensor on {tensor.device}")
    storage = tensor.untyped_storage()
    if storage.resizable():  # torch's allocator ignores memory that came through DLPack.
        library().trace_memory(
            trace.RECORD_STREAM, stream._queue, storage.data_ptr(), storage.data_ptr() + 1, 0
        )


def wait_for_at_synchronize(in_flight):
    """Make this thread's `synchronize` wait for a group's operations. Other threads may be other ranks."""
    _communicators[in_flight] = threading.get_ident()


def synchronize(device=None):
    index = device_index(device)
    report("sync", "device", index, blocking=True)
    for reference in _communicators.keyrefs():
        if (in_flight := reference()) and _communicators[in_flight] == threading.get_ident():
            in_flight.drain()
    _complete(index)
    for stream, owner in _device_of_stream.copy().items():
        if owner == index:
            _complete(stream)
