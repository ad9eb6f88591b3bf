"""The errors that kernels detect in their data, with the same classes and messages for all backends."""

from enum import Enum

from hpc_fl.errors import CodecError, HpcFlError, NotFiniteError, WireError


class Refusal(Enum):
    """The kernel errors. Call a member to build its exception: ``raise Refusal.GAPS_END(found, k)``.

    Compiled kernels identify an error by its 1-based position in this enum. Keep the order in step with
    kernels/cpu/kernels.h and kernels/cuda/common.cuh.
    """

    NOT_FINITE = NotFiniteError, "the update or its error-feedback residual is not finite"
    SPARSE_INDEX = WireError, "indices of a sparse payload must ascend, and be below {}"
    SPARSE_VALUE = WireError, "a sparse payload holds a value that is not finite"
    GAPS_MANY = WireError, "gaps lead to more than {} indices below {}"
    GAPS_LONG = WireError, "a gap takes more than 5 bytes"
    GAPS_END = WireError, "gaps end after {} of {} indices"
    MASK_BITS = WireError, "mask has {} bits set, {} below {} expected"
    BOUNDS = CodecError, "bounds must ascend from 0 to {}"
    DESCENDING = CodecError, "indices must ascend from 0"
    BEYOND_MASK = CodecError, "indices beyond a mask of {} bytes"
    RESIDUAL_WRITTEN = CodecError, "c: shares memory with the residual e, which must stay unchanged"
    SOURCES = CodecError, "sources must be 1 or more numbers of the {} rows"

    def __call__(self, *numbers: int) -> HpcFlError:
        error: type[HpcFlError] = self.value[0]
        return error(self.value[1].format(*numbers))


def refusal(place: int, *numbers: int) -> HpcFlError:
    """Return the exception for a compiled kernel's error code ``place``. Surplus ``numbers`` are ignored."""
    return list(Refusal)[place - 1](*numbers)
