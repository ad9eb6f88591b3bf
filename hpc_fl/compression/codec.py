"""The codec interface, which encodes a flat buffer as a payload and decodes it again."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor

from hpc_fl.compression.arrays import (
    all_finite,
    as_array,
    as_output,
    as_tensor,
    move_like,
    require_same_device,
)
from hpc_fl.compression.backends import Array, on_device
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import Reading, output_of, require_id
from hpc_fl.compression.specs import Spec
from hpc_fl.core.multidevice import parts_of
from hpc_fl.errors import CodecError, NotFiniteError

Buffer = Any
"""A contiguous float32 buffer (n,): a torch tensor on one or several devices, a NumPy or a CuPy array."""

Kept = dict[str, Tensor]
"""One party's error-feedback state, as one-dimensional float32 tensors by name.

It holds ``residual`` (n,) and any codec-specific entries, such as scales or a threshold hint. It is
checkpointed unchanged, and only the codec that made it can interpret it. Multiplying all entries by one
number scales the residual.
"""


@dataclass(frozen=True)
class Inputs:
    """The arrays of one encoding call.

    Attributes:
        g: The update.
        e: The previous residual, which is added to ``g``, if any.
        c: The output buffer for the new residual, if any.
        kept: The whole error-feedback state by name. Its ``residual`` is ``e``.
    """

    g: Array
    e: Array | None = None
    c: Array | None = None
    kept: Mapping[str, Array] = field(default_factory=dict)


class Codec(Spec, ABC):
    """The base class of compression schemes for flat float32 buffers (n,).

    Codecs are immutable and stateless: error-feedback state is passed in and returned. :class:`ErrorFeedback`
    manages that state for you. A method that raises leaves its outputs unchanged.

    A subclass sets ``name`` and an ``id`` from 128 to 255, and defines :meth:`compress`, :meth:`read`,
    :meth:`nbytes` and :meth:`contraction`.

    In a training run, ``allgather`` is the default for your own codec on a single rank, with options that
    need each party's update, and if the codec raises on a buffer of another length. Error feedback's
    ``masking`` works only with the built-in codecs. If the model is split across devices, or CuPy is missing
    on a GPU, your codec gets CPU copies and the run gives a ``HostFallbackWarning``.

    Raises:
        CodecError: From any method, for a buffer with the wrong dtype, shape or device.
        NotFiniteError: From encoding, for a buffer with a NaN or an infinity.
        WireError: From decoding, for a payload that this codec cannot have produced.

    Example:
        >>> codec, x = TopK(ratio=0.01), torch.randn(1000)
        >>> payload = codec.encode(x)
        >>> codec.decode(payload, torch.empty_like(x))
    """

    @property
    def keeps(self) -> tuple[str, ...]:
        """The names of the entries in this codec's error-feedback state."""
        return ("residual",)

    @abstractmethod
    def contraction(self, n: int) -> float | None:
        """Return the contraction factor for buffers of ``n`` elements, or None if the codec has none.

        It is the number d for which ``E ||x - decode(encode(x))||^2 <= (1 - d) ||x||^2`` holds for every x.
        """

    @abstractmethod
    def nbytes(self, n: int) -> int:
        """Return the payload's body size for ``n`` elements, or an upper bound if it depends on the data."""

    def at(self, round_: int, party_id: int) -> Self:
        """Return this codec with the schedule and random stream of the given round and party.

        No round's payload may exceed both :meth:`nbytes` of this codec and that of round 0.
        """
        return self

    def encode(self, x: Buffer) -> Payload:
        """Return the payload of ``x`` (n,). The payload may share memory with ``x``."""
        return self._encode_on_device(Inputs(as_array(x, "update")))[0]

    def encode_keeping(self, x: Buffer, kept: Kept | None, spare: Tensor) -> tuple[Payload, Kept]:
        """Encode ``x`` plus the error-feedback residual.

        Args:
            x: The update (n,).
            kept: The state that the previous call returned, or None in the first call. It is not modified,
                so it remains valid after an error.
            spare: Memory (n,) for the new residual, on the devices of ``x``. It may be the memory of ``x``,
                but not that of ``kept``. The payload shares no memory with it.

        Returns:
            The payload, and the state for the next call.
        """
        payload, extra_state = self._encode_on_device(inputs_of(x, kept, spare, self.keeps))
        return payload, {"residual": spare, **extra_state}

    def _encode_on_device(self, inputs: Inputs) -> tuple[Payload, Kept]:
        with on_device(inputs.g):
            return self._encode(inputs)

    def _encode(self, inputs: Inputs) -> tuple[Payload, Kept]:
        """Return the payload and the error-feedback state other than the residual.

        Codecs with a fused kernel override this method.
        """
        return encode_with_residual(inputs, self, self.compress), {}

    def compress(self, x: Array) -> Payload:
        """Return the payload of a finite float32 array (n,), without changing it or sharing its memory.

        A subclass implements either this method, or both :meth:`encode` and :meth:`encode_keeping`. Callers
        use those two, which validate the buffer and compute the residual.
        """
        raise NotImplementedError(f"{type(self).__name__} must define compress, or encode and encode_keeping")

    def encode_sum(self, x: Buffer, e: Buffer, spare: Tensor, hints: Kept) -> Payload:
        """Return the payload of ``x + e``, without computing a residual.

        Args:
            x: The first term (n,).
            e: The second term (n,).
            spare: Scratch memory (n,), which the payload may share.
            hints: A dict, initially empty, that the codec may update to speed up the next call. It never
                changes the payload.
        """
        g = as_array(x, "update")
        return self.encode(_sum(g, as_array(e, "second term"), as_output(spare, g.size, "spare")))

    def form_residual(self, kept: Kept) -> None:
        """Materialise the residual in ``kept`` in place, for codecs that store it in a lazy form.

        Afterwards decoded + ``kept["residual"]`` = input + previous residual. Later payloads are bitwise
        identical with or without this call.
        """

    def settle(self, kept: Kept) -> None:
        """Call :meth:`form_residual`. This older name is kept for compatibility."""
        self.form_residual(kept)

    @staticmethod
    @abstractmethod
    def read(payload: Payload, like: Array) -> Reading:
        """Validate every field of a payload, and return a :class:`Reading` that decodes it.

        On a GPU, call this method and use its result inside ``hpc_fl.compression.backends.on_device(like)``.

        Args:
            payload: A payload with this codec's id.
            like: An array with the size and device of the output buffer.

        Raises:
            WireError: If no codec of this class can have produced the payload.
        """

    @classmethod
    def _read_summand(cls, payload: Payload, like: Array) -> Reading:
        """Like :meth:`read`, for a caller that needs neither the reading's indices nor its values."""
        return cls.read(payload, like)

    @classmethod
    def decode(cls, payload: Payload, out: Buffer) -> None:
        """Overwrite ``out`` (n,) with the decoded payload."""
        require_id(payload, cls.id, cls.name)
        array = output_of(payload, out)
        with on_device(array):
            cls._read_summand(payload, array).into(array)

    @classmethod
    def accumulate(cls, payload: Payload, weight: float, out: Buffer) -> None:
        """Add ``weight`` times the decoded payload to ``out`` (n,), in one pass over the payload."""
        require_id(payload, cls.id, cls.name)
        array = output_of(payload, out)
        with on_device(array):
            cls._read_summand(payload, array).add(weight, array)


def inputs_of(x: Buffer, kept: Kept | None, spare: Tensor, names: tuple[str, ...]) -> Inputs:
    """Validate the arguments of :meth:`Codec.encode_keeping` and convert them to arrays.

    Of the state ``names`` only the residual is required, on the devices of ``x``. The other entries are
    small, may be on any device, and are missing after a resume with another split of the model.
    """
    if not isinstance(spare, Tensor):
        raise CodecError(f"spare: {type(spare).__name__} given, a torch tensor expected")
    g = as_array(x, "update")
    c = as_output(spare, g.size, "spare")
    require_same_device(g, c, "spare")

    if kept and not {"residual"} <= set(kept) <= set(names):
        raise CodecError(
            f"the error-feedback state is from another codec: it holds {sorted(kept)}, "
            f"but this codec uses {sorted(names)}"
        )
    arrays = {name: as_array(tensor, name) for name, tensor in (kept or {}).items()}
    arrays = {name: array if name == "residual" else move_like(array, g) for name, array in arrays.items()}

    e = arrays.get("residual")
    if kept and e is not None:
        if e.size != g.size:
            raise CodecError(f"residual: {e.size} elements, the update has {g.size}")
        require_same_device(g, e, "residual")
        if g.size and parts_of(spare)[0].data_ptr() == parts_of(kept["residual"])[0].data_ptr():
            raise CodecError(
                "spare: shares the memory of the residual, which must not be overwritten; pass another buffer"
            )
    return Inputs(g, e, c, arrays)


def require_decay(decay: float) -> None:
    """Raise :class:`CodecError` unless the residual's ``decay`` is in (0, 1]."""
    if not 0 < decay <= 1:
        raise CodecError(f"error feedback: decay = {decay} given; above 0 and at most 1 expected")


def apply_decay(kept: Kept, decay: float) -> Kept:
    """Return ``kept`` times ``decay``. The residual, which no payload shares, is scaled in place."""
    if decay == 1:
        return kept
    return {name: state.mul_(decay) if name == "residual" else state * decay for name, state in kept.items()}


def encode_with_residual(inputs: Inputs, codec: Codec, encode: Callable[[Array], Payload]) -> Payload:
    """Encode g + e with ``encode`` and write the residual to c, for codecs without a fused kernel."""
    if inputs.c is None:
        require_finite(inputs.g)
        return encode(inputs.g)
    c = _sum(inputs.g, inputs.e, inputs.c)
    payload = encode(c)
    # The new residual is g + e minus what the payload decodes to.
    codec.read(payload, c).add(-1.0, c)
    return payload


def _sum(g: Array, e: Array | None, out: Array) -> Array:
    """Write g + e to ``out``, and raise :class:`NotFiniteError` unless the sum is finite."""
    if isinstance(out, np.ndarray):
        with np.errstate(over="ignore", invalid="ignore"):
            if e is None:
                out[:] = g
            else:
                np.add(g, e, out=out)
    elif e is None:
        as_tensor(out).copy_(as_tensor(g))
    else:
        torch.add(as_tensor(g), as_tensor(e), out=as_tensor(out))
    require_finite(out)
    return out


def require_finite(array: Array) -> None:
    """Raise :class:`NotFiniteError` if the array holds a NaN or an infinity."""
    if not all_finite(array):
        raise NotFiniteError("the update or its error-feedback residual is not finite")
