"""The interface that every backend of the compression kernels implements."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import numpy as np

from hpc_fl.compression.backends.bits import BitKernels
from hpc_fl.compression.backends.chunks import ChunkKernels
from hpc_fl.compression.backends.dense import DenseKernels
from hpc_fl.compression.backends.fixed_point import FixedPointKernels
from hpc_fl.compression.backends.lookahead import LookaheadKernels
from hpc_fl.compression.backends.rotation import RotationKernels
from hpc_fl.compression.backends.rounding import RoundingKernels
from hpc_fl.compression.backends.signature import Array, AsBackendArray, Signature
from hpc_fl.compression.backends.sparse import SparseKernels
from hpc_fl.errors import NotFiniteError


class Backend(
    SparseKernels,
    BitKernels,
    RoundingKernels,
    ChunkKernels,
    DenseKernels,
    FixedPointKernels,
    LookaheadKernels,
    RotationKernels,
):
    """The compression kernels on the arrays of one device. This class is the slow NumPy reference.

    The ``native`` and ``cuda`` backends are bitwise identical to the reference, except for mean magnitudes,
    which they sum in another order (relative error below 1e-6). The caller allocates all output arrays.

    Every kernel that reads an update ``g`` follows these conventions:

    - ``e`` is the error-feedback residual, and None means zeros. The kernel compresses g + e, in float32.
    - ``c`` receives the next residual, unless it is None. It may share memory with ``g``, but never with
      ``e``. If ``g`` or ``e`` holds a NaN or an infinity, or their sum overflows, the kernel raises
      :class:`NotFiniteError`, leaves ``e`` unchanged and leaves the outputs undefined.
    - Magnitudes are compared by the 31 bits below the sign bit, so subnormals count. Ties go to the lower
      index.

    Inconsistent arguments raise :class:`CodecError` before anything is written.
    """

    name = "reference"

    def empty(self, size: int, dtype: str) -> Array:
        """Return an uninitialised array of ``size`` elements on this backend's device."""
        return np.empty(size, dtype)

    def check(self) -> None:
        """Raise the first error that a kernel has recorded since the last check.

        CPU kernels raise immediately. GPU kernels only record errors, so that launches stay asynchronous:
        their :class:`NotFiniteError` and :class:`WireError` are raised here, or by a kernel that returns an
        int.
        """

    def attempt(self, kernels: Callable[[], object]) -> Array:
        """Run ``kernels``, and return one byte (1,) that is 0 unless one of them met a NaN or an infinity.

        On a GPU the array stays on the device, and nothing waits for it, not even a :meth:`check` inside.
        """
        try:
            try:
                kernels()
            finally:  # No error that another device has recorded may be left for the next call.
                self.check()
        except NotFiniteError:
            return np.ones(1, bool)
        return np.zeros(1, bool)


SIGNATURES: Final = {
    name: Signature(definition)
    for kernels in Backend.__bases__
    for name, definition in vars(kernels).items()
    if not name.startswith("_")
}
"""The signature of each kernel, by the kernel's name."""


class CheckedBackend(Backend):
    """A wrapper that validates arguments with :meth:`Signature.check` before it calls ``backend``."""

    def __init__(self, backend: Any, take: AsBackendArray) -> None:
        self.name = backend.name
        for name in ("empty", "check"):
            setattr(self, name, getattr(backend, name))
        # Each kernel is replaced by a function that validates its arguments first.
        for name, signature in SIGNATURES.items():
            setattr(self, name, partial(self._call, getattr(backend, name), signature, take))

    @staticmethod
    def _call(kernel: Any, signature: Signature, take: AsBackendArray, *given: Any, **named: Any) -> Any:
        return kernel(*signature.check(take, given, named))


def host_array(x: Any) -> Array | None:
    """Return a NumPy view of an array or a CPU tensor, or None if ``x`` has no such view."""
    if isinstance(x, np.ndarray):
        return x
    try:
        # With an older torch or NumPy, DLPack gives a read-only view.
        return x.numpy() if getattr(x, "is_cpu", False) else np.from_dlpack(x)
    except AttributeError, BufferError, RuntimeError, TypeError, ValueError:
        return None
