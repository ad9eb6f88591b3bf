"""Validation of untrusted payloads. Every field is checked before any output is written."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from numpy.typing import DTypeLike

from hpc_fl.compression.arrays import HOST, all_finite, as_array, as_output, move_all_like
from hpc_fl.compression.backends import Array
from hpc_fl.compression.payload import Payload
from hpc_fl.errors import WireError


@dataclass(frozen=True)
class Reading:
    """A validated payload on the output's device, as functions that decode it.

    Attributes:
        add: ``add(weight, out)`` adds ``weight`` times the decoded buffer to ``out``.
        write: ``write(out)`` overwrites ``out`` with the decoded buffer. If None, :meth:`into` adds to zeros.
        indices: The ascending indices of a sparse payload, or None for a dense one. They are int32, or int64
            in a buffer of 2^31 elements or more.
        add_part: ``add_part(weight, start, out)`` is like ``add`` for the elements from ``start``, a multiple
            of 8. It is None if the codec cannot decode a range.
        values: The float32 values at ``indices``, or None if only ``add`` yields them.
    """

    add: Callable[[float, Array], None]
    write: Callable[[Array], None] | None = None
    indices: Array | None = None
    add_part: Callable[[float, int, Array], None] | None = None
    values: Array | None = None

    def into(self, out: Array) -> None:
        """Overwrite ``out`` with the decoded buffer."""
        if self.write is not None:
            self.write(out)
        else:
            out.fill(0)
            self.add(1.0, out)


def output_of(payload: Payload, out: object) -> Array:
    """Return the buffer ``out`` as a writable array, checking that it has ``payload.n`` elements."""
    array = as_array(out, "output")
    if payload.n != array.size:
        raise WireError(f"payload stands for {payload.n} elements, the output has {array.size}")
    return as_output(array, payload.n)


def validation_site(payload: Payload, like: Array) -> Array:
    """Return the ``like`` argument with which to validate a payload that is meant for ``like``.

    A received payload is validated on the host before it is uploaded, so the host never waits for a verdict
    from the GPU.
    """
    return HOST if payload.parts and isinstance(payload.parts[0], np.ndarray) else like


def validated_parts(
    payload: Payload, like: Array, *layout: tuple[DTypeLike, int | None]
) -> tuple[Array, ...]:
    """Check the layout of a payload's parts.

    Args:
        payload: The payload.
        like: An array on the device where the parts are needed.
        *layout: The dtype and the size of each part. A size of None accepts any.

    Returns:
        The parts, on the device of ``like``.

    Raises:
        WireError: If the parts do not match the layout.
    """
    fits = len(payload.parts) == len(layout) and all(
        part.dtype == dtype and size in (None, part.size) and part.ndim == 1
        for (dtype, size), part in zip(layout, payload.parts, strict=True)
    )
    if not fits:
        actual_layout = [(str(part.dtype), part.size) for part in payload.parts]
        raise WireError(
            f"payload of codec {payload.codec} with n = {payload.n} and meta {payload.meta[:8]} has parts "
            f"{actual_layout}, expected {[(str(dtype), size) for dtype, size in layout]}"
        )
    return tuple(move_all_like(payload.parts, like))


def require(sound: bool, payload: Payload, what: str) -> None:
    """Raise a :class:`WireError` about ``payload`` with the message ``what``, unless the condition holds."""
    if not sound:
        raise WireError(f"payload of codec {payload.codec} with n = {payload.n}: {what}")


def require_scales(scales: Array, payload: Payload) -> None:
    """Raise :class:`WireError` if a scale is negative, NaN or infinite."""
    # Read as uint32, a finite float without a sign bit is below 0x7F800000, the bits of infinity.
    if type(scales) is np.ndarray and np.maximum.reduce(scales.view(np.uint32), initial=0) < 0x7F800000:
        return
    require(all_finite(scales) and not (scales < 0).any(), payload, "a scale is negative or not finite")


def require_values(values: Array, payload: Payload) -> None:
    """Check that the values in a payload are finite.

    Args:
        values: A floating-point part of the payload.
        payload: The payload, which the error describes.

    Raises:
        WireError: If a value is NaN or infinite.
    """
    require(all_finite(values), payload, "a value is not finite")


def require_id(payload: Payload, codec_id: int, name: str) -> None:
    """Raise :class:`WireError` if the payload's codec id is not ``codec_id``."""
    if payload.codec != codec_id:
        raise WireError(f"payload of codec {payload.codec}, {name} is {codec_id}")
