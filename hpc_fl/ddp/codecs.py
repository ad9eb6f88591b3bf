"""The ``codec`` argument of :func:`hpc_fl.ddp.compress`, and its adaptation to each bucket."""

from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from math import prod
from typing import Any, Final, TypeAlias

from pydantic import TypeAdapter, ValidationError

from hpc_fl.collectives.factory import REDUCTIONS
from hpc_fl.compression import Codec, Identity
from hpc_fl.compression.four_bits import FOUR_BITS, spelled_out
from hpc_fl.compression.registry import CODECS, NAMES
from hpc_fl.compression.specs import SparsitySpec, Spec
from hpc_fl.config import codecs as sections
from hpc_fl.errors import CodecError

CodecLike: TypeAlias = Spec | str | Mapping[str, Any] | None
_NO_SHAPES: Final = ((1,),)
"""A placeholder for a low-rank codec's shapes, which :func:`for_bucket` replaces."""


def resolve_codec(given: CodecLike, n: int) -> Codec | None:
    """Return the codec for a model of ``n`` elements, or None for uncompressed gradients.

    Raises:
        CodecError: If ``given`` is no codec, has invalid options, or cannot be used in an allreduce.
    """
    if isinstance(given, str | Mapping):
        given = _from_section({"name": given} if isinstance(given, str) else dict(given))
    if given is None or type(given) is Identity:
        return None
    if not isinstance(given, Spec):
        raise CodecError(
            f"codec: {given!r} given; pass a codec such as 'fourbit' or TopK(ratio=0.01), or None"
        )

    codec = _for_model(given, n)
    collective = REDUCTIONS.get(codec.collectives[0])
    if collective is None or not collective.carries(codec):
        raise CodecError(
            f"codec: {codec.name} with these options cannot be summed shard by shard. Leave out segments "
            "(onebit takes block instead), or choose another codec."
        )
    return None if type(codec) is Identity else codec


def _from_section(options: dict[str, Any]) -> Codec:
    """Build a built-in codec from the keys of a configuration's ``exchange.codec`` section.

    Sparsifiers get the usual defaults. 1-bit has one scale per piece, as in earlier releases of ``compress``.
    """
    name = options.get("name")
    if name not in NAMES:
        raise CodecError(f"codec: name {name!r} given; one of {', '.join(NAMES)} expected")
    try:
        section: sections.CodecSection = TypeAdapter(sections.Codec).validate_python(options)
    except ValidationError as error:
        problems = "; ".join(
            f"{'.'.join(map(str, fault['loc']))}: {fault['msg']}" for fault in error.errors()
        )
        raise CodecError(f"codec: {problems}") from None
    if section.own_elements:
        raise CodecError("codec: personal needs a model per party, but DDP has one model. Leave it out.")
    if name == FOUR_BITS:
        section = section.model_copy(update=spelled_out(per_step=True))
    return section.make(CODECS, (1,), shapes=_NO_SHAPES)


def _for_model(spec: Spec, n: int) -> Codec:
    """Turn a specification into its codec, and a number ``k`` of the model's elements into a ratio."""
    options = {option.name: getattr(spec, option.name) for option in fields(spec) if option.init}
    changes: dict[str, Any] = {
        name: _for_model(inner, n) for name, inner in options.items() if isinstance(inner, Spec)
    }
    if isinstance(spec, SparsitySpec) and spec.k is not None:
        if not 0 < spec.k <= n:
            raise CodecError(f"{spec.name}: k = {spec.k} given; 1 to the model's {n} elements expected")
        changes |= {"k": None, "ratio": spec.k / n}
    if "lowrank" in spec.collectives:
        changes["shapes"] = _NO_SHAPES

    if isinstance(spec, Codec):
        return replace(spec, **changes) if changes else spec
    return CODECS[spec.name](**options | changes)


def for_bucket(codec: Codec, shapes: Sequence[tuple[int, ...]]) -> Codec:
    """Return ``codec`` with the shapes or segments of a bucket's tensors, if it has such an option."""
    tensors: dict[str, Any] = {"shapes": tuple(shapes), "segments": tuple(map(prod, shapes))}
    changes = {name: value for name, value in tensors.items() if getattr(codec, name, None)}
    return replace(codec, **changes) if changes else codec
