"""Replacements of torch.cuda.Stream and torch.cuda.Event, on the queues of csrc/streams.h."""

import itertools
import threading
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


def _complete(queue):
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
        _complete(self._queue)
        return True

    def synchronize(self):
        report("sync", "stream", self.device_index, blocking=True)
        _complete(self._queue)

    def wait_stream(self, stream):
        library().order_after(self._queue, stream._queue)

    def wait_event(self, event):
        library().order_after(self._queue, event._queue)

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event


class ExternalStream(Stream):
    def __init__(self, stream_ptr, device=None):
        self.device_index = _device_of_stream[stream_ptr] if stream_ptr else device_index(device)
        self.cuda_stream = stream_ptr


class Event:
    """An event without `elapsed_time`, because a time measured on the stand-in would mean nothing."""

    def __init__(self, enable_timing=False, blocking=False):
        self.device = None
        self._queue = next(_ids)
        weakref.finalize(self, library().discard, self._queue)

    def record(self, stream=None):
        stream = stream or current_stream()
        if self.device not in (None, stream.device):
            raise RuntimeError(f"Event device {self.device} does not match the stream's {stream.device}")
        self.device = stream.device
        library().discard(self._queue)
        library().order_after(self._queue, stream._queue)

    def wait(self, stream=None):
        (stream or current_stream()).wait_event(self)

    def query(self):
        _complete(self._queue)
        return True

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
