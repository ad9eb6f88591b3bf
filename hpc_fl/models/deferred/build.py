"""Call a model factory while recording its operations, with a fallback to host memory."""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from hpc_fl.core.slots import named_tensors, named_weights
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.errors import HpcFlError, ModelError
from hpc_fl.models.compiled import disable_compilation
from hpc_fl.models.deferred.attached import moves_itself, with_attached
from hpc_fl.models.deferred.dispatch import MIN_ELEMENTS, Cache, dispatch, is_dense
from hpc_fl.models.deferred.graph import Geometry, HostData, steps_for
from hpc_fl.models.deferred.operators import Operator, tensors_in
from hpc_fl.models.deferred.placing import owner_of, place_tensor
from hpc_fl.models.deferred.storage import DeferredStorage, value_of
from hpc_fl.models.deferred.tensor import DATA, DeferredTensor, assign_data, materialize
from hpc_fl.models.hub_kernels import disable_hub_kernels

_SYNCHRONOUS_LOADING: Final = "HF_DEACTIVATE_ASYNC_LOAD"
_RAW_ACCESS: Final = (Tensor.data_ptr, Tensor.untyped_storage, Tensor.storage, Tensor.apply_)


def build_deferred(
    factory: Callable[[], nn.Module], device: torch.device, dtype: torch.dtype | None = None
) -> tuple[nn.Module, str | None]:
    """Build a module whose parameters and large buffers hold no data, with about two layers in memory.

    The weights and the state of the random generators are bitwise those of ``factory().to(device)``. If the
    factory raises while it is recorded, the generators are reset and the factory is called again without
    recording. An exception from that second call propagates.

    Args:
        factory: A function that returns the module.
        device: The device that parameters report and compute on, and that small buffers are moved to.
        dtype: The dtype for floating-point parameters and buffers, or None to keep their dtypes.

    Returns:
        The module, and the reason why its weights are in host memory (None if they are not). In both cases
        every initialised dense parameter and large buffer is a :class:`DeferredTensor`.

    Raises:
        ModelError: If the second call runs out of a GPU's memory.
    """
    recorder = _Recorder()
    reason = None
    try:
        with _loading_in_this_thread(), _RawAccess(), recorder:
            module = factory()
    except HpcFlError:
        raise
    except Exception as error:
        summary = str(error).strip().partition("\n")[0]
        reason = f"the model function cannot be recorded ({type(error).__name__}: {summary})"
    # Drop all cached data. From now on, values are replayed when they are needed.
    recorder.cache.trim(size=0)
    if reason is not None:
        recorder.reset_generators()
        module = _build_whole(factory, reason)

    disable_compilation(module)  # The compiler cannot work with deferred tensors.
    disable_hub_kernels(module)
    _defer_weights(module, device)
    _materialize_other_tensors(module)
    for layer in module.modules():
        if any(map(is_lazy, layer.parameters(recurse=False))):
            _defer_after_first_call(layer, device)
    module._apply(lambda tensor: tensor.to(device, dtype if tensor.is_floating_point() else None))  # type: ignore[no-untyped-call]
    return module, reason or host_memory_reason(module)


def _build_whole(factory: Callable[[], nn.Module], reason: str) -> nn.Module:
    try:
        return factory()
    except torch.OutOfMemoryError:
        # With a cause, this would be reported as a single layer that does not fit.
        raise ModelError(
            f"the model does not fit on the GPU on which its function builds it, and {reason}. Build it on "
            'the CPU, as from_pretrained does with device_map="cpu", and split it with parallel.stages.'
        ) from None


class _Recorder(TorchDispatchMode):
    """Defers the results of all operations of the current thread."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.cache = Cache()
        generators = (torch.default_generator, *torch.cuda.default_generators)
        self._torch_states = {
            generator._cdata: (generator, generator.get_state())  # type: ignore[attr-defined]
            for generator in generators
        }
        self._python_state = random.getstate()
        self._numpy_state = np.random.get_state()  # noqa: NPY002

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # Otherwise torch imports its compiler, which costs every rank seconds and memory.

    def __torch_dispatch__(
        self, func: Operator, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if torch._C._current_graph_task_id() != -1:
            raise NotImplementedError("a backward pass makes each weight depend on all the others")
        if (generator := (kwargs or {}).get("generator")) is not None:
            self._torch_states.setdefault(generator._cdata, (generator, generator.get_state()))
        return dispatch(func, args, kwargs, self.cache)

    def reset_generators(self) -> None:
        """Return the random generators to their states before the recording."""
        for generator, state in self._torch_states.values():
            generator.set_state(state)
        random.setstate(self._python_state)
        np.random.set_state(self._numpy_state)  # noqa: NPY002


class _RawAccess(TorchFunctionMode):
    """Handles the tensor methods that reach a tensor's memory without going through an operator."""

    def __torch_function__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        # No subclass can be made of a deferred tensor. transformers would go on after that error, and
        # allocate the whole model unquantised, so the recording ends at the first sight of such a weight.
        if args and moves_itself(args[0]) and not isinstance(args[0], DeferredTensor):
            raise NotImplementedError(f"weights of the class {type(args[0]).__name__} need their data")
        # This is `tensor.data = value`, with args = (tensor, value).
        if func == DATA.__set__ and isinstance(args[1], DeferredTensor):
            return assign_data(*args) if is_dense(args[0]) else func(args[0], args[1].expose())
        if func in _RAW_ACCESS and isinstance(args[0], DeferredTensor):
            args = (args[0].expose(), *args[1:])
        return func(*args, **(kwargs or {}))


@contextmanager
def _loading_in_this_thread() -> Iterator[None]:
    """Keep Hugging Face transformers from loading weights in a thread pool, which would not be recorded."""
    unset = _SYNCHRONOUS_LOADING not in os.environ
    os.environ.setdefault(_SYNCHRONOUS_LOADING, "1")
    try:
        yield
    finally:
        if unset:
            os.environ.pop(_SYNCHRONOUS_LOADING, None)


def _defer_weights(module: nn.Module, device: torch.device) -> None:
    """Turn the weights that still own data into deferred tensors backed by a file or by host memory."""
    for name, weight in named_weights(module).items():
        if is_lazy(weight) or not is_dense(weight.data):
            continue
        layer = owner_of(module, name)
        if moves_itself(weight):  # Its ``to`` may quantise it, and is out of reach once it is deferred.
            place_tensor(module, name, weight, device)
        with with_attached(layer, weight):
            _defer(weight)


def _defer(weight: Tensor) -> None:
    if isinstance(weight, DeferredTensor):
        value = weight.deferred_storage.snapshot(copy=False)
        nbytes = weight.deferred_storage.nbytes
    else:
        data = weight.untyped_storage()
        value = value_of(data, copy=False)
        nbytes = data.nbytes()
    storage = DeferredStorage(value, nbytes, weight.device)
    assign_data(weight, DeferredTensor.over(storage, Geometry.of(weight)))


def _defer_after_first_call(layer: nn.Module, device: torch.device) -> None:
    """Move a lazy layer's weights to host memory once they exist, so that they do not fill the device."""

    def defer(*_: object) -> None:
        handle.remove()
        _defer_weights(layer, device)

    handle = layer.register_forward_hook(defer)


def _materialize_other_tensors(module: nn.Module) -> None:
    """Give small buffers and tensor attributes their data, except those derived from parameters."""
    weights = {id(weight) for weight in named_weights(module).values()}
    for tensor in tensors_in([vars(layer) for layer in module.modules()]):
        if isinstance(tensor, DeferredTensor) and id(tensor) not in weights and tensor.is_leaf:
            tensor.data = materialize(tensor).to(tensor.device)


def deferred_tensors(module: nn.Module) -> dict[str, DeferredTensor]:
    """Return the module's parameters and buffers that hold no data, by name."""
    return {
        name: tensor for name, tensor in named_tensors(module).items() if isinstance(tensor, DeferredTensor)
    }


def host_bytes(module: nn.Module) -> int:
    """Return the bytes of host memory that back the module's deferred tensors, ignoring tiny ones."""
    steps = steps_for(tensor.deferred_storage.value for tensor in deferred_tensors(module).values())
    sizes = {step.storage._cdata: step.storage.nbytes() for step in steps if isinstance(step, HostData)}
    return sum(size for size in sizes.values() if size >= MIN_ELEMENTS * torch.float64.itemsize)


def host_memory_reason(module: nn.Module) -> str | None:
    """Explain why weights are in host memory if they exceed the largest parameter or half of the model."""
    held = host_bytes(module)
    weights = [tensor.nbytes for tensor in deferred_tensors(module).values()]
    if held <= min(max(weights, default=0), sum(weights) / 2):
        return None
    return (
        f"{format_bytes(held)} of the initial weights come neither from torch's initialisers nor from a "
        "safetensors file (for example from NumPy, torch.load, lazy layers or a module that already exists)"
    )
