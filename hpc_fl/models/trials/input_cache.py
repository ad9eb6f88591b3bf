"""Finds attributes in which a layer keeps something of its first input, as ``GCNConv(cached=True)`` does."""

from collections.abc import Callable
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from hpc_fl.core.forward import Output
from hpc_fl.models.trials.object_state import ObjectState

Attributes = dict[tuple[str, str], Any]
"""The values of plain attributes, by the name of the layer and that of the attribute."""

_ABSENT: Final = object()


def attributes_of(module: nn.Module) -> Attributes:
    """Return the attributes of all layers, without copying their values."""
    layers = module.named_modules()
    return {(name, key): value for name, layer in layers for key, value in vars(layer).items()}


def emptied_caches(module: nn.Module, before: Attributes) -> Attributes:
    """Return the earlier values of the attributes that were assigned since, if any has gained a tensor."""
    current = attributes_of(module)
    earlier = {
        key: before.get(key, _ABSENT) for key in current if before.get(key, _ABSENT) is not current[key]
    }
    earlier = {key: value for key, value in earlier.items() if not _holds_tensor(value)}
    return earlier if any(_holds_tensor(current[key]) for key in earlier) else {}


def misleading_caches(
    module: nn.Module, emptied: Attributes, first: Callable[[], Output], second: Callable[[], Output]
) -> tuple[list[str], bool]:
    """Find the caches that one pass fills, and that give the next pass another result than empty ones.

    Args:
        module: The module, whose attributes are the same afterwards.
        emptied: The result of :func:`emptied_caches`.
        first: A forward pass, whose output is empty if it fails.
        second: Such a pass on other inputs, with the same random numbers.

    Returns:
        The names of these attributes, and whether they are unusable: they make the second pass fail, or hold
        the indices of other inputs. Other values, such as a mean, may be meant to stay.
    """
    objects = ObjectState(module)

    def from_the_start(attributes: Attributes, call: Callable[[], Output]) -> Output:
        """Run a pass with these attributes, and with the module's own generators as at the start."""
        objects.restore()
        _assign(module, attributes)
        return call()

    # Fill the caches from the first inputs, twice, and then run the second inputs with them.
    from_the_start(emptied, first)
    filled_before = attributes_of(module)
    from_the_start(emptied, first)
    filled = attributes_of(module)
    with_cache = _first_tensor(from_the_start(filled, second))
    if with_cache is None:  # The pass has failed before it could assign all the attributes of a pass.
        first()
    after = attributes_of(module)

    # The attributes that the second pass has left alone are the caches. Empty them, and repeat that pass.
    kept = {
        key: value
        for key, value in emptied.items()
        # A value that differs between two passes on the same inputs says nothing about the inputs.
        if after.get(key) is filled.get(key) and _are_close(filled_before.get(key), filled.get(key))
    }
    without_cache = _first_tensor(from_the_start(filled | kept, second))
    refilled = attributes_of(module)
    objects.restore()
    if without_cache is None or _are_close(with_cache, without_cache):
        return [], False

    # The results differ. The caches to blame are those that the second inputs fill with other values.
    differing = [key for key in kept if not _are_close(filled.get(key), refilled.get(key))]
    stale = _tensors([filled.get(key) for key in differing])
    is_unusable = with_cache is None or any(tensor.dtype is torch.int64 and tensor.dim() for tensor in stale)
    return [".".join(key).lstrip(".") for key in differing], is_unusable


def drawn_at_first_call(module: nn.Module, call: Callable[[int], object]) -> list[str]:
    """Return the attributes that the first call fills from the global generators, and later calls keep.

    Args:
        module: A module in evaluation mode that has not been called. It is called, and not reset afterwards.
        call: Calls the module, with the global generators seeded by the given number.
    """
    objects = ObjectState(module)
    before = attributes_of(module)
    call(0)
    filled = attributes_of(module)
    emptied = emptied_caches(module, before)

    module.train().eval()  # This clears the caches of derived weights.
    call(0)
    later = attributes_of(module)
    kept = [key for key in emptied if later.get(key) is filled[key]]

    # An attribute is random if a first call with another seed gives it another value.
    objects.restore()
    call(1)
    refilled = attributes_of(module)
    return [".".join(key).lstrip(".") for key in kept if not _are_close(filled[key], refilled.get(key))]


def _assign(module: nn.Module, values: Attributes) -> None:
    layers: dict[str, nn.Module] = dict(module.named_modules())
    for (name, key), value in values.items():
        if value is _ABSENT:
            vars(layers[name]).pop(key, None)
        else:
            vars(layers[name])[key] = value


def _first_tensor(output: Output) -> Tensor | None:
    return output.loss if output.logits is None else output.logits


def _tensors(value: object) -> list[Tensor]:
    return [leaf for leaf in pytree.tree_leaves(value) if isinstance(leaf, Tensor)]


def _holds_tensor(value: object) -> bool:
    return bool(_tensors(value))


def _are_close(first: object, second: object) -> bool:
    """Return whether the tensors in two values differ by no more than rounding."""
    try:
        torch.testing.assert_close(_tensors(first), _tensors(second), equal_nan=True)
    except AssertionError:
        return False
    return True
