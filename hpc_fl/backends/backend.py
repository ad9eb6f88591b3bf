"""The kernels' one door: what all of them have in common, whatever runs them."""

from functools import partial
from typing import Any, Final

import numpy as np

from hpc_fl.backends.bits import Bits
from hpc_fl.backends.chunks import ChunkKernels
from hpc_fl.backends.signature import Array, Signature, Take
from hpc_fl.backends.sparse import SparseKernels


class Backend(SparseKernels, Bits, ChunkKernels):
    """The kernels, on arrays of one device. Here they are in NumPy: the definition, which is slow.

    ``native`` and ``cuda`` give the same bits, except for means of magnitudes, which are summed in another
    order (within 1e-6 of the value). The caller gives the outputs, so that no call allocates what it returns.

    Common to all that read an update ``g``:

    - ``e``, where there is one, is what error feedback kept back; None means zeros. c = g + e, in float32.
    - ``c`` receives what is to be kept back next. It may be the memory of ``g``, never that of ``e``: when
      ``g`` or ``e`` holds a NaN or an infinity, or their sum overflows, :class:`NotFiniteError` is raised and
      ``e`` is as it was. What the outputs hold then is not defined.
    - Magnitudes are compared as the 31 bits below the sign, so that subnormals count; ties go to the lower
      index.

    Arguments that do not fit together raise :class:`CodecError`, with nothing written.
    """

    name = "reference"

    def empty(self, size: int, dtype: str) -> Array:
        """A new array that this backend can use; its memory is taken when it is written."""
        return np.empty(size, dtype)

    def check(self) -> None:
        """Raises the first error that calls since the last check have found.

        The CPU raises at the call itself. A GPU only notes what it finds, so that no call waits for it:
        :class:`NotFiniteError` and :class:`WireError` come here, or from a call that returns an int.
        """


SIGNATURES: Final = {
    name: Signature(definition)
    for kernels in (SparseKernels, Bits, ChunkKernels)
    for name, definition in vars(kernels).items()
    if not name.startswith("_")
}
"""The arguments that each kernel takes, by its name."""


class Checked(Backend):
    """The kernels of ``backend``, called with what :meth:`Signature.check` lets pass."""

    def __init__(self, backend: Any, take: Take) -> None:
        self.name = backend.name
        for name in ("empty", "check"):
            setattr(self, name, getattr(backend, name))
        for name, signature in SIGNATURES.items():
            setattr(self, name, partial(self._call, getattr(backend, name), signature, take))

    @staticmethod
    def _call(kernel: Any, signature: Signature, take: Take, *given: Any, **named: Any) -> Any:
        return kernel(*signature.check(take, given, named))


def host_array(x: Any) -> Array | None:
    """``x``, or a torch tensor's memory on the CPU, as a NumPy array; None where that cannot be."""
    if isinstance(x, np.ndarray):
        return x
    try:
        return np.from_dlpack(x)
    except (AttributeError, BufferError, RuntimeError, TypeError, ValueError):
        return None
