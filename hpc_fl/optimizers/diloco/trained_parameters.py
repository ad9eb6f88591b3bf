"""Tracks the parameters that an island trains, as seen after each inner step."""

from __future__ import annotations

from collections.abc import Collection
from enum import IntEnum

import torch
from torch import Tensor

from hpc_fl.optimizers.diloco.frozen import FrozenWatch
from hpc_fl.optimizers.diloco.local_shard import LocalShard
from hpc_fl.optimizers.dtensors import local_part


class Use(IntEnum):
    """An island's use of a parameter. Of several islands' uses, the highest counts."""

    FROZEN = 0
    WRITTEN = 1
    """It has changed without being trained, like an EMA copy."""
    CHANGED = 2
    """It is frozen, but may have changed since the islands last synchronised."""
    TRAINED = 3


class TrainingWatch:
    """Follows ``requires_grad`` of a shard's parameters without communication.

    A parameter that was once synchronised also counts as trained while inner steps keep changing it, because
    a loop such as a GAN's unfreezes it only for a part of each step.

    Args:
        shard: This rank's part of the model.
        every: The number of inner steps for which one such change counts.

    Attributes:
        known: The names of the parameters that are or were synchronised.
        frozen: Follows the values of the parameters that are not synchronised.
    """

    def __init__(self, shard: LocalShard, every: int) -> None:
        self._shard = shard
        self._every = every
        self.known = set(shard.parameters)
        self._changed: set[str] = set()
        self._trained_for = dict.fromkeys(shard.parameters, 1)
        """The number of inner steps, including the last one, for which a parameter counts as trained."""
        self._tensors = shard.all_parameters()
        self.frozen = FrozenWatch(shard)
        self._frozen: dict[str, tuple[int, int]] = {}
        """The version and the fingerprint of each known parameter that was frozen in the last step."""
        self._versions: dict[str, int] = {}
        """The versions at the end of the last step."""

    def before_step(self) -> None:
        """Record what the inner step has trained."""
        # Count down, then renew the parameters that this step has trained.
        self._trained_for = {name: steps - 1 for name, steps in self._trained_for.items() if steps > 1}
        for name, tensor in self._tensors.items():
            if tensor.requires_grad:
                self._trained_for.setdefault(name, 1)
                self._frozen.pop(name, None)
            elif name in self.known and self._update_frozen(name):
                self._trained_for[name] = self._every
        self._changed.update(self._trained_for)

    def after_step(self) -> None:
        """Record the outer step's own writes, so that they do not count as training."""
        for name in self._frozen:
            self._update_frozen(name)
        self._versions = _versions(self._tensors)

    def _update_frozen(self, name: str) -> bool:
        """Record the values of a frozen parameter, and return whether they have changed."""
        tensor = self._tensors[name]
        before = self._frozen.get(name)  # (version, fingerprint)
        if before is not None and before[0] == tensor._version:
            return False
        fingerprint = int(local_part(tensor).float().view(torch.int32).sum(dtype=torch.int32))
        self._frozen[name] = tensor._version, fingerprint
        return before is not None and before[1] != fingerprint

    def was_overwritten(self) -> bool:
        """Return whether all synchronised parameters were written after the last step, as by a load."""
        now = self._shard.all_parameters()
        return bool(self._versions) and all(
            now[name] is not self._tensors[name] or now[name]._version != self._versions[name]
            for name in self._shard.parameters
        )

    def uses(self, *, final: bool = False) -> dict[str, Use]:
        """Return the use of every parameter. With ``final``, the values of the frozen ones are checked."""
        self._tensors = self._shard.all_parameters()
        uses = dict.fromkeys(self._shard.names, Use.FROZEN)
        uses |= dict.fromkeys(self.frozen.changed() if final else (), Use.WRITTEN)
        uses |= dict.fromkeys(self._changed, Use.CHANGED)
        return uses | dict.fromkeys(self._trained_for, Use.TRAINED)

    def mark_synchronised(self) -> None:
        """Record that the islands have merged the changes so far."""
        self._changed.clear()

    def forget_values(self) -> None:
        """Do not count the writes before the next step as training, because they load a model."""
        self._frozen = {}
        self._versions = {}

    def state(self) -> Tensor:
        """Return a table (4, parameters) of what is synchronised, known, changed and still being trained."""
        names = self._shard.names
        groups = (set(self._shard.parameters), self.known, self._changed)
        rows = [[int(name in group) for name in names] for group in groups]
        # Bit 1 of row 2 marks the frozen parameters whose values have changed. It is not a fifth row, because
        # torch.distributed.checkpoint could not load earlier tables into a larger one.
        changed = set(self.frozen.changed())
        rows[2] = [flag + 2 * (name in changed) for name, flag in zip(names, rows[2], strict=True)]
        return torch.tensor([*rows, [self._trained_for.get(name, 0) for name in names]])

    def restore(self, state: Tensor | None = None) -> None:
        """Load a result of :meth:`state`. Without one, what is synchronised counts as being trained."""
        self.forget_values()
        if state is None:
            self._changed = set(self._shard.parameters)
            self._trained_for = dict.fromkeys(self._shard.parameters, 1)
            return
        names = self._shard.names
        self.known = set(_flagged(names, state[1]))
        self._changed = set(_flagged(names, state[2] % 2))
        self.frozen = FrozenWatch(self._shard, _flagged(names, state[2] // 2))
        self._trained_for = {
            name: steps for name, steps in zip(names, state[3].tolist(), strict=True) if steps
        }


def saved_parameters(shard: LocalShard, state: Tensor | None) -> list[str] | None:
    """Return the synchronised parameters of a :meth:`TrainingWatch.state`, or None if it does not fit."""
    if state is None:  # Earlier releases saved none, and never changed the parameters.
        return shard.parameters
    return _flagged(shard.names, state[0]) if state.shape == (4, len(shard.names)) else None


def _flagged(names: Collection[str], flags: Tensor) -> list[str]:
    return [name for name, flag in zip(names, flags.tolist(), strict=True) if flag]


def _versions(tensors: dict[str, Tensor]) -> dict[str, int]:
    return {name: tensor._version for name, tensor in tensors.items() if not tensor.is_inference()}
