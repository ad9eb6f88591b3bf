"""Finds the layers that initialise their weights again, because a local function's attributes are undone."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from inspect import getattr_static
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.trials.first_call import InitialWeights
from hpc_fl.models.trials.object_state import UNSET, Place
from hpc_fl.models.trials.preserve import Digest, digest_in_place
from hpc_fl.models.trials.undo import trial


@contextmanager
def writing_calls(module: nn.Module, layers: Iterable[str]) -> Iterator[dict[str, partial[Any]]]:
    """Watch the first training call that the block makes of each of the named ``layers``.

    Yields:
        A dictionary that, after the block, has those calls that have written to trainable parameters,
        unless a later call of the layer has done so too.
    """
    calls: dict[str, partial[Any]] = {}
    watches = {name: _FirstCall() for name in layers}
    with ExitStack() as hooks:
        for name, watch in watches.items():
            with suppress(Exception):  # A scripted layer takes no hooks.
                layer = module.get_submodule(name)
                hooks.enter_context(layer.register_forward_pre_hook(watch.before))
                hooks.enter_context(layer.register_forward_hook(watch.after, with_kwargs=True))
        yield calls
    calls.update({name: watch.call for name, watch in watches.items() if watch.call is not None})


def layers_with_flags(module: nn.Module, places: Iterable[Place]) -> set[str]:
    """Return the layers that are built with a flag or a counter in one of the ``places``."""
    layers = dict(module.named_modules())
    flagged = set()
    for path, key in places:
        # A tensor that is written in place has no key, and its path ends with the attribute.
        layer, _, name = (f"{path}.{key}" if isinstance(key, str) else path).rpartition(".")
        if layer in layers and name != "training":
            built = getattr_static(layers[layer], name, UNSET)
            if isinstance(built, int | Tensor | None):
                flagged.add(layer)
    return flagged


def initialised_by(module: nn.Module, calls: dict[str, partial[Any]]) -> list[str]:
    """Repeat the ``calls`` of :func:`writing_calls`, and return the parameters that they set only once.

    The module must have the attributes that it was built with.
    """
    initialised: set[str] = set()
    for name, call in calls.items():
        layer = module.get_submodule(name)
        with suppress(Exception), trial(layer), torch.enable_grad(), eager_trial():
            layer.train()
            weights = InitialWeights(layer)
            call()
            initialised.update(f"{name}.{key}".lstrip(".") for key in weights.set_only_once(call))
    return sorted(initialised)


class _FirstCall:
    """The hooks that keep a layer's first training call, if no other writes to its parameters."""

    def __init__(self) -> None:
        self.call: partial[Any] | None = None
        self._digests: list[Digest] | None = None
        self._has_begun = False

    def __reduce__(self) -> tuple[Any, ...]:
        """Keep the party's batch out of a copy or a pickle of the model, which has the hooks too."""
        return _FirstCall, ()

    def before(self, layer: nn.Module, _args: object) -> None:
        if torch.compiler.is_compiling() or not layer.training or (self._has_begun and self.call is None):
            return
        self._has_begun = True
        with suppress(Exception):  # Under torch.func, the parameters may have no values of their own.
            self._digests = _digests(layer)

    def after(self, layer: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], _output: object) -> None:
        if torch.compiler.is_compiling() or self._digests is None:
            return
        with suppress(Exception):
            if _digests(layer) != self._digests:
                args, kwargs = pytree.tree_map_only(Tensor, Tensor.detach, (args, kwargs))
                self.call = partial(layer, *args, **kwargs) if self.call is None else None
        self._digests = None


def _digests(layer: nn.Module) -> list[Digest]:
    return [digest_in_place(parameter) for parameter in layer.parameters() if parameter.requires_grad]
