"""Gradient and update compression: codecs, their wire format, and error feedback.

A codec encodes a flat float32 buffer of n elements as a :class:`Payload`. The CPU and GPU kernels that the
codecs run are in :mod:`hpc_fl.compression.backends`. The names are imported lazily, so that configuration
checks can read the codecs' specifications without NumPy or torch.
"""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.compression.backends import Array
    from hpc_fl.compression.chain import Chain, Ternary
    from hpc_fl.compression.chunks import Chunks, QTopK
    from hpc_fl.compression.codec import Codec, Kept
    from hpc_fl.compression.error_feedback import ErrorFeedback
    from hpc_fl.compression.floats import BF16, FP16, Identity
    from hpc_fl.compression.limits import WarmUp
    from hpc_fl.compression.lowrank import LowRank
    from hpc_fl.compression.payload import Payload
    from hpc_fl.compression.qsgd import QSGD
    from hpc_fl.compression.randomk import RandomK
    from hpc_fl.compression.reading import Reading, require_values, validated_parts
    from hpc_fl.compression.registry import accumulate, decode
    from hpc_fl.compression.rotated_signs import RotatedOneBit
    from hpc_fl.compression.signs import OneBit, SignSGD
    from hpc_fl.compression.sparse import Threshold, TopK

__all__ = [
    "BF16", "FP16", "QSGD", "Array", "Chain", "Chunks", "Codec", "ErrorFeedback", "Identity", "Kept",
    "LowRank", "OneBit", "Payload", "QTopK", "RandomK", "Reading", "RotatedOneBit", "SignSGD", "Ternary",
    "Threshold", "TopK", "WarmUp", "accumulate", "decode", "require_values", "validated_parts",
]  # fmt: skip

__getattr__, __dir__ = lazy_exports(__name__)
