"""A payload from a peer that may be hostile: first every field is checked, then it is written."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from hpc_fl.backends import Array
from hpc_fl.compression.arrays import HOST, all_brought, all_finite, as_array, as_output
from hpc_fl.compression.payload import Payload
from hpc_fl.errors import WireError


@dataclass(frozen=True)
class Reading:
    """A payload found sound, brought to the device of the buffer it is for.

    ``add(weight, out)``: out += weight * the decoded buffer. ``write(out)``: out = the decoded buffer; None
    where that is ``add`` to zeros. ``indices``: int32, the elements that the payload stands for, ascending;
    None where it stands for all. ``add_part(weight, start, out)``: out += weight * the elements from
    ``start`` on, a multiple of 8; None where parts are not to be had.
    """

    add: Callable[[float, Array], None]
    write: Callable[[Array], None] | None = None
    indices: Array | None = None
    add_part: Callable[[float, int, Array], None] | None = None

    def into(self, out: Array) -> None:
        """Overwrites ``out`` with the decoded buffer."""
        if self.write is not None:
            self.write(out)
        else:
            out.fill(0)
            self.add(1.0, out)


def output_of(payload: Payload, out: object) -> Array:
    """``out`` (n,), any kind of buffer, as the array that the payload is decoded to."""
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


def parts_of(payload: Payload, like: Array, *layout: tuple[str, int | None]) -> tuple[Array, ...]:
    """Check the (dtype, size or None) of each part, and return the parts on the device of ``like``."""
    found = [(str(part.dtype), part.size) for part in payload.parts]
    fits = len(found) == len(layout) and all(
        dtype == expected and size in (None, given) and part.ndim == 1
        for (expected, size), (dtype, given), part in zip(layout, found, payload.parts, strict=True)
    )
    if not fits:
        raise WireError(
            f"payload of codec {payload.codec} with n = {payload.n} and meta {payload.meta[:8]} has parts "
            f"{found}, expected {list(layout)}"
        )
    return tuple(all_brought(payload.parts, like))


def require(sound: bool, payload: Payload, what: str) -> None:
    """Raises :class:`WireError` unless ``sound``; ``what`` says what must hold."""
    if not sound:
        raise WireError(f"payload of codec {payload.codec} with n = {payload.n}: {what}")


def require_scales(scales: Array, payload: Payload) -> None:
    """Raises :class:`WireError` for a scale that is negative, NaN or infinite."""
    require(all_finite(scales) and not (scales < 0).any(), payload, "a scale is negative or not finite")


def require_values(values: Array, payload: Payload) -> None:
    """Raises :class:`WireError` for a value that is NaN or infinite."""
    require(all_finite(values), payload, "a value is not finite")


def require_id(payload: Payload, codec_id: int, name: str) -> None:
    """Raises :class:`WireError` for a payload of another codec."""
    if payload.codec != codec_id:
        raise WireError(f"payload of codec {payload.codec}, {name} is {codec_id}")
