"""What every codec is: flat buffer -> payload -> flat buffer."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor

from hpc_fl.backends import Array, on_device
from hpc_fl.compression.arrays import all_finite, as_array, as_output, as_tensor, brought, together
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import Reading, output_of, require_id
from hpc_fl.compression.specs import Spec
from hpc_fl.errors import CodecError, NotFiniteError
from hpc_fl.multidevice import parts_of

Buffer = Any
"""A contiguous float32 buffer (n,): a torch tensor on one or several devices, a NumPy or a CuPy array."""

Kept = dict[str, Tensor]
"""What error feedback keeps back for one party between its rounds, one-dimensional float32: ``residual`` (n,)
and what else the codec needs to read it (scales) or to be quick (a threshold). Goes into checkpoints as it
is; only the codec that made it can read it. All of it may be scaled by one number.
"""


@dataclass(frozen=True)
class Inputs:
    """What is to be encoded: ``g``, plus ``e`` where there is one. What the payload leaves out is written to
    ``c`` where there is one. ``kept``: by name, all that was kept back; its ``residual`` is ``e``.
    """

    g: Array
    e: Array | None = None
    c: Array | None = None
    kept: Mapping[str, Array] = field(default_factory=dict)


class Codec(Spec, ABC):
    """An encoder of flat float32 buffers (n,), by its specification. Stateless: what one party keeps back is
    given and returned.

    Everywhere: :class:`CodecError` for a buffer of another dtype, shape or device, :class:`NotFiniteError`
    for one with a NaN or an infinity, :class:`WireError` for a payload that this codec did not make, each
    with the outputs untouched.
    """

    @property
    def keeps(self) -> tuple[str, ...]:
        """The names of what is kept back."""
        return ("residual",)

    @abstractmethod
    def contraction(self, n: int) -> float | None:
        """The bound d in E ||x - decode(encode(x))||^2 <= (1 - d) ||x||^2; None where there is none."""

    @abstractmethod
    def nbytes(self, n: int) -> int:
        """Exact payload bytes for ``n`` elements where the scheme fixes them, else a bound (header apart)."""

    def at(self, round_: int, party_id: int) -> Self:
        """This codec for one party's payload of one round: schedules and random streams depend on them."""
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
        payload, others = self._encode_on_device(inputs_of(x, kept, spare, self.keeps))
        return payload, {"residual": spare, **others}

    def _encode_on_device(self, inputs: Inputs) -> tuple[Payload, Kept]:
        with on_device(inputs.g):
            return self._encode(inputs)

    def _encode(self, inputs: Inputs) -> tuple[Payload, Kept]:
        """The payload, and what is to be kept back beside the residual. A codec has this method, or
        :meth:`encode` and :meth:`encode_keeping` of its own.
        """
        raise NotImplementedError

    def encode_sum(self, x: Buffer, e: Buffer, spare: Tensor, hints: Kept) -> Payload:
        """The payload of ``x + e`` (n,), of which nothing is kept. ``spare`` (n,): memory to work in, which
        the payload may share. ``hints``: what the last call like this found, at first nothing; makes this one
        quicker and never changes the payload.
        """
        g = as_array(x, "update")
        return self.encode(_sum(g, as_array(e, "second term"), as_output(spare, g.size, "spare")))

    def form_residual(self, kept: Kept) -> None:
        """Forms what ``kept`` holds back, so that its ``residual`` is it: decoded + residual = input + old
        residual. In place; the next call gives the same bits as without.
        """

    def settle(self, kept: Kept) -> None:
        """What :meth:`form_residual` was called in the first release."""
        self.form_residual(kept)

    @staticmethod
    @abstractmethod
    def read(payload: Payload, like: Array) -> Reading:
        """Checks every field of a payload with this codec's id, for a buffer of the size and on the device of
        ``like``. Raises :class:`WireError` for one that no codec of this kind can have made.

        On a GPU, call this method and use its result inside ``hpc_fl.backends.on_device(like)``.
        """

    @classmethod
    def decode(cls, payload: Payload, out: Buffer) -> None:
        """Writes the decoded buffer to ``out`` (n,)."""
        require_id(payload, cls.id, cls.name)
        array = output_of(payload, out)
        with on_device(array):
            cls.read(payload, array).into(array)

    @classmethod
    def accumulate(cls, payload: Payload, weight: float, out: Buffer) -> None:
        """out += weight * the decoded buffer, in one pass over what the payload holds."""
        require_id(payload, cls.id, cls.name)
        array = output_of(payload, out)
        with on_device(array):
            cls.read(payload, array).add(weight, array)


def inputs_of(x: Buffer, kept: Kept | None, spare: Tensor, names: tuple[str, ...]) -> Inputs:
    """Validate the arguments of :meth:`Codec.encode_keeping` and convert them to arrays.

    Of the state ``names`` only the residual is required, on the devices of ``x``. The other entries are
    small, may be on any device, and are missing after a resume with another split of the model.
    """
    if not isinstance(spare, Tensor):
        raise CodecError(f"spare: {type(spare).__name__} given, a torch tensor expected")
    g = as_array(x, "update")
    c = as_output(spare, g.size, "spare")
    together(g, c, "spare")
    if kept and not {"residual"} <= set(kept) <= set(names):
        raise CodecError(
            f"what was kept back by another codec: it holds {sorted(kept)}, this one keeps {sorted(names)}"
        )
    arrays = {name: as_array(tensor, name) for name, tensor in (kept or {}).items()}
    arrays = {name: array if name == "residual" else brought(array, g) for name, array in arrays.items()}
    e = arrays.get("residual")
    if kept and e is not None:
        if e.size != g.size:
            raise CodecError(f"residual: {e.size} elements, the update has {g.size}")
        together(g, e, "residual")
        if g.size and parts_of(spare)[0].data_ptr() == parts_of(kept["residual"])[0].data_ptr():
            raise CodecError(
                "spare: the memory of the residual, which must stay as it is; give another buffer"
            )
    return Inputs(g, e, c, arrays)


def require_decay(decay: float) -> None:
    """Raises :class:`CodecError` for a decay of what is kept back that is not above 0 and at most 1."""
    if not 0 < decay <= 1:
        raise CodecError(f"error feedback: decay = {decay} given; above 0 and at most 1 expected")


def faded(kept: Kept, decay: float) -> Kept:
    """What ``kept`` holds back, times ``decay``. The residual is changed in place: no payload shares it."""
    if decay == 1:
        return kept
    return {name: one.mul_(decay) if name == "residual" else one * decay for name, one in kept.items()}


def keep_rest(inputs: Inputs, codec: Codec, encode: Callable[[Array], Payload]) -> Payload:
    """The payload of g + e by ``encode``, for codecs without a kernel that writes what it leaves out to c."""
    if inputs.c is None:
        require_finite(inputs.g)
        return encode(inputs.g)
    c = _sum(inputs.g, inputs.e, inputs.c)
    payload = encode(c)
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
    """Raises :class:`NotFiniteError` for a NaN or an infinity."""
    if not all_finite(array):
        raise NotFiniteError("the update, or what was kept back of earlier ones, is not finite")
