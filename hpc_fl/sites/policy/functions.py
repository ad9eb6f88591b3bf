"""Checks the ``package.module:function`` names that another rank's configuration would call at a site.

Names are checked first, without any import. Only if all pass are the modules imported, to see what the names
stand for: the site's own module may export a function of the standard library.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, Final

from hpc_fl.config.functions import FUNCTION_NAME, import_function, search_working_directory
from hpc_fl.config.torch_names import FUNCTION_ARGUMENTS
from hpc_fl.engine.agreement.conflict import Conflict
from hpc_fl.errors import ConfigError
from hpc_fl.sites.policy.components import is_component, is_extension_component, may_import
from hpc_fl.sites.policy.origins import origin_of
from hpc_fl.sites.policy.paths import arguments_in

_FUNCTION_KEYS: Final = (
    "training.loss",
    "training.local",
    "training.server",
    "evaluate.function",
    *(f"training.schedule.{key}" for key in FUNCTION_ARGUMENTS),
)
_REMEDY: Final = "To allow it, list it under functions in this site's policy"


@dataclass(frozen=True)
class Reference:
    """A function that a configuration names.

    Attributes:
        section: The section or key that calls it, such as ``model`` or ``training.loss``.
        name: ``package.module:function``.
        in_arguments: Whether the name is an argument, which the called function may import in turn.
    """

    section: str
    name: str
    in_arguments: bool = False

    @property
    def module(self) -> str:
        """The name of the module."""
        return self.name.partition(":")[0]


def references_in(values: Mapping[str, Any]) -> list[Reference]:
    """Return the functions that the leaves of a configuration name, including those in arguments."""
    references = []
    for key, value in values.items():
        # ``args`` is empty unless the key is an argument of a function, as in model.args.width.
        section, args, _ = key.partition(".args.")
        names = []
        if key == "exchange.transforms":
            names = [transform["name"] for transform in value]
        elif key == "evaluate.metrics":
            names = list(value.values())
        elif (key in _FUNCTION_KEYS and value) or (key.endswith(".name") and not args):
            section = key.removesuffix(".name")
            names = [value]
        # A name without a colon is that of a built-in choice.
        references += [Reference(section, name) for name in names if ":" in name]
        references += [
            Reference(section, text, in_arguments=True)
            for text in arguments_in(key, value)
            if _names_code(text)
        ]
    return list(dict.fromkeys(references))


def _names_code(text: str) -> bool:
    """Return whether an argument's text has the form ``module:name``, and that package exists here."""
    module, _, attributes = text.partition(":")
    if not FUNCTION_NAME.fullmatch(f"{module}:{attributes.partition('.')[0]}"):
        return False
    search_working_directory()
    return origin_of(module.partition(".")[0]) != "missing"


def unlisted(references: Iterable[Reference], patterns: Sequence[str] | None) -> Iterator[Conflict]:
    """Yield a conflict for each function that a policy's ``functions`` do not include."""
    if patterns is not None:
        for reference in references:
            if not any(fnmatchcase(reference.name, pattern) for pattern in patterns or ()):
                yield Conflict(reference.section, f"the policy's functions do not include {reference.name}")


def untrusted(
    references: Iterable[Reference], site_references: Collection[Reference], listed: Collection[str]
) -> list[Reference]:
    """Return the references that the site has named neither in its settings nor, exactly, in its policy."""
    return [
        reference
        for reference in references
        if reference not in site_references and reference.name not in listed
    ]


def refused_names(references: Iterable[Reference]) -> Iterator[Conflict]:
    """Yield a conflict for each function that can be refused without importing anything."""
    for reference in references:
        search_working_directory()
        origin = origin_of(reference.module)
        is_extension = origin == "extension"
        if origin == "missing":
            reason = f"this site has no module {reference.module}, which {reference.name} needs"
            yield Conflict(reference.section, reason)
        elif origin != "own" and not may_import(reference.section, reference.module, extension=is_extension):
            yield _not_a_component(reference)


def refused_objects(references: Iterable[Reference]) -> Iterator[Conflict]:
    """Import functions that :func:`refused_names` has passed, and yield a conflict for each non-component."""
    for reference in references:
        try:
            definition = _definition(import_function(reference.name, reference.section))
        except ConfigError as error:
            yield Conflict(reference.section, str(error).removeprefix(f"{reference.section}: "))
            continue
        # What counts is where the object was defined, and not the module through which it was named.
        module = getattr(definition, "__module__", None)
        origin = origin_of(module) if module else "library"
        if origin == "own":
            continue
        if origin == "extension" and is_extension_component(reference.section, definition):
            continue
        imported_by_site = origin_of(reference.module) != "library"
        if not is_component(reference.section, definition, imported_by_site=imported_by_site):
            yield _not_a_component(reference)


def _definition(target: Any) -> Any:
    """Return the function or class whose code runs when ``target`` is called."""
    while isinstance(target, partial):
        target = target.func
    if inspect.isclass(target) or inspect.isroutine(target):
        return target
    return _definition(target.__wrapped__) if hasattr(target, "__wrapped__") else type(target)


def _not_a_component(reference: Reference) -> Conflict:
    return Conflict(
        reference.section,
        f"{reference.name} is neither this site's own code nor a library's component for this key. {_REMEDY}",
    )
