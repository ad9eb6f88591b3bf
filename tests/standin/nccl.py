"""A strict stand-in for ProcessGroupNCCL, which moves the stand-in GPUs' memory over gloo on loopback.

It assumes the worst that NCCL allows: a GPU runs the operations of all its communicators one at a time, and
an operation ends only when all its ranks run it. The ranks first compare their descriptions of an operation.

As with torch's WorkNCCL, an operation whose peer is gone keeps running until its communicator is aborted. It
then counts as completed, and its `wait` raises nothing.
"""

import ctypes
import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import cache

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import _create_work_from_future

from standin.activity import report

DEADLOCK_SECONDS = 30.0
"""An operation that has waited this long for its peers is reported as a deadlock."""
DTYPES = {
    *(torch.int8, torch.uint8, torch.int32, torch.int64),
    *(torch.float16, torch.bfloat16, torch.float32, torch.float64),
}
OPERATIONS = {getattr(dist.ReduceOp, name): name for name in ("SUM", "PRODUCT", "MIN", "MAX")}
_DESCRIPTION_BYTES = 256
_thread = threading.local()


def _require(condition, message):
    if not condition:
        raise RuntimeError(f"NCCL stand-in: {message}")


def _on_host(tensor):
    """Return a CPU tensor on the same memory. Nothing is copied, so no transfer is recorded."""
    if not (tensor.is_cuda and tensor.numel()):
        return torch.empty(tensor.shape, dtype=tensor.dtype) if tensor.is_cuda else tensor
    memory = (ctypes.c_char * tensor.nbytes).from_address(tensor.data_ptr())
    return torch.frombuffer(memory, dtype=tensor.dtype).as_strided(tensor.shape, tensor.stride())


def _connect(store, rank, size, seconds):
    options = dist.ProcessGroupGloo._Options()
    options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
    options._timeout, options._threads = timedelta(seconds=seconds), 1
    return dist.ProcessGroupGloo(store, rank, size, options)


def physical_gpu(device):
    return str(torch.cuda.get_device_properties(device).uuid)


@cache
def _engine(_gpu):
    return ThreadPoolExecutor(1, "stand-in GPU")


class Work:
    def __init__(self, future):
        self._future = future

    def is_completed(self):
        return self._future.done()

    def wait(self):
        _require(self.is_completed(), "wait() does not block the host; poll is_completed() first")
        self._future.result()
        return True


class StreamWork(Work):
    """Work whose `wait` orders the current stream after it. Kernels run at once here, so it blocks."""

    def wait(self):
        self._future.result()
        return True


class ProcessGroupNCCL:
    """The part of the backend's interface that hpc_fl uses. Its operations are recorded with kind "nccl"."""

    class Options:
        __slots__ = ("_timeout", "global_ranks_in_group", "group_name", "is_high_priority_stream")

    def __init__(self, store, rank, size, options):
        _require(isinstance(options, self.Options), "the options must be ProcessGroupNCCL.Options")
        self._store, self._rank, self._size = store, rank, size
        self._device = self._wire = None
        self._open, self._ended = True, threading.Event()
        self.ends_process_on_error = os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", "3") in ("1", "3")

    def allreduce(self, tensors, opts):
        names = [name for operation, name in OPERATIONS.items() if opts.reduceOp == operation]
        _require(names, "this reduction is not supported")
        options = dist.AllreduceOptions()
        options.reduceOp = opts.reduceOp

        def run(wire, mine, host):
            self._compare_with_all(wire, mine, f"allreduce {names[0]}")
            wire.allreduce([host], options).wait()

        return self._enqueue(f"allreduce {names[0]}", tensors, run)

    def alltoall_base(self, output_tensor, input_tensor, output_split_sizes, input_split_sizes):
        _require(not (output_split_sizes or input_split_sizes), "only equal splits are implemented")
        equal = output_tensor.shape == input_tensor.shape and len(input_tensor) % self._size == 0
        _require(equal, "the splits are not equal")
        return self._into(
            output_tensor, "alltoall", input_tensor, lambda wire, *both: wire.alltoall_base(*both, [], [])
        )

    def _allgather_base(self, output, input):
        _require(output.numel() == self._size * input.numel(), "the output must hold one input of each rank")
        return self._into(output, "allgather", input, lambda wire, *both: wire._allgather_base(*both))

    def _into(self, output, name, tensor, call):
        _require((output.device, output.dtype) == (tensor.device, tensor.dtype), "the output differs in kind")
        _require(output.is_contiguous(), "tensors must be contiguous")

        def run(wire, mine, host):
            self._compare_with_all(wire, mine, name)
            call(wire, _on_host(output), host).wait()

        return self._enqueue(name, [tensor], run, StreamWork)

    def _compare_with_all(self, wire, mine, name):
        everyone = [torch.empty_like(mine) for _ in range(self._size)]
        wire.allgather([everyone], [mine]).wait()
        self._compare(everyone, [name] * self._size)

    def send(self, tensors, dstRank, tag):  # noqa: N803 - torch's name
        return self._point_to_point("send", "recv", tensors, dstRank, tag)

    def recv(self, tensors, srcRank, tag):  # noqa: N803 - torch's name
        return self._point_to_point("recv", "send", tensors, srcRank, tag)

    def shutdown(self):
        self._open, self._wire = False, None
        self._ended.set()

    def _group_start(self):
        _thread.in_group = True

    def _group_end(self):
        _thread.in_group = False

    def abort(self):
        _require(not self.ends_process_on_error, "abort needs TORCH_NCCL_ASYNC_ERROR_HANDLING=0")
        self.aborted_in_group = getattr(_thread, "in_group", False)
        self._ended.set()
        wire, self._open, self._wire = self._wire, False, None
        if wire is not None:
            sever(wire)

    def _point_to_point(self, name, counterpart, tensors, peer, tag):
        _require(tag == 0, f"NCCL ignores tags, got {tag}")
        _require(0 <= peer < self._size and peer != self._rank, f"invalid peer {peer}")

        def run(wire, mine, host):
            theirs = torch.empty_like(mine)
            for work in (wire.recv([theirs], peer, 0), wire.send([mine], peer, 0)):
                work.wait()
            self._compare([mine, theirs], [name, counterpart])
            getattr(wire, name)([host], peer, 0).wait()

        return self._enqueue(name, tensors, run)

    def _enqueue(self, name, tensors, run, work=Work):
        (tensor,) = tensors
        _require(self._open, "the communicator was shut down")
        _require(type(tensor) is torch.Tensor and tensor.is_cuda, "tensors must be on a GPU")
        _require(tensor.is_contiguous(), "tensors must be contiguous")
        _require(tensor.dtype in DTYPES, f"{tensor.dtype} is not supported")
        _require(tensor.device.index == torch.cuda.current_device(), "the tensor's GPU must be current")
        _require(self._device in (None, tensor.device), "a communicator has one GPU per rank")
        gpu = physical_gpu(tensor.device)
        if self._wire is None:  # As in torch, the first call blocks until all ranks have made theirs.
            self._device = tensor.device
            self._wire = _connect(self._store, self._rank, self._size, DEADLOCK_SECONDS)
            sharing = self._store.add(f"users of {gpu}", 1)
            _require(sharing == 1, "two ranks use the same GPU")
        report("nccl", name, tensor.device.index, tensor.nbytes)
        ready = torch.cuda.current_stream(tensor.device).record_event()
        text = json.dumps([name, tensor.numel(), str(tensor.dtype)]).ljust(_DESCRIPTION_BYTES)
        mine, wire = torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8), self._wire

        def execute():
            ready.query()  # Completes the copies that were ordered before the call.
            try:
                run(wire, mine, _on_host(tensor))
            except RuntimeError as error:
                if str(error).startswith("NCCL stand-in"):
                    raise
                patience = 0 if "Timed out" in str(error) else DEADLOCK_SECONDS
                _require(self._ended.wait(patience), f"deadlock in {name}")

        return work(_engine(gpu).submit(execute))

    @staticmethod
    def _compare(descriptions, expected):
        calls = [json.loads(bytes(one.numpy())) for one in descriptions]
        _require([call[0] for call in calls] == expected, f"the order of calls differs: {calls}")
        _require(all(call[1:] == calls[0][1:] for call in calls), f"sizes or dtypes differ: {calls}")


class UserProcessGroup(dist.ProcessGroup):
    """The group of `init_process_group("nccl")`, with the collectives that DDP needs. Its calls block."""

    Options = ProcessGroupNCCL.Options

    def __init__(self, store, rank, size, _options=None):
        super().__init__(rank, size)
        self._store, self._wire = store, _connect(dist.PrefixStore("user", store), rank, size, 120.0)

    def getBackendName(self):  # noqa: N802 - torch's name
        return "nccl"

    def get_group_store(self):
        return self._store

    def _set_sequence_number_for_group(self):
        pass

    def allreduce(self, tensors, opts=None):
        return _finished(self._wire.allreduce(_aliases(tensors), opts or dist.AllreduceOptions()), tensors)

    def broadcast(self, tensors, opts):
        return _finished(self._wire.broadcast(_aliases(tensors), opts), tensors)

    def allgather(self, outputs, inputs, opts=None):
        return _finished(self._wire.allgather(list(map(_aliases, outputs)), _aliases(inputs)), outputs[0])

    def barrier(self, opts=None):
        return _finished(self._wire.barrier(), [])


def _aliases(tensors):
    _require(all(tensor.is_cuda for tensor in tensors), "tensors must be on a GPU")
    return [_on_host(tensor) for tensor in tensors]


def _finished(work, result):
    work.wait()
    future = torch.futures.Future()
    future.set_result(result)
    return _create_work_from_future(future)


def patch_distributed():
    """Make torch.distributed report NCCL as available, and construct the stand-ins."""
    vars(dist).update(ProcessGroupNCCL=ProcessGroupNCCL, is_nccl_available=lambda: True)
    vars(dist.distributed_c10d).update(ProcessGroupNCCL=UserProcessGroup, _NCCL_AVAILABLE=True)
    dist.Logger.set_runtime_stats_and_log = lambda _: None  # DDP's statistics need CUDA's timer.
    dist.distributed_c10d.default_pg_nccl_timeout = timedelta(minutes=10)


def sever(backend):
    """Close a gloo group's sockets, as a receive that times out does. gloo's `abort` does nothing."""
    unused = torch.empty(1, device="cpu")
    for peer in range(backend.size()):
        if peer != backend.rank():
            with suppress(RuntimeError):
                backend.recv([unused], peer, 1).wait(timedelta(milliseconds=1))
