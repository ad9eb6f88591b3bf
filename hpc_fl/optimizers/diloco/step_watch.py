"""Observes the script's optimiser steps, on which the first round and the settings of a codec depend."""

from __future__ import annotations

import weakref
from threading import Lock
from typing import ClassVar

import torch
from torch import Tensor
from torch._compile import _disable_dynamo
from torch.optim import SGD, Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from hpc_fl.optimizers.diloco.local_shard import LocalShard
from hpc_fl.optimizers.diloco.local_work import LocalWork
from hpc_fl.optimizers.diloco.master_watch import MasterWatch
from hpc_fl.optimizers.diloco.start import Start


class StepWatch:
    """Notes the steps of any optimiser of the parameters of ``shard``, for as long as it lives.

    Attributes:
        work: The steps since the last send.
        optimizers: The optimisers that have taken a step.
        masters: Notices master weights that undo a round.
        start: Records the weights before the first step, to tell a loaded checkpoint from an update. It is
            None once the islands have compared their starting weights.
    """

    _all: ClassVar[tuple[weakref.ref[StepWatch], ...]] = ()
    _lock: ClassVar = Lock()

    def __init__(self, shard: LocalShard) -> None:
        self._shard = shard
        self._ids = set(map(id, shard.all_parameters().values()))
        self.work = LocalWork()
        self.optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self.masters = MasterWatch(shard)
        self.start: Start | None = None
        # One hook serves all watches and stays, because torch's hooks must not change while a step runs them.
        with self._lock:
            if not self._all:
                # A compiled step must not trace the hooks. torch.compiler.disable would import the compiler.
                register_optimizer_step_pre_hook(_disable_dynamo(StepWatch._start_in_all))
                register_optimizer_step_post_hook(_disable_dynamo(StepWatch._note_in_all))
            StepWatch._all = (*(reference for reference in self._all if reference()), weakref.ref(self))

    @staticmethod
    def _start_in_all(optimizer: Optimizer, *_: object) -> None:
        for reference in StepWatch._all:
            if (watch := reference()) is None:
                continue
            watch.masters.before_step(optimizer)
            if (start := watch.start) and not start.has_stepped:
                ids = set(map(id, watch._shard.held_parameters().values()))  # A load may replace them.
                groups = [group for group in optimizer.param_groups if ids & {*map(id, group["params"])}]
                if groups:
                    watch._ids = ids
                    start.before_step(moves=any(group.get("lr") != 0 for group in groups))

    @staticmethod
    def _note_in_all(optimizer: Optimizer, *_: object) -> None:
        for reference in StepWatch._all:
            if (watch := reference()) is not None:
                watch.note(optimizer)
                watch.masters.after_step(optimizer)

    def note(self, optimizer: Optimizer) -> None:
        """Count a step, unless ``optimizer`` belongs to another model."""
        for group in optimizer.param_groups:
            if not self._ids.isdisjoint(map(id, group["params"])):
                self.optimizers.add(optimizer)
                is_sgd = isinstance(optimizer, SGD)
                has_state = bool(optimizer.state)
                self.work = LocalWork(self.work.steps + 1, group.get("lr") or 0.0, is_sgd, has_state)
                return

    def state(self) -> Tensor:
        """Return ``work`` as a vector."""
        return torch.tensor([float(value) for value in self.work], dtype=torch.float64, device="cpu")
