"""The base classes of configuration sections, and the choice of a component by name."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Annotated, Any, ClassVar, Literal, Self, Union, get_args

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Discriminator,
    Tag,
    create_model,
    field_validator,
)

from hpc_fl.config.functions import FUNCTION_NAME
from hpc_fl.config.values import yaml_values
from hpc_fl.config.yaml_loader import AnyValue
from hpc_fl.core.limits import LARGEST_INTEGER


class Section(BaseModel):
    """A frozen part of a configuration; unknown keys are refused.

    The docstring below a field is the key's meaning, and a component's docstring is the component's. The
    tables of docs/reference/configuration.md are generated from them.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)

    def tree(self) -> dict[str, Any]:
        """Return all keys as nested mappings of YAML's types, in which a user's arguments are unchanged."""
        return dict(yaml_values(self.model_dump()))

    def with_defaults(self, defaults: Mapping[str, Any]) -> Self:
        """Return a copy with these values, which count as unset, and so yield to a resumed run's."""
        copy = self.model_copy(update=defaults)
        copy.model_fields_set.difference_update(defaults)
        return copy

    @field_validator("*")
    @classmethod
    def _check_fits_int64(cls, value: Any) -> Any:
        if isinstance(value, int) and value > LARGEST_INTEGER:
            raise ValueError(f"got {value}, expected at most {LARGEST_INTEGER}")
        return value


class Named(Section):
    """A section that selects a component by ``name``. Its other keys are that component's arguments.

    Attributes:
        made_by: The component's class as ``module:Class`` within hpc_fl. It is empty if the component's
            package has a function with the component's name.
    """

    name: Any
    made_by: ClassVar[str] = ""

    def options(self) -> dict[str, Any]:
        """Return the component's arguments: every key but the name."""
        declared = {key: getattr(self, key) for key in type(self).model_fields if key != "name"}
        return declared | (self.model_extra or {})

    @classmethod
    def plain(cls, name: str, doc: str, made_by: str = "") -> Any:
        """Create a subclass for the component ``name`` that adds no keys."""
        keys: dict[str, Any] = {"name": (Literal[name], name)}
        section = create_model(name, __base__=cls, __doc__=doc, **keys)
        section.made_by = made_by or cls.made_by
        return section


def _check_function(text: str) -> str:
    if not FUNCTION_NAME.fullmatch(text):
        raise ValueError("own code is named as package.module:function")
    return text


FunctionName = Annotated[str, AfterValidator(_check_function)]
"""A user's function, ``package.module:function``."""


class Custom(Named):
    """A component from the user's own code: ``name: package.module:function``, called with ``args``."""

    name: FunctionName
    """Your function or class."""
    args: dict[str, AnyValue] = {}
    """Its keyword arguments."""


def one_of(default: str, *sections: type[Named]) -> Any:
    """Return the field type for a choice among ``sections``, discriminated by ``name``.

    A missing name means ``default``. A bare string stands for ``{name: string}``, and a name with a colon
    selects the user's own function.
    """

    def tag(value: Any) -> str:
        name = value.get("name", default) if isinstance(value, dict) else getattr(value, "name", None)
        return "custom" if isinstance(name, str) and ":" in name else str(name)

    members = tuple(Annotated[section, Tag(name_of(section))] for section in sections)
    return Annotated[(Union[(*members,)], Discriminator(tag), BeforeValidator(expand))]


def name_of(section: type[BaseModel]) -> str:
    """Return the name that selects a section: "custom" for user code, or "" if it is not a choice."""
    name_field = section.model_fields.get("name")
    if issubclass(section, Custom):
        return "custom"
    return "" if name_field is None else str(name_field.default)


def sections_in(annotation: Any) -> Iterator[type[BaseModel]]:
    """Yield the section classes within a type annotation, looking inside unions and ``Annotated``."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for inner in get_args(annotation):
        yield from sections_in(inner)


def expand(value: Any) -> Any:
    """Expand a bare string into ``{"name": string}``, and return any other value unchanged."""
    return {"name": value} if isinstance(value, str) else value


Rule = Literal["mean", "local", "constant"]
