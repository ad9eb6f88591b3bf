"""Strict stand-ins for torch's NCCL backend and process group, which move GPU memory over gloo on loopback.

As in torch, a call is queued on the communicator's own stream after the current stream, and returns at once.
An operation ends only when all its ranks run it. The ranks first compare their descriptions of it.
"""

import itertools
import json
import math
import os
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import cache, partial
from uuid import uuid4

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves

from standin import streams, trace
from standin.activity import report
from standin.gloo import patch_gloo
from standin.nccl_work import InFlight, Operation, Work

DEADLOCK_SECONDS = 30.0
"""An operation of a ProcessGroupNCCL that has waited this long for its peers is reported as a deadlock."""
GROUP_TIMEOUT = timedelta(seconds=120)
"""The timeout of a UserProcessGroup that was given none, and of connecting any."""
DTYPES = {
    *(torch.bool, torch.int8, torch.uint8, torch.int32, torch.int64),
    *(torch.float16, torch.bfloat16, torch.float32, torch.float64),
}
REDUCTIONS = ("SUM", "AVG", "PRODUCT", "MIN", "MAX", "PREMUL_SUM")
_DESCRIPTION_BYTES = 1024
_PREFIX = "NCCL stand-in"


def _require(condition, message):
    if not condition:
        raise dist.DistBackendError(f"{_PREFIX}: {message}")


def _connect(store, rank, size, timeout, threads=1):
    options = dist.ProcessGroupGloo._Options()
    options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
    options._timeout = timeout
    options._threads = threads
    return dist.ProcessGroupGloo(store, rank, size, options)


def physical_gpu(device):
    return str(torch.cuda.get_device_properties(device).uuid)


@cache
def _engine(_gpu):
    return ThreadPoolExecutor(1, "stand-in GPU")


def _bytes(count):
    return torch.empty(count, dtype=torch.uint8, device="cpu")


def _as_tensor(data):
    return torch.frombuffer(data, dtype=torch.uint8) if data else _bytes(0)


def _single(tensors):
    (tensor,) = [tensors] if isinstance(tensors, torch.Tensor) else tensors
    return tensor


def _reduction(opts, dtype):
    """Return the name of the reduction in options or a ReduceOp, and the factor of this rank's input."""
    operation = getattr(opts, "reduceOp", dist.ReduceOp.SUM if opts is None else opts)
    names = [name for name in REDUCTIONS if operation == getattr(dist.ReduceOp, name)]
    _require(names, "this reduction is not supported")
    if names[0] != "PREMUL_SUM":
        return names[0], 1
    _require(dtype.is_floating_point, "PREMUL_SUM needs a floating-point dtype")
    return names[0], float(operation.factor)


def _reduce(wire, data, dtype, name, factor):
    if data.numel():
        options = dist.AllreduceOptions()
        values = data.view(dtype)
        options.reduceOp = getattr(dist.ReduceOp, "SUM" if name in ("AVG", "PREMUL_SUM") else name)
        if factor != 1:
            values.mul_(factor)
        wire.allreduce([values], options).wait()
        if name == "AVG":
            values.copy_(values / wire.size())
    return data


def _gather(wire, data):
    gathered = _bytes(wire.size() * len(data))
    if len(data):
        wire._allgather_base(gathered, data).wait()
    return gathered


def _split_bytes(tensor, splits, size):
    """Return the bytes for each rank. As in torch, splits count along the first dimension."""
    if not splits:
        _require(len(tensor) % size == 0, "the tensor's first dimension does not divide equally")
        splits = [len(tensor) // size] * size
    _require(len(splits) == size and min(splits) >= 0, "there must be one split for each rank")
    _require(sum(splits) == len(tensor), "the splits do not add up to the tensor's first dimension")
    return [int(rows) * math.prod(tensor.shape[1:]) * tensor.element_size() for rows in splits]


def _compare(descriptions, expected):
    """Check the ranks' descriptions: [name, dtype, elements, bytes for each rank, bytes from each rank]."""
    calls = [json.loads(bytes(one.numpy())) for one in descriptions]
    _require([call[0] for call in calls] == expected, f"the order of calls differs: {calls}")
    _require(all(call[1:3] == calls[0][1:3] for call in calls), f"sizes or dtypes differ: {calls}")
    if expected[0] == "alltoall":
        arriving = [list(column) for column in zip(*(call[3] for call in calls), strict=True)]
        _require(arriving == [call[4] for call in calls], f"sizes or dtypes differ: {calls}")


class _Communicator:
    """The operations of one rank of a communicator. They are recorded with kind "nccl".

    A subclass provides `_prepare(device)`, which sets `_wire` and returns the executor of the operations, and
    `_failed(name, error)`, which handles a peer that is gone or late.
    """

    class Options:
        __slots__ = (
            "_timeout",
            "global_ranks_in_group",
            "group_desc",
            "group_name",
            "is_high_priority_stream",
            "lazy_init",
        )

    def _set_up(self, store, rank, size):
        self._store = store
        self._rank = rank
        self._size = size
        self._stream = self._wire = self._name = self._owner = None
        self._open = True
        self._in_flight = InFlight()
        self._collectives = itertools.count()
        self._last = torch.cuda.Event()

    def allreduce(self, tensors, opts=None):
        tensor = _single(tensors)
        name, factor = _reduction(opts, tensor.dtype)
        run = partial(_reduce, dtype=tensor.dtype, name=name, factor=factor)
        return self._collective(f"allreduce {name}", [tensor], [tensor], opts, run)

    def broadcast(self, tensors, opts=None):
        tensor = _single(tensors)
        options = dist.BroadcastOptions()
        options.rootRank = root = getattr(opts, "rootRank", opts or 0)
        _require(0 <= root < self._size, f"invalid root {root}")
        nbytes = tensor.nbytes

        def run(wire, data):
            data = data if len(data) else _bytes(nbytes)
            wire.broadcast([data], options).wait()
            return data

        inputs, outputs = ([tensor], []) if root == self._rank else ([], [tensor])
        return self._collective(f"broadcast from {root}", inputs, outputs, opts, run, results=[tensor])

    def allgather(self, output_tensors, input_tensors, opts=None):
        tensor = _single(input_tensors)
        outputs = output_tensors if tensor is input_tensors else _single(output_tensors)
        equal = [output.numel() for output in outputs] == [tensor.numel()] * self._size
        _require(equal, "the output must hold one input of each rank")
        return self._collective("allgather", [tensor], outputs, opts, _gather)

    def _allgather_base(self, output, input, opts=None):
        _require(output.numel() == self._size * input.numel(), "the output must hold one input of each rank")
        offset = input.data_ptr() - output.data_ptr()
        apart = not -input.nbytes < offset < output.nbytes
        _require(apart or offset == self._rank * input.nbytes, "in place, the input must be the rank's part")
        return self._collective("allgather", [input], [output], opts, _gather)

    def gather(self, output_tensors, input_tensors, opts):
        tensor = _single(input_tensors)
        root = opts.rootRank
        outputs = self._one_for_each_rank(output_tensors, tensor, root)
        return self._collective(f"gather to {root}", [tensor], outputs, opts, _gather)

    def scatter(self, output_tensors, input_tensors, opts):
        tensor = _single(output_tensors)
        root = opts.rootRank
        inputs = self._one_for_each_rank(input_tensors, tensor, root)
        nbytes = tensor.nbytes
        sent = [nbytes * bool(inputs)] * self._size
        received = [nbytes * (rank == root) for rank in range(self._size)]

        def run(wire, data):
            wire.alltoall_base(result := _bytes(nbytes), data, received, sent).wait()
            return result

        return self._collective(f"scatter from {root}", inputs, [tensor], opts, run)

    def _one_for_each_rank(self, lists, tensor, root):
        """Return the root's list of a gather or a scatter. The other ranks must have none."""
        _require(0 <= root < self._size, f"invalid root {root}")
        tensors = [one for inner in lists for one in inner]
        expected = [tensor.shape] * self._size * (root == self._rank)
        _require([one.shape for one in tensors] == expected, "only the root has a tensor for each rank")
        return tensors

    def _reduce_scatter_base(self, output, input, opts=None):
        _require(input.numel() == self._size * output.numel(), "the input must hold one output of each rank")
        (name, factor), dtype = _reduction(opts, input.dtype), input.dtype
        part = slice(self._rank * output.nbytes, (self._rank + 1) * output.nbytes)

        def run(wire, data):
            return _reduce(wire, data, dtype, name, factor)[part]

        return self._collective(f"reduce_scatter {name}", [input], [output], opts, run)

    def alltoall_base(self, output, input, output_split_sizes, input_split_sizes, opts=None):
        sent = _split_bytes(input, input_split_sizes, self._size)
        received = _split_bytes(output, output_split_sizes, self._size)
        apart = not -input.nbytes < input.data_ptr() - output.data_ptr() < output.nbytes
        _require(apart or not (input.numel() and output.numel()), "an all-to-all cannot work in place")

        def run(wire, data):
            wire.alltoall_base(result := _bytes(sum(received)), data, received, sent).wait()
            return result

        return self._collective("alltoall", [input], [output], opts, run, sizes=[None, sent, received])

    def barrier(self, opts=None):
        device = self._stream.device if self._stream else torch.device("cuda", torch.cuda.current_device())
        flag = torch.empty(0, device=device)
        return self._collective("barrier", [flag], [], opts, lambda _, data: data)

    def send(self, tensors, dstRank, tag):  # noqa: N803 - torch's name
        return self._point_to_point("send", "recv", _single(tensors), dstRank, tag)

    def recv(self, tensors, srcRank, tag):  # noqa: N803 - torch's name
        return self._point_to_point("recv", "send", _single(tensors), srcRank, tag)

    def _collective(self, name, inputs, outputs, opts, run, **details):
        def exchange(wire, mine, data):
            self._compare_with_all(wire, mine, name)
            return run(wire, data)

        return self._enqueue(name, inputs, outputs, exchange, getattr(opts, "asyncOp", True), **details)

    def _compare_with_all(self, wire, mine, name):
        _compare(_gather(wire, mine).view(self._size, -1), [name] * self._size)

    def _point_to_point(self, name, counterpart, tensor, peer, tag):
        _require(tag == 0, f"NCCL ignores tags, got {tag}")
        _require(0 <= peer < self._size and peer != self._rank, f"invalid peer {peer}")
        nbytes = tensor.nbytes

        def exchange(wire, mine, data):
            theirs = torch.empty_like(mine)
            for work in (wire.recv([theirs], peer, 0), wire.send([mine], peer, 0)):
                work.wait()
            _compare([mine, theirs], [name, counterpart])
            data = data if name == "send" else _bytes(nbytes)
            getattr(wire, name)([data], peer, 0).wait()
            return data

        inputs, outputs = ([tensor], []) if name == "send" else ([], [tensor])
        return self._enqueue(name, inputs, outputs, exchange, asynchronous=True)

    def _enqueue(self, name, inputs, outputs, exchange, asynchronous, sizes=None, results=None):
        first = self._checked([*inputs, *outputs])
        engine = self._prepare(first.device)
        self._stream = self._stream or torch.cuda.Stream(first.device)
        report("nccl", name, first.device.index, first.nbytes)
        text = json.dumps([name, str(first.dtype), *(sizes or [first.numel()])]).ljust(_DESCRIPTION_BYTES)
        wire = self._wire

        def execute(data):
            try:
                return exchange(wire, _as_tensor(bytearray(text.encode())), _as_tensor(data)).numpy()
            except RuntimeError as error:
                if str(error).startswith(_PREFIX):
                    raise
                return self._failed(name, error)

        # A synchronous call runs on the current stream, and returns no work.
        current = torch.cuda.current_stream(first.device)
        stream = self._stream if asynchronous else current
        operation = Operation(inputs, outputs)
        stream.wait_stream(current)
        stream.wait_event(self._last)  # NCCL runs a communicator's calls in order, whatever their streams.
        self._trace(name, operation, stream)
        self._last.record(stream)
        work = Work(self._in_flight, operation, stream, results or outputs, blocks_host=name == "barrier")
        self._in_flight.submit(engine, operation, execute)
        if asynchronous:
            return work
        work.wait()
        return None

    def _trace(self, name, operation, stream):
        number = None if name in ("send", "recv") else next(self._collectives)
        if trace.is_on():
            self._name = self._name or self._store.compare_set("name", "", uuid4().hex)
            reads, writes = (
                [(at, at + n) for at, n in spans] for spans in (operation.inputs, operation.outputs)
            )
            label = trace.kernel(f"NCCL's {name}", stream._queue, reads, writes)
            gpu = physical_gpu(stream.device)
            asynchronous = stream is self._stream
            launch = trace.Launch(self._name, number, self._rank, gpu, self._owner, asynchronous)
            trace.note(trace.COLLECTIVE, stream._queue, trace.number_of(launch), label)

    def _checked(self, tensors):
        """Return the first of a call's tensors, after checking all of them."""
        first = tensors[0]
        _require(self._open, "the communicator was shut down")
        for tensor in tensors:
            plain = type(tensor) in (torch.Tensor, torch.nn.Parameter)
            _require(plain and tensor.is_cuda, "tensors must be on a GPU")
            _require(tensor.is_contiguous(), "tensors must be contiguous")
            _require(tensor.dtype in DTYPES, f"{tensor.dtype} is not supported")
            _require(
                (tensor.device, tensor.dtype) == (first.device, first.dtype), "the output differs in kind"
            )
        _require(
            not self._stream or self._stream.device == first.device, "a communicator has one GPU per rank"
        )
        return first


class ProcessGroupNCCL(_Communicator):
    """The backend, as hpc_fl's own transport constructs it.

    It assumes the worst that NCCL allows: a GPU runs the operations of all these communicators one at a time.
    As with torch's WorkNCCL, an operation whose peer is gone keeps running until its communicator is aborted.
    It then counts as completed, and its `wait` raises nothing.
    """

    def __init__(self, store, rank, size, options, device_id=None):
        _require(isinstance(options, self.Options), "the options must be ProcessGroupNCCL.Options")
        self.bound_device_id = device_id or torch.device("cuda", rank % torch.cuda.device_count())
        self._set_up(store, rank, size)
        self._ended = threading.Event()
        self.ends_process_on_error = os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", "3") in ("1", "3")

    def shutdown(self):
        self._open = False
        self._wire = None
        self._ended.set()

    def abort(self):
        _require(not self.ends_process_on_error, "abort needs TORCH_NCCL_ASYNC_ERROR_HANDLING=0")
        self._ended.set()
        wire = self._wire
        self._open = False
        self._wire = None
        if wire is not None:
            sever(wire)

    def _prepare(self, device):
        _require(device.index == torch.cuda.current_device(), "the tensor's GPU must be current")
        _require(device == self.bound_device_id, f"expected a tensor on {self.bound_device_id}")
        gpu = physical_gpu(device)
        if self._wire is None:  # As in torch, the first call blocks until all ranks have made theirs.
            self._wire = _connect(self._store, self._rank, self._size, timedelta(seconds=DEADLOCK_SECONDS))
            _require(self._store.add(f"users of {gpu}", 1) == 1, "two ranks use the same GPU")
        return _engine(gpu)

    def _failed(self, name, error):
        patience = 0 if "Timed out" in str(error) else DEADLOCK_SECONDS
        _require(self._ended.wait(patience), f"deadlock in {name}")


def _by_device(name):
    """Return the method of a group that hands a collective to the backend for its tensors' device."""

    def collective(group, *arguments, **options):
        if group._gloo and next(one for one in tree_leaves(arguments) if torch.is_tensor(one)).is_cpu:
            return getattr(group._gloo, name)(*arguments, **options)
        return getattr(_Communicator, name)(group, *arguments, **options)

    return collective


class UserProcessGroup(_Communicator, dist.ProcessGroup):
    """The group of `init_process_group("nccl")` and `new_group`. The constructor waits for all ranks.

    Its ranks may share a GPU. If a peer is gone, or later than the timeout, `wait` raises DistBackendError.
    The fourth argument is the timeout, or options that hold it. After `add_gloo`, as with the backend
    "cpu:gloo,cuda:nccl", host tensors go to a real gloo backend, whose order of calls is its own.
    """

    supports_splitting = False  # This makes `new_group` construct a group, without help from other ranks.
    _device_types = (torch.device("cuda"),)
    _group_name = ""
    _gloo = None

    def __init__(self, store, rank, size, options=GROUP_TIMEOUT, device_id=None):
        dist.ProcessGroup.__init__(self, rank, size)
        self.bound_device_id = device_id
        self._set_up(store, rank, size)
        self.options = self.Options()
        self._splits = Counter()
        self._owner = threading.get_ident()
        self._wire = _connect(dist.PrefixStore("user", store), rank, size, GROUP_TIMEOUT)
        self.set_timeout(options if isinstance(options, timedelta) else options._timeout)
        self._engine = ThreadPoolExecutor(1, "stand-in NCCL")
        streams.wait_for_at_synchronize(self._in_flight)

    def add_gloo(self):
        """Give the group a second backend, for the CPU, and return the group. All ranks must call this."""
        self._gloo = _connect(dist.PrefixStore("cpu", self._store), self._rank, self._size, GROUP_TIMEOUT, 2)
        self._device_types = (torch.device("cpu"), *self._device_types)
        self.set_timeout(self.options._timeout)
        return self

    allreduce, broadcast, allgather = map(_by_device, ("allreduce", "broadcast", "allgather"))
    gather, scatter = map(_by_device, ("gather", "scatter"))
    all_gather_single = _allgather_base = _by_device("_allgather_base")
    reduce_scatter_single = _reduce_scatter_base = _by_device("_reduce_scatter_base")
    all_to_all_single = alltoall_base = _by_device("alltoall_base")

    def all_gather_single_coalesced(self, outputs, inputs, opts=None):
        """Gather one tensor, as DTensor's collectives do."""
        return self._allgather_base(_single(outputs), _single(inputs), opts)

    def split_group(
        self, ranks, timeout=None, opts=None, group_name=None, group_desc=None, device_types=None
    ):
        """Return the group of `ranks`, or None if this rank is not among them."""
        ranks = tuple(ranks)
        valid = ranks and len(set(ranks)) == len(ranks) and set(ranks) <= set(range(self._size))
        _require(valid, f"invalid ranks {ranks}")
        if self._rank not in ranks:
            return None
        self._splits[ranks] += 1
        store = dist.PrefixStore(f"split {group_name} {ranks} {self._splits[ranks]}", self._store)
        group = UserProcessGroup(store, ranks.index(self._rank), len(ranks), timeout or self.options._timeout)
        group._owner = self._owner
        return group

    def set_timeout(self, timeout):
        self.options._timeout = timeout
        self._wire.set_timeout(timeout)
        if self._gloo:
            self._gloo.set_timeout(timeout)

    def shutdown(self):
        self._open = False
        self._wire = None
        self._engine.shutdown(wait=False)

    def abort(self):
        if self._wire is not None:
            sever(self._wire)
        self.shutdown()

    def getBackendName(self):  # noqa: N802 - torch's name
        return "nccl2"

    def getGroupName(self):  # noqa: N802 - torch keeps the name in a group's backends, and this one has none
        return self._group_name

    def setGroupName(self, name):  # noqa: N802
        self._group_name = name

    def get_group_store(self):
        return self._store

    def _get_backend(self, device):
        if device.type == "cpu" and self._gloo:
            return self._gloo
        if device.type != "cuda":
            raise RuntimeError(f"No backend type associated with device type {device.type}")
        return self

    def _set_sequence_number_for_group(self):
        pass

    def _prepare(self, _device):
        return self._engine

    def _failed(self, name, error):
        late = f"timed out after {self.options._timeout.total_seconds()} s"
        _require(False, f"{name} {late if 'Timed out' in str(error) else 'failed: a remote process exited'}")


def _marking_buckets(hook):
    """Wrap a DDP hook, so that the sanitizer knows the compute stream and the last bucket."""

    def marking(state, bucket):
        if trace.is_on() and bucket.buffer().is_cuda:
            stream = torch.cuda.current_stream(bucket.buffer().device)._queue
            if bucket.index():
                trace.note(trace.END_OVERLAP, stream)
            if not bucket.is_last():
                trace.note(trace.BEGIN_OVERLAP, stream)
        return hook(state, bucket)

    return marking


def _with_second_backend(create):
    """Wrap torch's function that creates a group, which keeps only the backend that is written in Python."""

    def create_with_gloo(size, rank, ranks, backend, *arguments, **options):
        is_mixed = "gloo" in backend and "nccl" in backend
        group, store = create(size, rank, ranks, backend, *arguments, **options)
        return group.add_gloo() if is_mixed and isinstance(group, UserProcessGroup) else group, store

    return create_with_gloo


def patch_distributed():
    """Make torch.distributed report NCCL as available, and construct the stand-ins."""
    vars(dist).update(
        ProcessGroupNCCL=ProcessGroupNCCL, ProcessGroupNCCL2=ProcessGroupNCCL, is_nccl_available=lambda: True
    )
    c10d = dist.distributed_c10d
    vars(c10d).update(
        ProcessGroupNCCL=UserProcessGroup, ProcessGroupNCCL2=UserProcessGroup, _NCCL_AVAILABLE=True
    )
    c10d._maybe_attach_flight_recorder = lambda *_: None  # It needs a backend that is written in C++.
    c10d._new_process_group_helper = _with_second_backend(c10d._new_process_group_helper)
    torch.cuda.nccl.version = lambda: (2, 29, 0)  # torch's checkpoints log it.
    register = dist._register_comm_hook
    dist._register_comm_hook = lambda reducer, state, hook: register(reducer, state, _marking_buckets(hook))
    dist.Logger.set_runtime_stats_and_log = lambda _: None  # DDP's statistics need CUDA's timer.
    dist.distributed_c10d.default_pg_nccl_timeout = timedelta(minutes=10)
    patch_gloo()


def sever(backend):
    """Close a gloo group's sockets, as a receive that times out does. gloo's `abort` does nothing."""
    unused = torch.empty(1, device="cpu")
    for peer in range(backend.size()):
        if peer != backend.rank():
            with suppress(RuntimeError):
                backend.recv([unused], peer, 1).wait(timedelta(milliseconds=1))
