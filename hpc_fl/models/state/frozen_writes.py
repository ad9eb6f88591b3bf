"""Find the frozen parameters that ``forward`` changes, such as an EMA teacher.

A write through ``.data`` leaves a tensor's version counter as it is, so only values can be compared.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from copy import deepcopy
from itertools import compress
from math import gcd, nan
from typing import Final

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.generators import restored_generators
from hpc_fl.core.multidevice import parts_of
from hpc_fl.core.packed import inner_tensors
from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.core.slots import ModelShare, Slot, as_bytes
from hpc_fl.models.state.preserve import digest_in_place
from hpc_fl.models.state.undo import has_small_frozen_part, trial

_CACHE_LINE: Final = 64
_WATCHED_ELEMENTS: Final = 1 << 20
_WATCHED_PER_TENSOR: Final = 4096
"""A watch compares about this many elements in all, but at least this many of each tensor."""


def frozen_parameters(module: nn.Module) -> dict[str, Tensor]:
    """Return the frozen parameters by name, without tables whose ``max_norm`` acts before every read."""
    tables = (layer for layer in module.modules() if isinstance(layer, nn.Embedding | nn.EmbeddingBag))
    renormed = {id(table.weight) for table in tables if table.max_norm is not None}
    return {
        name: param
        for name, param in module.named_parameters()
        if not param.requires_grad and id(param) not in renormed and param.layout == torch.strided
    }


def changed_in_trial(module: nn.Module, forward: Callable[[nn.Module], object]) -> frozenset[str]:
    """Return the frozen parameters that ``forward`` changes in a copy of the module with other weights.

    The result is empty if the copy would need more memory than training does, or cannot be made or called.
    :class:`FrozenWatch` covers these modules.
    """
    frozen = frozen_parameters(module)
    parameters = list(module.parameters())
    if not frozen or any(type(param) is not nn.Parameter for param in parameters):  # deferred or quantised
        return frozenset()
    if not has_small_frozen_part(module):
        return frozenset()

    with GLOBAL_GENERATORS, restored_generators(), torch.no_grad():
        try:
            twin = deepcopy(module).train()
            for param in twin.parameters():
                if param.requires_grad:  # A teacher that equals its student would not move.
                    param.mul_(0.5).add_(0.05)
            forward(twin)
        except Exception:
            return frozenset()

    after = dict(twin.named_parameters())
    return frozenset(
        name
        for name, param in frozen.items()
        if digest_in_place(param) != digest_in_place(after.get(name, param))
    )


@torch.no_grad()
def overwritten_before_use(
    module: nn.Module, share: ModelShare, names: Collection[str], forward: Callable[[], object]
) -> bool | None:
    """Return whether ``forward`` replaces these parameters without reading them, so that nothing can leak.

    They are filled with NaN, which must reach neither the outputs nor their new values. Two calls tell this
    from a copy in every n-th step, and a third covers evaluation. The module's tensors and modes are the
    same afterwards. All ranks that share the model must call this. None means that the trial cannot tell.
    """
    floats = [name for name in names if module.get_parameter(name).is_floating_point()]
    parameters = [module.get_parameter(name) for name in floats if share.holds(name)]

    def forgets(*, training: bool) -> bool:
        """Run one pass from NaN, and return whether no rank finds a NaN in its results."""
        for layer, mode in modes.items():
            layer.training = mode and training
        for param in parameters:
            param.data = torch.full_like(param, nan)
        results = [*pytree.tree_leaves(forward()), *(parameters if training else ())]
        has_nan = any(result.isnan().any() for result in results if isinstance(result, Tensor))
        return not share.together(torch.tensor([int(has_nan)]))

    values = [param.data for param in parameters]
    modes = {layer: layer.training for layer in module.modules()}
    with trial(module, weights=False):
        try:
            forgotten = all(forgets(training=training) for training in (True, True, False))
            # Integer parameters cannot hold NaN, so the trial says nothing about them.
            return None if forgotten and len(floats) < len(names) else forgotten
        except Exception:
            return None
        finally:
            for param, value in zip(parameters, values, strict=True):
                param.data = value


class FrozenWatch:
    """Detects changes to the frozen parameters that are no party's own state.

    Of a large tensor, evenly spaced cache lines are compared, and other ones in each round. The cost is
    a few megabytes and one wait for each device, whatever the model's size. All ranks that share the model
    must enter the watch, and they report the same names.

    Args:
        model: The model that the parties train in.
        report: Receives the names of the changed parameters. It is called at most once.
    """

    def __init__(self, model: FlatModel, report: Callable[[list[str]], None]) -> None:
        self._model = model
        self._report = report
        self._names = [name for name in frozen_parameters(model.module) if name not in model.changing_frozen]
        slots = (Slot(model.module, name) for name in self._names)
        self._slots = [slot for slot in slots if not slot.tensor.is_meta and slot.tensor.numel()]

    @contextmanager
    def __call__(self, round_: int) -> Iterator[None]:
        """Report what the block changes. A callback may change frozen parameters between two blocks."""
        before = self._samples(round_)
        yield
        after = self._samples(round_)
        if after:  # Wait for the samples' asynchronous copies to the host.
            for device in self._model.devices:
                if device.type == "cuda":
                    torch.cuda.current_stream(device).synchronize()

        names = [
            slot.name
            for slot, old, new in zip(self._slots, before, after, strict=True)
            if not all(map(torch.equal, old, new)) and not self._model.aliases_trained(slot.tensor)
        ]
        if self._names and self._model.share.ranks > 1:
            changed = self._model.share.together(torch.tensor([int(name in names) for name in self._names]))
            names = list(compress(self._names, changed.tolist()))
        if names:
            self._names = []
            self._slots = []
            self._report(names)

    def _samples(self, round_: int) -> list[list[Tensor]]:
        """Start to copy the round's bytes of each part of each tensor to the host, as a GPU may be full."""
        quota = max(_WATCHED_PER_TENSOR, _WATCHED_ELEMENTS // max(1, len(self._slots)))

        def sample(part: Tensor) -> Tensor:
            step = part.numel() // quota | 1  # An even step would meet only a few columns.
            values = as_bytes(part)
            # (cache lines, bytes): take every step-th line, from an offset that moves with the round.
            lines = values.view(-1, gcd(len(values), _CACHE_LINE))[round_ % step :: step]
            return lines.to("cpu", non_blocking=part.is_cuda, copy=True)

        samples = []
        for slot in self._slots:
            parts = [inner for part in parts_of(slot.tensor) for inner in inner_tensors(part)]
            samples.append(list(map(sample, parts)))
        return samples
