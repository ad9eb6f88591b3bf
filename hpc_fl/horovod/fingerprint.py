"""Checksums that reveal edits to gradients and parameters, including edits through ``.data``."""

from collections.abc import Iterable
from typing import Final
from zlib import crc32

import torch
from torch import Tensor

_SAMPLE: Final = 4096
"""The least number of evenly spaced elements that a sample of a longer tensor has."""
_WORDS: Final = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def fingerprint(tensors: Iterable[Tensor | None], *, whole: bool) -> int:
    """Return a checksum of the tensors' bits, which is independent of their devices and of thread counts.

    It covers a sample of each tensor. With ``whole`` it also covers the wrapping integer sum of all elements,
    which costs a pass over memory but is several times faster than their CRC.
    """
    checksum = 0
    for tensor in tensors:
        if tensor is None:
            checksum = crc32(b"none", checksum)
            continue
        values = tensor.detach().coalesce().values() if tensor.is_sparse else tensor.detach()
        # View the bits as integers of the same width, whose sum does not depend on the order of addition.
        words = values.reshape(-1).view(_WORDS[values.itemsize])
        parts = [words[:: max(1, len(words) // _SAMPLE)]]
        if whole:
            parts.append(words.sum(dtype=words.dtype))
        for part in parts:
            # A copy, because numpy() forbids resizing the storage, which sparse accumulation needs.
            checksum = crc32(part.to("cpu", copy=True).numpy().tobytes(), checksum)
    return checksum
