"""Keeping a script's references to parameters valid across a run that splits its module."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from weakref import ReferenceType, WeakKeyDictionary, ref

from torch import nn

from hpc_fl.slots import replace_tensors

Factory = Callable[[], nn.Module]


class OriginalParameters:
    """The parameter objects that a script's modules had before they were split.

    Splitting replaces a module's parameters. An optimiser that the script made earlier would then update
    tensors that the module no longer uses. The references kept here are weak, so they hold no memory.
    """

    def __init__(self) -> None:
        self._by_module = WeakKeyDictionary[nn.Module, dict[str, ReferenceType[nn.Parameter]]]()

    def watch(self, factory: Factory | None) -> Factory | None:
        """Wrap a model function so that the parameters of its result are remembered, unless deferred."""
        return factory if factory is None or isinstance(factory, nn.Module) else partial(self._call, factory)

    def _call(self, factory: Factory) -> nn.Module:
        module = factory()
        if isinstance(module, nn.Module):
            self._by_module[module] = {name: ref(one) for name, one in _in_memory(module).items()}
        return module

    def restore(self, module: nn.Module) -> None:
        """Put the original parameters that are still referenced back into ``module``, with its values."""
        current, restored = dict(module.named_parameters()), {}
        for name, reference in self._by_module.pop(module, {}).items():
            original = reference()
            if original is not None and not original.is_meta and current.get(name, original) is not original:
                original.data = current[name].data
                restored[name] = original
        replace_tensors(module, restored)


def repeatable(factory: Factory | None) -> Factory | None:
    """Wrap a model function so that a module that it returns again has all its parameters again.

    A rank drops the layers of its party's other ranks. After a rank has died, ``lambda: module`` would
    therefore return a module with gaps. The wrapper keeps all parameters that are not deferred in memory.
    """
    if factory is None or isinstance(factory, nn.Module):
        return factory
    kept = WeakKeyDictionary[nn.Module, dict[str, nn.Parameter]]()

    def make() -> nn.Module:
        module = factory()
        if isinstance(module, nn.Module):
            replace_tensors(module, kept.setdefault(module, _in_memory(module)))
        return module

    return make


def _in_memory(module: nn.Module) -> dict[str, nn.Parameter]:
    """Return the ordinary parameters by name; deferred and uninitialised ones are subclasses."""
    return {name: one for name, one in module.named_parameters() if type(one) is nn.Parameter}
