"""The ``exchange.codec`` section, with one section class generated from each codec's specification."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import MISSING, Field, dataclass, fields
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, Self, cast, get_args

import pydantic
from pydantic import AfterValidator, create_model, model_validator

from hpc_fl.compression import limits, specs
from hpc_fl.compression.defaults import AUTO_BLOCK, SECTION, UNROTATED
from hpc_fl.compression.four_bits import FOUR_BITS, spelled_out
from hpc_fl.compression.specs import SPECS, Spec
from hpc_fl.config.section import Custom, Named, Section, one_of
from hpc_fl.core.limits import Count
from hpc_fl.errors import CodecError

_PERSONAL: Final = "personal"
_PERSONAL_MEANING: Final = (
    "Each party keeps its own model, and sends and receives only the selected elements. This replaces error "
    "feedback."
)


@dataclass(frozen=True)
class _Auto(Spec):
    """Choose ``identity``, ``bf16`` or ``fourbit`` by measuring the network and the kernels.

    The measurement takes less than a second at the start. Where other settings rule out ``fourbit``,
    ``onebit`` takes its place. The choice is printed and stored in the run's ``config.yaml``.
    ``hpc-fl bench collectives --tune`` shows the estimates.
    """

    name = "auto"
    collectives = ("auto",)
    mixers = ()


@dataclass(frozen=True)
class _Own(Spec):
    """The placeholder specification of a user's codec, whose properties are unknown until it is built.

    Checking a configuration imports no user code. Every collective that calls the codec is therefore
    accepted here, and the run checks the choice against the built codec.
    """

    name = "own"
    collectives = ("allgather", "sharded", "sparse", "vote", "linear", "lowrank")
    mixers = ("choco", "squeeze", "direct")


class CodecSection(Named):
    """A codec's name and options."""

    @model_validator(mode="wrap")
    @classmethod
    def _default_ratio(cls, given: Any, validate: Callable[[Any], Self]) -> Self:
        """Fill in a sparsifier's default ratio before validation. Keys that the user has given win."""
        if "ratio" not in cls.model_fields or not isinstance(given, dict):
            return validate(given)
        defaults = SECTION.options(cls.model_fields["name"].default, given)
        section = validate(defaults | given)
        section.model_fields_set.difference_update(defaults)  # They yield to a resumed run's values.
        return section

    @model_validator(mode="after")
    def _check_options(self) -> Self:
        if any(isinstance(part, CodecSection) and part.own_elements for part in self.options().values()):
            raise ValueError("personal: set it on the chain itself, not on the chain's sparsifier")
        if any(isinstance(part, CodecSection) and part.rotates for part in self.options().values()):
            raise ValueError("values.block: got 'auto', but a chain does not rotate. Give a number or null.")
        try:
            spec = self.spec  # refuses options that do not go together
        except CodecError as error:
            raise ValueError(str(error)) from error
        if isinstance(spec, specs.QsgdSpec):
            # Nearest rounding has replaced the default by its fixed block. An unset key stays unset.
            vars(self)["block"] = spec.block
        return self

    def options(self) -> dict[str, Any]:
        """Return the codec's arguments: every key but the name and ``personal``."""
        return {key: value for key, value in super().options().items() if key != _PERSONAL}

    @property
    def own_elements(self) -> bool:
        """Whether ``personal`` is set: parties keep their own models and exchange selected elements."""
        return bool(getattr(self, _PERSONAL, False))

    @property
    def rotates(self) -> bool:
        """Whether this is 1-bit with ``block: auto``."""
        return getattr(self, "block", None) == AUTO_BLOCK

    def unrotated(self) -> Self:
        """Return this section with plain blocks in place of rotated 1-bit."""
        return self.with_defaults({"block": UNROTATED.block}) if self.rotates else self

    @property
    def spec(self) -> Spec:
        """The codec's specification with these options, which needs neither NumPy nor torch."""
        # No model exists yet, so a single tensor of one element stands in for it.
        return self.make(_KINDS, segments=(1,))

    def make[S: Spec](self, kinds: Mapping[str, type[S]], segments: specs.Segments, **run: Any) -> S:
        """Instantiate the codec, or its specification, with this section's options.

        Args:
            kinds: The classes by codec name: either the codecs or their specifications.
            segments: The lengths of the model's tensors.
            **run: Values of the run, each passed only to codecs that have a field of that name.

        Raises:
            CodecError: If the options conflict.
        """

        def convert(key: str, option: Any) -> Any:
            if isinstance(option, CodecSection):
                return option.make(kinds, segments, **run)
            if isinstance(option, WarmUp):
                return limits.WarmUp(**option.model_dump())
            if key == "segments":  # The key is a flag, but the codec takes the tensors' lengths.
                return segments if option else None
            return option

        kind = kinds[self.name]
        if self.rotates:
            if self.options()["segments"]:
                raise CodecError("onebit: give either segments or block")
            one_bit = cast(type[specs.OneBitSpec], kind)
            return cast(S, one_bit.rotated())

        field_names = {option.name for option in fields(kind)}
        arguments = {key: convert(key, option) for key, option in self.options().items()}
        run_arguments = {key: value for key, value in run.items() if key in field_names}
        return kind(**arguments, **run_arguments)


class CustomCodec(Custom, CodecSection):
    """A function that returns an object with the methods of ``hpc_fl.compression.Codec``."""

    @property
    def spec(self) -> Spec:
        """A placeholder. The built codec is asked whether it needs error feedback."""
        return _Own()


FourBit: Final = Named.plain(
    FOUR_BITS,
    "4 bits per element (4bit), the first choice. Short for ``qsgd`` with ``width: 4`` and "
    "``rounding: nearest``.",
)


def _one_of_codecs(default: str, *sections: type[Named]) -> Any:
    """Return the field type for a choice among codecs, in which ``fourbit`` becomes its long spelling."""

    def spell_out(section: Named) -> Any:
        if not isinstance(section, FourBit):
            return section
        keys = spelled_out()
        return SECTIONS[keys["name"]](**keys)

    return Annotated[one_of(default, *sections), AfterValidator(spell_out)]


def _section_class(kind: type[Spec]) -> type[CodecSection]:
    """Build the section class whose keys are a codec's options, with their limits and defaults."""
    # Each key is defined by pydantic's pair (type, default).
    keys: dict[str, Any] = {
        option.name: _KEY_OVERRIDES.get(option.name) or _key_definition(option) for option in fields(kind)
    }
    if kind.selects and not kind.linear:  # selects by magnitude, not at random
        keys[_PERSONAL] = bool, pydantic.Field(False, description=_PERSONAL_MEANING)
    if kind.has_rotated_form:
        block_type = keys["block"][0]
        keys["block"] = block_type | Literal["auto"], None
    keys = {"name": (Literal[kind.name], kind.name), **keys}
    return create_model(kind.__name__, __base__=CodecSection, __doc__=kind.__doc__, **keys)


def _key_definition(option: Field[Any]) -> tuple[Any, Any]:
    """Return the pydantic (type, default) pair for a codec's option."""
    if isinstance(option.default, Spec):  # The option is itself a codec, as a chain's parts are.
        default_name = option.default.name
        choices = [SECTIONS[kind.name] for kind in get_args(option.type)]
        if specs.QsgdSpec in get_args(option.type):
            choices.append(FourBit)
        return _one_of_codecs(default_name, *choices), SECTIONS[default_name]()
    default = ... if option.default is MISSING else option.default  # To pydantic, ... means required.
    return option.type, default


_warm_up: dict[str, Any] = {option.name: (option.type, option.default) for option in fields(limits.WarmUp)}
WarmUp = create_model("WarmUp", __base__=Section, __doc__=limits.WarmUp.__doc__, **_warm_up)
_KEY_OVERRIDES: Final[dict[str, tuple[Any, Any]]] = {
    "k": (Count | None, None),  # k = 0 would send nothing
    "segments": (bool, False),  # true stands for the model's tensor lengths
    "schedule": (WarmUp | None, None),
}
_KINDS: Final[dict[str, type[Spec]]] = {**SPECS, _Auto.name: _Auto}
SECTIONS: Final[dict[str, Any]] = {}
for _name, _kind in _KINDS.items():  # a chain's options are the sections of earlier codecs
    SECTIONS[_name] = _section_class(_kind)

if TYPE_CHECKING:
    Codec = CodecSection
else:
    Codec = _one_of_codecs("identity", FourBit, *SECTIONS.values(), CustomCodec)
