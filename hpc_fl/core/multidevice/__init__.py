"""Tensors that are split across the devices of one process.

Under pipeline or tensor parallelism, every model-sized vector is a :class:`MultiDeviceTensor`. Each element
stays on the device of its layer, and code written for a plain flat tensor computes the whole-model result.

Example::

    layout = DeviceLayout.of([(1000, "cuda:0"), (500, "cuda:1")])
    update = layout.distribute(torch.randn(1500))
    update /= update.norm()  # only scalars cross devices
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
