"""Makes a module's first call for all parties, if that call does something that they cannot each repeat.

Such a call creates, replaces or casts tensors, writes to frozen parameters, or draws values that the module
keeps, such as a permutation. Any other first call, which fills a cache or sets a flag, is left to each party.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from hpc_fl.core.forward import ModelCall
from hpc_fl.core.generators import restored_generators, seeded_numpy
from hpc_fl.core.slots import named_tensors
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.state.first_call import InitialWeights
from hpc_fl.models.state.frozen_writes import frozen_parameters
from hpc_fl.models.state.object_state import SCALARS, Change, ObjectState, Place
from hpc_fl.models.state.preserve import Digest, digest
from hpc_fl.models.state.undo import record_tensors, trial


def call_in_both_modes(module: nn.Module, call: ModelCall, inputs: object, targets: Tensor | None) -> None:
    """Call the module in evaluation and in training mode, with the same random numbers in each such call."""
    for training in (False, True):
        with suppress(Exception):  # A model may work in only one mode.
            _call(module.train(training), call, inputs, targets)


def rewritten_for_each_mode(
    module: nn.Module, names: Collection[str], call: ModelCall, inputs: object, targets: Tensor | None
) -> tuple[str, ...]:
    """Return those of the parameters ``names`` that a call rewrites whenever the mode has changed.

    RWKV halves weights for evaluation and doubles them for training. Its flag for that would outlast the
    weights, since a run loads other ones between the calls.
    """

    def written(*, training: bool) -> set[str]:
        module.train(training)
        before = {name: digest(module.get_parameter(name)) for name in names}
        _call(module, call, inputs, targets)
        return {name for name in names if digest(module.get_parameter(name)) != before[name]}

    if not names:
        return ()
    rewritten: set[str] = set()
    with suppress(Exception), trial(module):
        written(training=False)
        for_training = written(training=True)
        values = {name: module.get_parameter(name).detach().to("cpu", copy=True) for name in for_training}
        for_evaluation = written(training=False)
        # Load weights as a run does. A constraint or a scratch tensor is then written again.
        for name, value in values.items():
            module.get_parameter(name).data.copy_(value)
        rewritten = (for_training & for_evaluation) - written(training=False)
    return tuple(sorted(rewritten))


def _call(module: nn.Module, call: ModelCall, inputs: object, targets: Tensor | None) -> None:
    copied_inputs = pytree.tree_map_only(Tensor, torch.clone, inputs)
    with restored_generators(), torch.no_grad(), eager_trial():
        call(module, copied_inputs, targets)


def make_set_up(module: nn.Module, call: Callable[[], object], other_call: Callable[[], object]) -> list[str]:
    """Make the first call if it has to last, without what every call does. Hold the generators' lock.

    Args:
        module: A module whose earlier calls were undone.
        call: Calls the module on a few samples.
        other_call: Calls the module on other samples.

    Returns:
        The names of the tensors that the first call initialises, with values that may depend on its samples.
    """

    def call_with_seed(seed: int) -> None:
        torch.manual_seed(seed)
        with seeded_numpy(seed):
            call()

    once, writes_tensors = _objects_set_once(module, call)
    drawn = _drawn_among(module, once, call_with_seed, weights=writes_tensors)
    initialised: list[str] = []
    created: dict[str, Digest | None] = {}
    if writes_tensors:  # Most first calls only set an attribute, as the classifiers of transformers do.
        initialised, created = _tensors_of_first_call(module, call, other_call)
    lasting = [place for place in once if place in drawn or _is_registered(place)]
    if not (initialised or created or lasting):
        return []

    # A cache in another layer may hold something of the samples, so that layer starts afresh.
    afresh = {change.layer for change in once.values() if holds_arrays(change.value)}
    afresh -= {once[place].layer for place in lasting}
    afresh -= {name.rpartition(".")[0] for name in (*initialised, *created)}
    parameters = {name for name, _ in module.named_parameters()}
    tensors = record_tensors(module)
    mode = module.training
    with as_set_up(module, call, afresh):
        call()
        module.train(mode)
        tensors.restore_values(keep=parameters.intersection(initialised).union(created))
    return sorted(set(initialised))


def _tensors_of_first_call(
    module: nn.Module, call: Callable[[], object], other_call: Callable[[], object]
) -> tuple[list[str], dict[str, Digest | None]]:
    """Return the tensors that the first call initialises, and the result of :func:`_tensors_set_once`."""
    with trial(module):
        weights = InitialWeights(module)
        call()
        initialised = weights.set_only_once(call)
    created = _tensors_set_once(module, call, other_call)
    if created:
        from_others = _tensors_set_once(module, other_call, call)
        # A digest begins with the shape. A table whose shape follows that of the batch is taken for a cache.
        for name, values in from_others.items():
            first = created.get(name)
            if first is not None and values is not None and first[0] == values[0] and first != values:
                initialised.append(name)
    return initialised, created


@contextmanager
def as_set_up(module: nn.Module, call: Callable[[], object], afresh: Collection[str] = ()) -> Iterator[None]:
    """Undo those of the block's changes to attributes and ``requires_grad`` that a further ``call`` repeats.

    A counter stays if its reset would repeat the set-up. All changes to the layers in ``afresh`` are undone.
    """
    objects = ObjectState(module, light=True)
    yield
    changes = objects.changes()
    if not changes:
        return
    once = changes.keys() - _repeated(module, call, changes)
    with trial(module):
        objects.restore([*once, *filter(_is_registered, changes)])
        after_reset = _written_by(module, call)
    # A call that restores the buffers itself would hide that it fills a new one again.
    has_new_buffer = any(place.path.endswith("._buffers") for place in changes)
    if has_new_buffer or after_reset - _written_by(module, call):
        once = set(changes)
    lasting = [place for place in once if changes[place].layer not in afresh]
    objects.restore([*lasting, *filter(_is_registered, changes)])


def _written_by(module: nn.Module, call: Callable[[], object]) -> set[str]:
    """Return the names of the tensors and layers that a call changes or assigns."""
    before = named_tensors(module)
    with trial(module) as record:
        call()
        replaced = {name for name, tensor in named_tensors(module).items() if tensor is not before.get(name)}
        layers = {str(place) for place in record.objects.changes() if _is_registered(place)}
        return replaced | layers | record.tensors.changed().keys() | record.tensors.assigned_attributes()


def _is_registered(place: Place) -> bool:
    """Return whether the place is that of a parameter, a buffer or a layer."""
    return place.path.endswith(("._parameters", "._buffers", "._modules"))


def drawn_at_first_call(module: nn.Module, call: Callable[[int], object]) -> list[Place]:
    """Return the places that only the first call fills, with values that depend on the seed of ``call``."""
    once, writes_tensors = _objects_set_once(module, partial(call, 0))
    return _drawn_among(module, once, call, weights=writes_tensors)


def _drawn_among(
    module: nn.Module, places: Collection[Place], call: Callable[[int], object], *, weights: bool
) -> list[Place]:
    """Return the ``places`` whose values depend on the seed. ``weights`` is the argument of the trials."""

    def changes_with(seed: int) -> dict[Place, Change]:
        with trial(module, weights=weights) as record:
            call(seed)
            return record.objects.changes()

    if not places:
        return []
    first = changes_with(0)
    second = changes_with(1)
    filled = (place for place in places if place in first and place in second)
    return [place for place in filled if not are_close(first[place], second[place])]


def _objects_set_once(module: nn.Module, call: Callable[[], object]) -> tuple[dict[Place, Change], bool]:
    """Return the places that only the first call changes, and whether it changes or assigns any tensor."""
    before = named_tensors(module)
    with trial(module) as record:
        call()
        changes = record.objects.changes()
        is_assigned = any(tensor is not before.get(name) for name, tensor in named_tensors(module).items())
        writes_tensors = is_assigned or bool(record.tensors.changed())
        repeated = _repeated(module, call, changes, weights=False)
    return {place: change for place, change in changes.items() if place not in repeated}, writes_tensors


def _repeated(
    module: nn.Module, call: Callable[[], object], changes: Collection[Place], *, weights: bool = True
) -> set[Place]:
    """Return the places that a further call changes, if it finds the layers unfrozen that it has frozen."""
    frozen = {str(place) for place in changes if place.key == "requires_grad"}
    with trial(module, weights=weights):
        for name, parameter in module.named_parameters():
            if f"{name}.requires_grad" in frozen:
                parameter.requires_grad_(True)
        objects = ObjectState(module, light=True)
        call()
        return set(objects.changes())


def _tensors_set_once(
    module: nn.Module, call: Callable[[], object], later_call: Callable[[], object]
) -> dict[str, Digest | None]:
    """Return the tensors that the first call creates, replaces or casts, or writes to once while frozen.

    Each has its digest, or None if it is new and later calls change it too.
    """
    before = {name: (tensor, tensor.dtype, tensor.shape) for name, tensor in named_tensors(module).items()}
    with trial(module) as first:
        call()
        changed = first.tensors.changed()
        after = named_tensors(module)
        frozen = frozen_parameters(module)
        with trial(module) as second:
            later_call()
            repeated = second.tensors.changed()

        once: dict[str, Digest | None] = {}
        for name, tensor in after.items():
            if name not in before:
                once[name] = None if name in repeated else digest(tensor)
            elif isinstance(tensor, nn.Parameter) and name not in repeated:
                original, dtype, shape = before[name]
                is_replaced = tensor is not original or (tensor.dtype, tensor.shape) != (dtype, shape)
                if is_replaced or (name in changed and name in frozen):
                    once[name] = digest(tensor)
    return once


def holds_arrays(value: object) -> bool:
    """Return whether a value is a tensor or an array, or a container with one."""
    return any(isinstance(leaf, Tensor | np.ndarray) for leaf in pytree.tree_leaves(value))


def are_close(first: object, second: object) -> bool:
    """Return whether the tensors, arrays and scalars in two values differ by no more than rounding."""
    leaves = [
        [leaf for leaf in pytree.tree_leaves(value) if isinstance(leaf, (Tensor, np.ndarray, *SCALARS))]
        for value in (first, second)
    ]
    if len(leaves[0]) != len(leaves[1]):
        return False
    for left, right in zip(*leaves, strict=True):
        if isinstance(left, str | None) or isinstance(right, str | None):
            if type(left) is not type(right) or left != right:
                return False
            continue
        try:
            torch.testing.assert_close(left, right, equal_nan=True)
        except AssertionError, TypeError:
            return False
    return True
