"""Find the Python values that a traced forward pass depends on, and notice when they change.

A trace records tensor operations. Whatever else ``forward`` reads becomes a constant in it: the mode of each
layer, attributes such as a dropout probability, global variables, and Python's or NumPy's random numbers.
"""

import pickle
import random
import sysconfig
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from threading import get_ident
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

import numpy as np
from torch import Tensor, nn

from hpc_fl.errors import TraceError
from hpc_fl.parallel.traced.snapshots import CopyCache, Snapshot, comparable, differences, layer_structure

_FRAMEWORKS: Final = frozenset(("builtins", "abc", "typing", "torch", "transformers", "peft", "hpc_fl"))
"""Installed packages that define layers, but whose variables are not a model's settings."""
_TORCH_ATTRIBUTES: Final = frozenset({*vars(nn.Module()), "_flat_weights", "_flat_weight_refs"}) - {
    "training"
}
"""The attributes in which torch keeps a layer's tensors, sublayers and hooks."""


class _NamedLayer(NamedTuple):
    path: str
    layer: nn.Module


class PythonState:
    """The Python values that a forward pass of ``module`` reads.

    One recorded pass finds the values. From then on, two snapshots tell whether any of them has changed::

        with state.record():
            ...  # The tracer calls state.begin(), the forward pass, and state.end().
        before = state.snapshot()
        ...
        is_stale = differences(before, state.snapshot())

    Attributes:
        changed: The labels of the values that the recorded pass read and then changed.
        stored: The labels of the attributes in which the pass left a differentiable tensor for its caller.
    """

    def __init__(self, module: nn.Module) -> None:
        self.changed: list[str] = []
        self.stored: set[str] = set()

        self._module = module
        classes = {base for layer in module.modules() for base in type(layer).__mro__}
        self._layer_packages = {base.__module__.partition(".")[0] for base in classes} - _FRAMEWORKS
        self._recording = False
        self._new_generators = 0
        self._watched_functions: set[FunctionType] = set()

        # The remaining fields hold labels, such as "encoder.dropout.p", or have them as keys.
        self._getters: dict[str, Callable[[], Any]] = {}
        self._when_first_read: Snapshot = {}
        self._written_attributes: set[str] = set()
        self._installed_variables: set[str] = set()

    def snapshot(self) -> Snapshot:
        """Return the current values, and the hooks and the kinds of tensors that each layer has."""
        layers = self._module.named_modules(remove_duplicate=False)
        structures = {f"the layer {path or 'model'}": layer_structure(layer) for path, layer in layers}
        return structures | self._current_values()

    def _current_values(self) -> Snapshot:
        cache: CopyCache = {}
        return {label: comparable(get(), cache) for label, get in self._getters.items()}

    def generators(self) -> Snapshot:
        """Return the states of the generators that are not reached through an attribute or a variable."""
        return {
            "the state of Python's random module": random.getstate(),
            "the state of numpy.random": pickle.dumps(np.random.get_state(legacy=False)),  # noqa: NPY002
            "a new Python or NumPy random generator": self._new_generators,
        }

    @contextmanager
    def counting_new_generators(self) -> Iterator[None]:
        """Let :meth:`generators` show that the operating system has seeded one, as for ``default_rng()``."""
        # NumPy gets its seeds through random._urandom. Python's generators call seed(None).
        original_urandom = vars(random)["_urandom"]
        original_seed = random.Random.seed
        thread = get_ident()  # Another thread, such as the best round's writer, may draw a token meanwhile.

        def counted_urandom(size: int) -> Any:
            if get_ident() == thread:
                self._new_generators += 1
            return original_urandom(size)

        def counted_seed(generator: random.Random, a: Any = None, version: int = 2) -> None:
            if a is None and get_ident() == thread:
                self._new_generators += 1
            original_seed(generator, a, version)

        vars(random)["_urandom"] = counted_urandom
        random.Random.seed = counted_seed  # type: ignore[method-assign, assignment]
        try:
            yield
        finally:
            vars(random)["_urandom"] = original_urandom
            random.Random.seed = original_seed  # type: ignore[method-assign]

    @contextmanager
    def record(self) -> Iterator[None]:
        """Note what this thread reads from the layers between :meth:`begin` and :meth:`end`.

        Like tracing, this patches all modules of the process. The caller undoes the pass.
        """
        with self.counting_new_generators(), self._intercepting_attributes():
            try:
                yield
            finally:
                self._recording = False

    def begin(self) -> None:
        """Mark the start of the pass within :meth:`record`; the tracer itself reads attributes before it."""
        self._when_first_read |= self.generators()
        self._watch_variables(type(self._module).forward)  # torch.fx takes it from the class
        for layer in self._module.modules():
            for hook in (*layer._forward_pre_hooks.values(), *layer._forward_hooks.values()):
                self._watch_variables(hook)
        self._recording = True

    def end(self) -> None:
        """Mark the end of the pass, and set :attr:`changed`."""
        self._recording = False
        changed = differences(self._when_first_read, self._current_values() | self.generators())
        # An installed package's variable that the pass changes is a cache or a counter, and no setting.
        self.changed = [label for label in changed if label not in self._installed_variables]
        for label in self._installed_variables.intersection(changed):
            del self._getters[label]
            del self._when_first_read[label]

    @contextmanager
    def _intercepting_attributes(self) -> Iterator[None]:
        """Patch ``nn.Module``, so that this thread's accesses to the layers' attributes are noted."""
        # The key is the id of a layer's dictionary, which a tracer's proxy shares with the real layer.
        layers = {
            id(vars(layer)): _NamedLayer(path or "model", layer)
            for path, layer in self._module.named_modules()
        }
        thread = get_ident()
        original_getattribute = object.__getattribute__
        original_setattr = nn.Module.__setattr__

        def recorded_layer(layer: nn.Module, name: str) -> _NamedLayer | None:
            """Return the real layer behind ``layer``, or None if this access is not to be recorded."""
            if not self._recording or get_ident() != thread:
                return None
            if name in _TORCH_ATTRIBUTES or name.startswith("__"):
                return None
            return layers.get(id(original_getattribute(layer, "__dict__")))

        def read(layer: nn.Module, name: str) -> Any:
            if owner := recorded_layer(layer, name):
                self._note_read(owner, name)
            return original_getattribute(layer, name)

        def write(layer: nn.Module, name: str, value: Any) -> None:
            if owner := recorded_layer(layer, name):
                self._note_write(owner, name, value)
            original_setattr(layer, name, value)

        nn.Module.__getattribute__ = read  # type: ignore[method-assign, assignment]
        nn.Module.__setattr__ = write  # type: ignore[method-assign, assignment]
        try:
            yield
        finally:
            # nn.Module had only inherited this method, so deleting the patch restores it.
            del nn.Module.__getattribute__
            nn.Module.__setattr__ = original_setattr  # type: ignore[method-assign]

    def _note_read(self, owner: _NamedLayer, name: str) -> None:
        """Watch an attribute, unless torch has registered it or the pass has written it first."""
        label = f"{owner.path}.{name}"
        # A stored tensor that the pass itself reads again was not left for the caller.
        self.stored.discard(label)
        attributes = vars(owner.layer)
        registered = any(name in attributes[registry] for registry in ("_parameters", "_buffers", "_modules"))
        if not registered and label not in self._written_attributes:
            self._watch(label, partial(_raw_attribute, owner.layer, name))

    def _note_write(self, owner: _NamedLayer, name: str, value: Any) -> None:
        label = f"{owner.path}.{name}"
        self._written_attributes.add(label)
        if isinstance(value, Tensor) and value.grad_fn is not None:
            self.stored.add(label)

    def _watch(self, label: str, get: Callable[[], Any], *, installed: bool = False) -> None:
        """Remember how to ``get`` a value, and what it is now. A function's variables are watched too."""
        if label in self._getters:
            return
        if installed:
            self._installed_variables.add(label)
        self._getters[label] = get
        self._when_first_read[label] = comparable(get())
        self._watch_variables(get())

    def _watch_variables(self, value: Any) -> None:
        """If ``value`` is a function in the user's files or a layer's package, watch its outer variables."""
        function = _plain_function(value)
        if function is None or function in self._watched_functions:
            return
        self._watched_functions.add(function)
        self._watch_variables(vars(function).get("__wrapped__"))

        namespace = function.__globals__
        is_foreign = _is_installed(function.__code__.co_filename) and not self._is_model_code(namespace)
        is_tracer = namespace.get("__package__") == __package__
        if not is_foreign and not is_tracer:
            self._watch_globals(function)
            self._watch_closure(function)

    def _watch_globals(self, function: FunctionType) -> None:
        """Watch the names that the code may read from its globals, or from a module that it imports."""
        names = _names_in(function.__code__)
        namespaces = [function.__globals__]
        for name in names:
            value = function.__globals__.get(name)
            if isinstance(value, ModuleType) and self._is_model_code(vars(value)):
                namespaces.append(vars(value))

        for namespace in namespaces:
            installed = _is_installed(namespace.get("__file__") or "")
            for name in sorted(names & namespace.keys()):
                label = f"the variable {namespace.get('__name__')}.{name}"
                self._watch(label, partial(namespace.get, name), installed=installed)

    def _watch_closure(self, function: FunctionType) -> None:
        code = function.__code__
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            # The number tells apart the closures of one function, each of which has its own variables.
            label = f"the variable {name} of {function.__qualname__} (#{len(self._watched_functions)})"
            self._watch(label, partial(_cell_contents, cell), installed=_is_installed(code.co_filename))

    def _is_model_code(self, namespace: dict[str, Any]) -> bool:
        """Return whether these are the globals of a local file, or of a package that defines a layer."""
        file = namespace.get("__file__")
        package = str(namespace.get("__name__")).partition(".")[0]
        return file is not None and (package in self._layer_packages or not _is_installed(file))


def changing_state_error(labels: Sequence[str]) -> TraceError:
    """Return the error for a forward pass that changes the Python values ``labels`` in every call."""
    return TraceError(
        f"its forward pass changes {' and '.join(labels[:3])}",
        "The stages replay its tensor operations without running its Python code. Draw random numbers from "
        "torch's default generator and use them as tensors, as in x * (torch.rand(()) < p). Keep other state "
        "in a buffer (register_buffer), or change it between steps.",
    )


def _plain_function(value: Any) -> FunctionType | None:
    """Return the function that ``value`` is, or that a property, a method or a partial wraps."""
    for attribute in ("fget", "__func__", "func"):
        if isinstance(value, property | MethodType | staticmethod | classmethod | partial):
            value = getattr(value, attribute, value)
    return value if isinstance(value, FunctionType) else None


def _raw_attribute(layer: nn.Module, name: str) -> Any:
    """Return an attribute of a layer or of its class, without calling a property."""
    attributes = vars(layer)
    return attributes[name] if name in attributes else getattr(type(layer), name, None)


def _cell_contents(cell: CellType) -> Any:
    with suppress(ValueError):  # The variable has no value yet.
        return cell.cell_contents


def _names_in(code: CodeType) -> set[str]:
    """Return the global names and attribute names that the code or a function nested in it uses."""
    nested_names = (_names_in(constant) for constant in code.co_consts if isinstance(constant, CodeType))
    return set(code.co_names).union(*nested_names)


def _is_installed(file: str) -> bool:
    standard_library = sysconfig.get_path("stdlib"), "<frozen"
    return "site-packages" in file or "dist-packages" in file or file.startswith(standard_library)
