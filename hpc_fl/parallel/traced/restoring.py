"""Undo what a trial or traced forward pass does to the layers' attributes and to global random generators."""

import random
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import numpy as np
from torch import nn

TORCH_ATTRIBUTES: Final = frozenset({*vars(nn.Module()), "_flat_weights", "_flat_weight_refs"}) - {"training"}
"""The attributes in which torch keeps a layer's tensors, sublayers and hooks."""
_CONTAINERS: Final = (dict, OrderedDict, list, deque, set)


@contextmanager
def restored_on_failure(module: nn.Module) -> Iterator[None]:
    """If the block raises, restore the layers' attributes and the generators of Python and NumPy."""
    # A layer's buffers and hooks are entries of dictionaries among its attributes.
    containers: list[Any] = [vars(layer) for layer in module.modules()]
    for layer in module.modules():
        containers += [value for value in vars(layer).values() if type(value) in _CONTAINERS]
    contents = [container.copy() for container in containers]
    restore_generators = save_generators()
    try:
        yield
    except Exception:
        for container, before in zip(containers, contents, strict=True):
            container.clear()
            refill = container.update if isinstance(container, dict | set) else container.extend
            refill(before)
        restore_generators()
        raise


def save_generators() -> Callable[[], None]:
    """Return a function that gives the global generators of Python and NumPy their present states again."""
    python_state = random.getstate()
    numpy_state = np.random.get_state(legacy=False)  # noqa: NPY002

    def restore() -> None:
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002

    return restore


@contextmanager
def restored_attributes(module: nn.Module) -> Iterator[None]:
    """Give the layers their own attributes back after the block.

    A pass may leave traced tensors in a list, and ``torch.export`` replaces lists and dictionaries with
    copies, which would no longer follow the caller's changes to the originals.
    """
    saved = [(vars(layer), dict(vars(layer))) for layer in module.modules()]
    for attributes, before in saved:
        for name in before.keys() - TORCH_ATTRIBUTES:
            if type(before[name]) in (list, dict, deque):
                attributes[name] = before[name].copy()  # The block works on a copy.
    try:
        yield
    finally:
        for attributes, before in saved:
            for name in attributes.keys() - before.keys():
                del attributes[name]
            attributes.update(before)
