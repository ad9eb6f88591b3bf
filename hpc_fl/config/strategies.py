"""The ``strategy`` section, with one section class generated from each strategy's specification."""

from __future__ import annotations

from dataclasses import fields
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal

from pydantic import create_model

from hpc_fl.config.section import Custom, Named, one_of
from hpc_fl.config.yaml_loader import Text
from hpc_fl.strategies.specs import SPECS, StrategySpec


class StrategySection(Named):
    """A strategy's name and options. ``spec`` declares its properties, and is generic for user code."""

    spec: ClassVar[type[StrategySpec]] = StrategySpec

    @property
    def is_plain_mean(self) -> bool:
        """Whether the strategy only averages, with its default options."""
        return self.spec.only_averages and self == type(self)(name=self.name)


class CustomStrategy(Custom, StrategySection):
    """A subclass of ``hpc_fl.strategies.Strategy`` or, with a topology, of ``Decentralised``, or a function
    that makes one.
    """


def _section(kind: type[Any]) -> Any:
    """Build the section class whose keys are a strategy's options, with their limits and defaults."""
    replaced_types: dict[Any, Any] = {str | None: Text | None}
    keys: dict[str, Any] = {
        option.name: (replaced_types.get(option.type, option.type), option.default) for option in fields(kind)
    }
    keys = {"name": (Literal[kind.name], kind.name), **keys}
    section = create_model(kind.name, __base__=StrategySection, __doc__=kind.__doc__, **keys)
    section.spec = kind
    section.made_by = f"strategies.{kind.made_by}"
    return section


SECTIONS: Final[dict[str, Any]] = {name: _section(kind) for name, kind in SPECS.items()}
FedAvg: Final[Any] = SECTIONS["fedavg"]

if TYPE_CHECKING:
    Strategy = StrategySection
else:
    Strategy = one_of("fedavg", *SECTIONS.values(), CustomStrategy)
