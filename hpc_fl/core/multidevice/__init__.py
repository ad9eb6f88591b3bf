"""Tensors that are split across the devices of one process.

Under pipeline or tensor parallelism, every model-sized vector is a :class:`MultiDeviceTensor`. Each element
stays on the device of its layer, and code written for a plain flat tensor computes the whole-model result.

Example::

    layout = DeviceLayout.of([(1000, "cuda:0"), (500, "cuda:1")])
    update = layout.distribute(torch.randn(1500))
    update /= update.norm()  # only scalars cross devices

An elementwise result is split like its operands. Sums, norms and ``topk`` return plain tensors on the first
device. An unsupported operator runs in host memory, with a :class:`HostFallbackWarning`.

To keep your own vectors split, write ``torch.zeros_like(x)`` for a new one, :func:`place_like` instead of
``to(x.device)``, and :func:`concatenate` instead of ``torch.cat``. Run your own kernel on each of
:func:`parts_of`, and join the results with :func:`from_parts`.

- Never write ``plain.data = x``, because reading ``plain`` then crashes the process. Use ``plain.copy_(x)``.
- ``data_ptr()``, ``numpy()``, DLPack and views that cannot share memory raise :class:`MultiDeviceError`.
- The last bits of sums, random draws and ties in pruning can differ from those of an unsplit run.
- Gradients do not flow from a multi-device tensor back to the tensors that are its parts.
"""

# Importing these modules registers their rules with the dispatcher.
from hpc_fl.core.multidevice import indexing, pointwise, products, reductions, views  # noqa: F401
from hpc_fl.core.multidevice.dispatch import HostFallbackWarning, MultiDeviceError
from hpc_fl.core.multidevice.joining import concatenate
from hpc_fl.core.multidevice.layout import DeviceLayout, layout_of, place_like
from hpc_fl.core.multidevice.tensor import DeviceSpan, MultiDeviceTensor, from_parts, parts_of

__all__ = [
    "DeviceLayout",
    "DeviceSpan",
    "HostFallbackWarning",
    "MultiDeviceError",
    "MultiDeviceTensor",
    "concatenate",
    "from_parts",
    "layout_of",
    "parts_of",
    "place_like",
]  # fmt: skip
