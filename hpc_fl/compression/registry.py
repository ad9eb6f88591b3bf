"""The registry of built-in codecs, and decoding by the codec id in a payload's header."""

from collections.abc import Iterable, Sequence
from dataclasses import MISSING, fields
from pkgutil import resolve_name
from typing import Final

from hpc_fl.compression.codec import Buffer, Codec
from hpc_fl.compression.defaults import GOSSIP, UNROTATED
from hpc_fl.compression.four_bits import FOUR_BITS, spelled_out
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.rotated_signs import RotatedOneBit
from hpc_fl.compression.signs import OneBit
from hpc_fl.compression.sparse import TopK
from hpc_fl.compression.specs import SPECS
from hpc_fl.errors import CodecError, WireError

CODECS: Final[dict[str, type[Codec]]] = {
    name: resolve_name(f"{__package__}.{spec.made_by}") for name, spec in SPECS.items()
}
"""The built-in codec classes by configuration name."""
NAMES: Final = (*CODECS, FOUR_BITS)
"""The names by which a script selects a codec."""
BUILT_IN: Final[tuple[type[Codec], ...]] = (*CODECS.values(), RotatedOneBit)


def _by_id(codecs: Iterable[type[Codec]]) -> dict[int, type[Codec]]:
    """Index the codecs by their id in a payload's header. Raise CodecError if two share one."""
    by_id: dict[int, type[Codec]] = {}
    for codec in codecs:
        if (other := by_id.setdefault(codec.id, codec)) is not codec:
            raise CodecError(
                f"{other.__name__} and {codec.__name__} both have the id {codec.id}. Give the new codec an "
                "id that docs/algorithms/codecs.md does not list."
            )
    return by_id


_BY_ID: Final = _by_id(BUILT_IN)


def named_codec(
    given: Codec | str | None,
    shapes: Iterable[Sequence[int]] = ((1,),),
    *,
    gossips: bool = False,
    per_step: bool = False,
) -> Codec | None:
    """Return the codec of a name, with the defaults of a script. A codec, or None, is returned as it is.

    Args:
        given: A codec, its name, or None for float32.
        shapes: The shapes of the buffer's tensors, for ``"lowrank"``. The default is a placeholder.
        gossips: Whether the codec encodes a model for its neighbours.
        per_step: Whether the codec encodes the gradients of each step.

    Raises:
        CodecError: If no codec has this name, or the codec has an option without a default.
    """
    if not isinstance(given, str):
        return given
    if given not in NAMES:
        raise CodecError(f"codec: got {given!r}, expected a codec or one of {', '.join(NAMES)}")
    if given == FOUR_BITS:
        keys = spelled_out(per_step=per_step)
        return CODECS[keys.pop("name")](**keys)

    kind = CODECS[given]
    options = (GOSSIP if gossips else UNROTATED).options(given, {})
    for option in fields(kind):
        if option.name == "shapes":
            options["shapes"] = tuple(map(tuple, shapes))
        elif option.default is MISSING:
            call = f"hpc_fl.compression.{kind.__name__}({option.name})"
            raise CodecError(f"codec: {given!r} has no default for {option.name}. Pass {call}.")
    return None if kind.sends_float32 else kind(**options)


def with_sign_blocks(codec: Codec) -> Codec:
    """Give a bare ``OneBit()`` the block size that ``"onebit"`` has in a script. Leave other codecs alone."""
    return OneBit(**UNROTATED.options(OneBit.name, {})) if codec == OneBit() else codec


def decode(payload: Payload, out: Buffer) -> None:
    """Overwrite ``out`` with the decoded payload of any built-in codec.

    Args:
        payload: The payload.
        out: A contiguous float32 buffer of ``payload.n`` elements, on any device.

    Raises:
        WireError: If the payload is invalid, of an unknown codec or for another size. ``out`` is unchanged.
        CodecError: If ``out`` is not a flat, writable float32 buffer.
    """
    _codec_of(payload).decode(payload, out)


def accumulate(payload: Payload, weight: float, out: Buffer) -> None:
    """Add ``weight`` times the decoded payload of any built-in codec to ``out``.

    Args:
        payload: The payload.
        weight: The factor of the decoded values.
        out: A contiguous float32 buffer of ``payload.n`` elements, on any device.

    Raises:
        WireError: If the payload is invalid, of an unknown codec or for another size. ``out`` is unchanged.
        CodecError: If ``out`` is not a flat, writable float32 buffer.
    """
    _codec_of(payload).accumulate(payload, weight, out)


def _codec_of(payload: Payload) -> type[Codec]:
    if payload.codec not in _BY_ID:
        raise WireError(f"payload of codec {payload.codec}; known are {sorted(_BY_ID)}")
    return _BY_ID[payload.codec]


def needs_cupy(codec: Codec | type[Codec]) -> bool:
    """Return whether a codec, or a class with its defaults, has kernels that torch cannot replace."""
    kind = codec if isinstance(codec, type) else type(codec)
    has_torch_kernels = kind in (TopK, OneBit) or (isinstance(codec, Codec) and codec.rounds_to_nearest)
    return kind.uses_kernels and not has_torch_kernels
