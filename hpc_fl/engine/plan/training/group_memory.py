"""Decides how many parties the vmap executor trains at once on a GPU, for a run and for its memory plan."""

import logging
import sys
from dataclasses import dataclass, replace
from functools import cache
from typing import Final

import torch

from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.data import PartyStore
from hpc_fl.engine.plan.models.footprint import RunBuffers
from hpc_fl.parallel.capacity import free_bytes
from hpc_fl.parallel.memory import tensor_sizes
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.executors.batched import MAX_PARTIES, fixed_group_size
from hpc_fl.training.executors.group import padded_width

_SHARE: Final = 0.25
"""A group's part of the spare memory. The rest is for workspaces, codecs, evaluation and fragmentation."""

_MORE_ACTIVATIONS: Final = 0.7
"""The measured part by which tracing, vmap's reshaped copies and the masks enlarge a party's activations."""


def sample_bytes(store: PartyStore) -> int:
    """Return the bytes of the samples that stay on the store's device."""
    return 0 if store.on_demand else store.x.nbytes + store.y.nbytes


def with_group_size(work: LocalWork, buffers: RunBuffers, store: PartyStore, local_ranks: int) -> LocalWork:
    """Return ``work`` with groups that follow the memory of the rank's device, if that is a GPU."""
    if buffers.device.type != "cuda" or buffers.config.parallel.total > 1:
        return work
    return replace(work, group_size=cache(GroupMemory(buffers, sample_bytes(store), local_ranks).size))


@dataclass(frozen=True)
class GroupMemory:
    """The memory of a rank's group. Methods take ``step``, the peak bytes of one party's backward pass.

    Attributes:
        buffers: The rank's other buffers.
        data: The bytes of the samples on the device.
        local_ranks: The number of ranks on this host.
    """

    buffers: RunBuffers
    data: int
    local_ranks: int

    def party_bytes(self, step: int) -> int:
        """Return the peak bytes that each party of a group adds."""
        copy_bytes = 4 * self._elements
        # One copy's worth of the step is the gradient.
        activations = max(0, step - copy_bytes)
        return round(step + _MORE_ACTIVATIONS * activations + copy_bytes * self.buffers.batched_copies())

    def planned_size(self, step: int) -> int:
        """Return the most parties of a group. It follows from the total memory, so every run agrees."""
        buffers = self.buffers
        fixed = fixed_group_size(self._elements)
        if buffers.device.type != "cuda":
            return fixed
        total = torch.cuda.get_device_properties(buffers.device).total_memory / self._sharing_ranks
        # The parties' state grows with the rounds, and a run that is extended must keep its groups.
        endless = replace(buffers, config=buffers.config.model_copy(update={"rounds": sys.maxsize}))
        needed = self.data + endless.footprint().peak(list(tensor_sizes(buffers.built.module).values()), 0)
        at_least = min(fixed, self._fitting(_SHARE * total, step))
        return max(at_least, self._fitting(_SHARE * (total - needed), step))

    def size(self, step: int) -> int:
        """Return the planned size, or a smaller one with a warning if something else occupies the GPU."""
        planned = self.planned_size(step)
        device = self.buffers.device
        # The plan stands as long as it takes at most twice its share of the memory that is really free.
        fitting = self._fitting(2 * _SHARE * free_bytes(device) / self._sharing_ranks, step)
        if fitting >= min(planned, self.buffers.config.parties):
            return planned
        text = (
            f"most of {device} is in use, so vmap trains up to {fitting} parties at once instead of "
            f"{planned}, which can change the rounding. Free the device for bitwise reproducible results."
        )
        logging.getLogger(__name__).warning(recorded(text))
        return fitting

    def _fitting(self, nbytes: float, step: int) -> int:
        """Return the largest width that fits into ``nbytes`` and is never padded, at least 1."""
        most = int(min(MAX_PARTIES, nbytes / self.party_bytes(step)))
        return next((width for width in range(most, 1, -1) if padded_width(width) == width), 1)

    @property
    def _elements(self) -> int:
        return sum(param.numel() for param in self.buffers.built.module.parameters() if param.requires_grad)

    @property
    def _sharing_ranks(self) -> int:
        """The most ranks that may use this GPU. Unless one is named, the visible GPUs are dealt out."""
        config = self.buffers.config
        named = ":" in config.device or config.parallel.devices
        return self.local_ranks if named else ceil_div(self.local_ranks, torch.cuda.device_count())
