"""The models, losses, metrics and other components of libraries that another rank may name at a site.

An extension is an installed package that builds on torch and that hpc_fl does not require. It may supply only
models, losses and metrics, which are the sections whose libraries include ``_MODULES``.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pkgutil import resolve_name
from typing import Any, Final

from hpc_fl.core.signatures import signature


@dataclass(frozen=True)
class _Library:
    """Components of one kind in one library.

    Attributes:
        packages: The packages that define them, also by the former paths that stored configurations have.
            Importing these has no side effect.
        accepts: Whether an object that is defined there is such a component.
        exported_by: Further modules, without their submodules, through which they may be named.
    """

    packages: tuple[str, ...]
    accepts: Callable[[Any], bool]
    exported_by: tuple[str, ...] = ()

    def contains(self, module: str) -> bool:
        return any(f"{module}.".startswith(f"{package}.") for package in self.packages)


def _derives_from(*bases: str) -> Callable[[Any], bool]:
    return lambda candidate: (
        isinstance(candidate, type) and issubclass(candidate, tuple(map(resolve_name, bases)))
    )


def _has_argument(position: int, name: str) -> Callable[[Any], bool]:
    """Return a test for functions whose parameter at ``position`` is called ``name``."""

    def accepts(candidate: Any) -> bool:
        with suppress(ValueError, IndexError):
            return inspect.isfunction(candidate) and list(signature(candidate).parameters)[position] == name
        return False

    return accepts


_IS_MODULE: Final = _derives_from("torch.nn:Module")
_MODULES: Final = _Library(("torch.nn.modules",), _IS_MODULE, ("torch.nn",))
_MODELS: Final = (_MODULES, _Library(("hpc_fl.models",), _has_argument(0, "input_shape")))
_TORCHMETRICS_FUNCTIONS: Final = _Library(
    ("torchmetrics.functional.classification", "torchmetrics.functional.regression"),
    _has_argument(1, "target"),
    ("torchmetrics.functional",),
)
_LIBRARIES: Final[Mapping[str, tuple[_Library, ...]]] = {
    "model": _MODELS,
    "student.model": _MODELS,
    "training.loss": (
        _MODULES,
        _Library(("torch.nn.functional",), _has_argument(1, "target")),
        _TORCHMETRICS_FUNCTIONS,
    ),
    "evaluate.metrics": (
        _MODULES,
        _Library(("torch.nn.functional",), _has_argument(1, "target")),
        _Library(("torchmetrics.classification", "torchmetrics.regression"), _IS_MODULE, ("torchmetrics",)),
        _TORCHMETRICS_FUNCTIONS,
        _Library(("sklearn.metrics",), _has_argument(0, "y_true")),
    ),
    "strategy": (
        _Library(
            ("hpc_fl.strategies",),
            _derives_from("hpc_fl.strategies:Strategy", "hpc_fl.strategies:Decentralised"),
        ),
    ),
    "exchange.codec": (_Library(("hpc_fl.compression",), _derives_from("hpc_fl.compression:Codec")),),
    "exchange.aggregator": (
        _Library(("hpc_fl.exchange.robust",), lambda candidate: isinstance(candidate, type)),
    ),
    "exchange.transforms": (
        _Library(("hpc_fl.privacy",), lambda candidate: _is_class_with(candidate, "per_party")),
    ),
    "exchange.topology": (_Library(("hpc_fl.gossip.topology",), _has_argument(0, "size")),),
}
"""The libraries of each section that can name a function."""


def _is_class_with(candidate: Any, method: str) -> bool:
    return isinstance(candidate, type) and hasattr(candidate, method)


def may_import(section: str, module: str, *, extension: bool) -> bool:
    """Return whether a library's or an extension's module may be imported to look for a component."""
    libraries = _LIBRARIES.get(section, ())
    if any(part.startswith("__") or part == "tests" for part in module.split(".")):
        return False
    if extension:
        return _MODULES in libraries
    return any(library.contains(module) or module in library.exported_by for library in libraries)


def is_extension_component(section: str, candidate: Any) -> bool:
    """Return whether an extension's function or class is the model, loss or metric of ``section``."""
    libraries = _LIBRARIES.get(section, ())
    if _MODULES not in libraries:
        return False
    if not inspect.isfunction(candidate):
        return _IS_MODULE(candidate)
    if libraries is _MODELS:
        return _has_argument(0, "input_shape")(candidate) or _refers_to_modules(inspect.unwrap(candidate))
    # A loss or a metric gets outputs and targets, and no argument from the configuration.
    parameters = signature(candidate).parameters.values()
    return sum(parameter.default is parameter.empty for parameter in parameters) == 2


def _refers_to_modules(function: Any) -> bool:
    """Return whether a function's code names ``nn`` or a module class, as that of a model's factory does."""
    names = function.__code__.co_names if inspect.isfunction(function) else ()
    return "nn" in names or any(_IS_MODULE(function.__globals__.get(name)) for name in names)


def is_component(section: str, candidate: Any, *, imported_by_site: bool) -> bool:
    """Return whether a library's function or class is a component of the kind that ``section`` needs.

    ``imported_by_site`` says that the site's own module, or an extension, exports it. Any ``nn.Module``
    class then counts.
    """
    libraries = _LIBRARIES.get(section, ())
    module = getattr(candidate, "__module__", None) or ""
    if imported_by_site and _MODULES in libraries and _IS_MODULE(candidate):
        return True
    return any(library.contains(module) and library.accepts(candidate) for library in libraries)
