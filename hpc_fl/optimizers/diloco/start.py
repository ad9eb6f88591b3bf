"""Tells weights that a script loads before its first step from the first round's update."""

from __future__ import annotations

import logging
from weakref import ref

import torch
from torch import Tensor
from torch.utils.hooks import unserializable_hook

from hpc_fl.core.slots import checksum
from hpc_fl.optimizers.diloco.streams import IslandStreams
from hpc_fl.optimizers.dtensors import is_dtensor, local_part

logger = logging.getLogger(__name__)


class Start:
    """The weights with which an island begins to train. The islands compare them when they first meet.

    Training begins with the first optimiser step or, in a loop without a torch optimiser, the first gradient.
    A change that neither of the two follows is an update.

    Attributes:
        loaded: A host copy of these weights, on the first replica, if they are not the global model.
        has_trained: Whether there was a gradient or a step.
        has_stepped: Whether there was a step, after which ``loaded`` is final.
        is_compared: Whether the islands have met.
        warns: Whether different weights are a surprise, unlike after a resume.
    """

    def __init__(self, streams: IslandStreams, *, warns: bool) -> None:
        self.streams = streams
        self.warns = warns
        self.loaded: Tensor | None = None
        self.has_trained = self.has_stepped = self.is_compared = False
        weak_self = ref(self)  # The model must not keep the outer state alive.

        def on_gradient(_: Tensor) -> None:
            if (start := weak_self()) is not None and not start.has_trained:
                start.has_trained = True
                start.look()

        self._hooks = [
            param.register_hook(unserializable_hook(on_gradient))  # type: ignore[no-untyped-call]
            for param in streams.shard.all_parameters().values()
            if param.requires_grad and param.is_leaf and not is_dtensor(param)
        ]

    def before_step(self, *, moves: bool) -> None:
        """Note an optimiser step. torch.distributed.checkpoint takes one that moves nothing before a load."""
        self.look()
        if moves:
            self.has_trained = self.has_stepped = True

    def look(self) -> None:
        """Set ``loaded`` from the model, without communication."""
        shard = self.streams.shard
        self.loaded = None
        if self.streams.has_moved():
            held = shard.held_parameters()
            values = torch.cat([local_part(held[name]).flatten().cpu() for name in shard.parameters]).float()
            if len(values) == len(self.streams.agreed) and values.sum().isfinite():
                self.loaded = values

    def close(self) -> None:
        """Remove the hooks from the model."""
        for hook in self._hooks:
            hook.remove()


def adopt_loaded(start: Start | None, streams: IslandStreams) -> bool:
    """Make loaded weights the global model if all islands have the same, and say whether (collective)."""
    if start and not start.has_trained:
        start.look()
    loaded = start.loaded if start else None
    across = streams.across
    values = streams.agreed if loaded is None else loaded
    if not across.differ([checksum(values)], replicas=False)[0]:
        streams.restart_from(values)
        return True

    # The islands differ, so their changes count as updates. Warn, unless the changes are rounding errors.
    # A sharpness-aware step perturbs the weights, and restores them only up to rounding.
    held = streams.shard.held_parameters()
    rounding = max((torch.finfo(held[name].dtype).eps for name in streams.shard.parameters), default=0)
    differs = loaded is not None and loaded.dist(streams.agreed.cpu()) > rounding * loaded.norm()
    differs_anywhere = across.vote(int(differs))[0]
    if differs_anywhere and start and start.warns and across.island.first and across.transport.rank == 0:
        name, _, islands = across.island.words
        logger.warning(
            "%s: the %s' weights came to differ before their first step, and the change counts as an update. "
            "To start from loaded weights, load the same on all ranks. To resume, load the saved state too.",
            name,
            islands,
        )
    return False
