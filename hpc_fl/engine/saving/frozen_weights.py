"""Decides which entries of a run's ``state_dict`` its checkpoints need not repeat."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from torch import Tensor

from hpc_fl.checkpoint.frozen import FROZEN, PACKED
from hpc_fl.checkpoint.split.whole_module import first_names
from hpc_fl.comm.control import allgather_json
from hpc_fl.core.flat import tensors_of
from hpc_fl.core.packed import packed_keys
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.models.state.preserve import Digest, digest_in_place

LEAST_FROZEN_SHARE: Final = 0.1
"""A smaller share of frozen bytes, such as a constant mask, is not worth a second file."""


def frozen_keys(context: RunContext) -> dict[str, str]:
    """Map each ``state_dict`` key that checkpoints leave out to its tensor's first name in the module."""
    module = context.model.module
    identity = context.identity
    keys = {key: name for key, name in first_names(module).items() if identity.is_frozen(name)}
    for key in packed_keys(module):  # No file has these.
        keys.pop(key, None)
    if not keys or not context.config.checkpoint.frozen:
        return keys

    sizes = {key: tensor.nbytes for key, tensor in tensors_of(module).items()}
    frozen_bytes = sum(sizes[key] for key in keys)
    return keys if frozen_bytes >= LEAST_FROZEN_SHARE * sum(sizes.values()) else {}


class FrozenWeights:
    """The frozen parameters and constant buffers of a run's model, as its model function has built them.

    Args:
        context: The run's objects on this rank.
        keys: The result of :func:`frozen_keys`.

    Attributes:
        stored: The keys of the shared file, which has a tied tensor once.
        tied: The stored key of each other key.
        file: The name of the shared file, or None if the run keeps none.
        packed: The keys of the weights that no file has, because safetensors cannot hold them.
    """

    def __init__(self, context: RunContext, keys: Mapping[str, str]) -> None:
        self._context = context
        self._names = keys
        self.packed = packed_keys(context.model.module)
        # In reverse order, so that the smallest key of a tied tensor wins.
        by_name = {name: key for key, name in sorted(keys.items(), reverse=True)}
        self.stored = sorted(by_name.values())
        self.tied = {key: by_name[name] for key, name in keys.items() if key != by_name[name]}
        keeps_file = keys and context.config.checkpoint.frozen
        self.file = f"frozen-{context.identity.frozen_label(self.stored)}.safetensors" if keeps_file else None
        self._initial = self._digests()

    def meta(self) -> dict[str, Any]:
        """Return the entry of a checkpoint's metadata."""
        meta: dict[str, Any] = {}
        if self._names:
            meta[FROZEN] = {"file": self.file, "tied": self.tied}
        if self.packed:
            meta[PACKED] = self.packed
        return meta

    def without(self, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return a ``state_dict`` without these weights. All ranks of a party must call this.

        A weight that has changed all the same stays, as when a callback has merged an adapter into it.
        """
        changed = [name for name, digest in self._digests().items() if digest != self._initial.get(name)]
        if self._names and self._context.party is not None:
            changed = [name for of_rank in allgather_json(self._context.party, changed) for name in of_rank]
        left_out = set(self._names.values()).difference(changed)
        return {key: tensor for key, tensor in state.items() if self._names.get(key) not in left_out}

    def _digests(self) -> dict[str, Digest]:
        frozen = self._context.model.frozen() if self._names else {}
        return {name: digest_in_place(tensor) for name, tensor in frozen.items() if not tensor.is_meta}
