"""Register the CUDA operators, and replace the parts of torch.cuda that need a driver."""

import os
from functools import partial
from types import SimpleNamespace
from uuid import NAMESPACE_OID, UUID, uuid5

import torch

from standin import attention, batch_norm, cudnn, streams
from standin.runtime import DEVICE_COUNT, VISIBLE, device_index, library, usage

VIEWS = {
    "as_strided",
    "view",
    "_reshape_alias",
    "unfold",
    "view_as_real",
    "view_as_complex",
    "set_",
    "is_set_to",
}
# These have no CPU kernel of their own, but their generic kernel branches on the device.
DEVICE_DEPENDENT = {"aten::copy_", "aten::convolution", "aten::convolution_backward"}

_python_kernels = torch.library.Library("aten", "IMPL")


def patch_torch():
    _register_operators()
    cudnn.patch_torch()
    torch._C._cuda_getDevice = device_index
    torch._C._cuda_setDevice = _exchange_device
    torch.UntypedStorage.__new__ = _new_storage
    torch.UntypedStorage.resize_ = _resize_storage
    vars(torch.cuda).update(
        _initialized=True,
        _exchange_device=_exchange_device,
        _maybe_exchange_device=partial(_exchange_device),  # Dynamo needs two distinct functions.
        is_available=lambda: True,
        device_count=lambda: DEVICE_COUNT,
        get_device_properties=_properties,
        is_current_stream_capturing=lambda: False,
        Stream=streams.Stream,
        ExternalStream=streams.ExternalStream,
        Event=streams.Event,
        current_stream=streams.current_stream,
        default_stream=streams.default_stream,
        set_stream=streams.set_stream,
        synchronize=streams.synchronize,
        _sleep=streams.sleep,
        # There is no caching allocator, so reserved memory equals allocated memory.
        memory_allocated=lambda device=None: usage(device).allocated,
        memory_reserved=lambda device=None: usage(device).allocated,
        max_memory_allocated=lambda device=None: usage(device).peak,
        max_memory_reserved=lambda device=None: usage(device).peak,
        reset_peak_memory_stats=_reset_peak,
        mem_get_info=_free_and_total,
        empty_cache=lambda: None,
    )
    torch.Tensor.record_stream = streams.record_stream
    torch.cuda.random.device_count = torch.cuda.device_count
    torch.cuda.default_generators = tuple(torch.Generator(f"cuda:{i}") for i in range(DEVICE_COUNT))


def _register_operators():
    registered = torch._C._dispatch_get_registrations_for_dispatch_key
    on_host = set(registered("CPU")) | DEVICE_DEPENDENT
    for operator in on_host | set(registered("CUDA")):
        namespace, name = operator.split("::")
        if namespace == "aten":
            # An operator that has a kernel only for CUDA gets its generic one, if there is any.
            library().register(operator.encode(), operator not in on_host or name.split(".")[0] in VIEWS)
    # Autograd must see the steps of the generic kernel, because only GPUs have its backward operator.
    _python_kernels.impl("_fused_rms_norm", torch.library.fallthrough_kernel, "AutogradCUDA")
    _python_kernels.impl("native_dropout", _dropout, "CUDA")
    _python_kernels.impl("mm.dtype_out", _mm_with_dtype, "CUDA")  # Only GPUs have these two.
    _python_kernels.impl("addmm.dtype_out", _addmm_with_dtype, "CUDA")
    attention.register(_python_kernels)
    for name, kernel in batch_norm.KERNELS.items():
        _python_kernels.impl(name, kernel, "CUDA")
    for key in ("CUDA", "AutogradCUDA"):  # torch's recurrent layers use these cells on CUDA only.
        _python_kernels.impl("_thnn_fused_lstm_cell", _lstm_cell, key)
        _python_kernels.impl("_thnn_fused_gru_cell", _gru_cell, key)


def _dropout(x, p, _train):
    """Draw the mask from the device's generator. The CPU kernel would use the CPU's."""
    mask = torch.empty_like(x).bernoulli_(1 - p)
    return x * mask.div(1 - p), mask.bool()


def _mm_with_dtype(left, right, dtype, *, out):
    return torch.mm(left.to(dtype), right.to(dtype), out=out)


def _addmm_with_dtype(addend, left, right, dtype, **options):
    return torch.addmm(addend.to(dtype), left.to(dtype), right.to(dtype), **options)


def _biased(gates, bias):
    return gates if bias is None else gates + bias


def _lstm_cell(inputs, hidden, cell, input_bias=None, hidden_bias=None):
    gates = _biased(inputs, input_bias) + _biased(hidden, hidden_bias)
    write, forget, candidate, output = gates.chunk(4, 1)
    cell = forget.sigmoid() * cell + write.sigmoid() * candidate.tanh()
    return output.sigmoid() * cell.tanh(), cell, gates


def _gru_cell(inputs, hidden, state, input_bias=None, hidden_bias=None):
    inputs = _biased(inputs, input_bias).chunk(3, 1)
    hidden = _biased(hidden, hidden_bias).chunk(3, 1)
    reset = (inputs[0] + hidden[0]).sigmoid()
    update = (inputs[1] + hidden[1]).sigmoid()
    candidate = (inputs[2] + reset * hidden[2]).tanh()
    return candidate + update * (state - candidate), candidate


def _new_storage(cls, *args, **kwargs):
    """Allocate CUDA storage through a tensor, because a CPU-only build's constructor rejects the device."""
    device = torch.device(kwargs.get("device") or "cpu")
    if device.type != "cuda":
        return torch._C.StorageBase.__new__(cls, *args, **kwargs)
    return torch.empty(args or 0, dtype=torch.uint8, device=device).untyped_storage()


def _resize_storage(storage, nbytes):
    """As on CUDA, move to a new block of the current stream. FSDP2 frees and restores parameters this way."""
    if storage.device.type != "cuda":
        return torch._C.StorageBase.resize_(storage, nbytes)
    if not storage.resizable():
        raise RuntimeError("Trying to resize storage that is not resizable")
    old, new = (torch.empty(n, dtype=torch.uint8, device=storage.device) for n in (0, nbytes))
    old.untyped_storage()._swap_data_ptr_(storage)
    if kept := min(nbytes, old.untyped_storage().nbytes()):
        new[:kept] = old.as_strided([kept], [1])
    storage._swap_data_ptr_(new.untyped_storage())
    return storage


def _exchange_device(index):
    if index < 0:
        return -1
    previous = library().get_device()
    library().set_device(device_index(index))
    return previous


def _uuid(index):
    """Processes share a device only if CUDA_VISIBLE_DEVICES names it."""
    if VISIBLE:
        return uuid5(
            NAMESPACE_OID, f"{os.environ.get('SLURMD_NODENAME', os.uname().nodename)} {VISIBLE[index]}"
        )
    return UUID(int=os.getpid() << 8 | index)


def _properties(device=None):
    return SimpleNamespace(
        name="stand-in",
        major=8,
        minor=0,
        multi_processor_count=1,
        memory_clock_rate=1_000_000,
        memory_bus_width=256,
        is_integrated=0,
        total_memory=usage(device).capacity,
        uuid=_uuid(device_index(device)),
    )


def _reset_peak(device=None):
    usage(device).peak = usage(device).allocated


def _free_and_total(device=None):
    used = usage(device)
    return used.capacity - used.allocated, used.capacity
