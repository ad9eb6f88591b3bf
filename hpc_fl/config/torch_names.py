"""Validates optimiser and scheduler options by parsing the source of the installed torch.

Importing torch takes seconds, and a mistyped option must be rejected before any rank is started.
"""

from __future__ import annotations

import ast
import difflib
from collections.abc import Iterable, Mapping
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

_Arguments = dict[str, str]
"""The names of a constructor's arguments, with the source of their defaults, or "" where there is none."""

_OPTIMIZERS: Final = (
    "ASGD", "Adadelta", "Adafactor", "Adagrad", "Adam", "AdamW", "Adamax", "LBFGS", "Muon", "NAdam",
    "RAdam", "RMSprop", "Rprop", "SGD",
)  # fmt: skip
"""The supported optimisers. SparseAdam is missing because it needs sparse gradients."""

MATRIX_WISE: Final = frozenset(("Adafactor", "Muon", "LBFGS"))
"""Optimisers that need each parameter's matrix or each party's loss, and so cannot run under vmap."""

WARMUP_COSINE: Final = "warmup_cosine"
"""The name of the one schedule that hpc_fl adds to torch's."""

CYCLIC_SCHEDULES: Final = frozenset(("CyclicLR", "OneCycleLR"))
"""Schedules that also set the momentum, unless ``cycle_momentum`` is false."""

FUNCTION_ARGUMENTS: Final = ("lr_lambda", "scale_fn")
"""The arguments of torch's schedules that are functions."""

_NO_SCHEDULE: Final = frozenset(("ReduceLROnPlateau", "ChainedScheduler", "SequentialLR", "LRScheduler"))
"""Schedules that need a metric or other schedules."""


def check_options(module: str, name: str, options: Mapping[str, Any]) -> None:
    """Raise ValueError unless the torch ``module`` has a class ``name`` that accepts all ``options``."""
    if module == "torch.optim" and options.keys() <= set(optimizer_arguments(name)):
        return  # one file read instead of thirteen
    known = _optimizers() if module == "torch.optim" else _schedules()
    if name == "ReduceLROnPlateau":
        raise ValueError(
            "ReduceLROnPlateau needs a score, which a schedule does not get. Use LambdaLR with a function "
            "whose factor a callback lowers: see 'Decay on a plateau' in docs/train/model.md"
        )
    if name not in known:
        names = ", ".join(sorted(known))
        if hint := did_you_mean(name, known):
            raise ValueError(f"name {name!r} is unknown{hint} Expected one of {names}")
        raise ValueError(f"name {name!r} is not one of {names}")
    arguments = known[name]
    for option in options:
        if option not in arguments:
            problem = f"{name} has no argument {option!r}{did_you_mean(option, arguments)}"
            raise ValueError(then_allowed(problem, "; ", f"it has {', '.join(arguments)}"))


def default_rate(name: str) -> float:
    """Return the learning rate that ``torch.optim.<name>`` has by default."""
    return float(optimizer_arguments(name)["lr"])


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """Return the hint ``; did you mean 'x'?`` for the closest known name, or "" if none is close."""
    folded = {known_name.casefold(): known_name for known_name in known}
    match = difflib.get_close_matches(name.casefold(), list(folded), n=1, cutoff=0.6)
    return f"; did you mean {folded[match[0]]!r}?" if match else ""


def then_allowed(problem: str, separator: str, allowed: str) -> str:
    """Append what is ``allowed`` to a ``problem``, as a new sentence if that ends with a hint's question."""
    if problem.endswith("?"):
        return f"{problem} {allowed[0].upper()}{allowed[1:]}"
    return f"{problem}{separator}{allowed}"


@cache
def _optimizers() -> dict[str, _Arguments]:
    optimizers = {name: optimizer_arguments(name) for name in _OPTIMIZERS}
    return {name: arguments for name, arguments in optimizers.items() if arguments}


def optimizer_arguments(name: str) -> _Arguments:
    """Return the arguments of a torch.optim class, or none if the installed torch lacks it."""
    # The class Adam is in adam.py. Some files start with an underscore, as _muon.py does.
    files = [file for file in (name.lower(), f"_{name.lower()}") if (_optim_folder() / f"{file}.py").exists()]
    if files and name in _OPTIMIZERS:
        return _constructor_arguments(files[0]).get(name, {})
    return {}


@cache
def _schedules() -> dict[str, _Arguments]:
    classes = _constructor_arguments("lr_scheduler")
    usable = {
        name: arguments
        for name, arguments in classes.items()
        if not name.startswith("_") and name not in _NO_SCHEDULE and arguments
    }
    return usable | {WARMUP_COSINE: {"warmup": "0", "total_steps": "", "floor": "0.0"}}


@cache
def _optim_folder() -> Path:
    spec = find_spec("torch")
    if spec is None or not spec.submodule_search_locations:
        raise ValueError("PyTorch is not installed: pip install torch")
    return Path(spec.submodule_search_locations[0]) / "optim"


@cache
def _constructor_arguments(file: str) -> dict[str, _Arguments]:
    """Map each class in a file of torch/optim to its constructor's arguments after the first."""
    tree = ast.parse((_optim_folder() / f"{file}.py").read_text())

    classes = {}
    for node in tree.body:
        if not isinstance(node, ast.ClassDef):
            continue
        for item in node.body:
            if isinstance(item, ast.FunctionDef) and item.name == "__init__":
                classes[node.name] = _with_defaults(item.args)
    return classes


def _with_defaults(signature: ast.arguments) -> _Arguments:
    # ast lists the defaults of only the last positional arguments.
    required = [None] * (len(signature.args) - len(signature.defaults))
    defaults = [*required, *signature.defaults, *signature.kw_defaults]
    pairs = list(zip([*signature.args, *signature.kwonlyargs], defaults, strict=True))
    # The first two are self, and the parameters or the optimiser.
    return {argument.arg: "" if default is None else ast.unparse(default) for argument, default in pairs[2:]}
