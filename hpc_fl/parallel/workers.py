"""The threads of a rank that compute on its devices."""

import os
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cached_property
from typing import Self

import torch

from hpc_fl.errors import ConfigError, HpcFlError


class AbandonedError(HpcFlError):
    """Raised in a waiting stage when another stage has failed; the other stage's error is the cause."""


@dataclass(frozen=True)
class Workers:
    """A rank's devices, with one thread for each group of them.

    Attributes:
        groups: The devices, grouped by the stages whose layers they share (tensor parallelism). A device may
            appear several times. Stage s runs on group s mod the number of groups.
        threads: The process's torch threads. CPU groups share these and the process's cores equally.
    """

    groups: tuple[tuple[torch.device, ...], ...]
    threads: int = field(default_factory=torch.get_num_threads)

    @classmethod
    def on(cls, devices: Iterable[torch.device], shards: int = 1) -> Self:
        """Create workers from ``devices``, in consecutive groups of ``shards``.

        Raises:
            ConfigError: If the number of devices is not a multiple of ``shards``, or a GPU does not exist.
        """
        local_devices = tuple(devices)
        if len(local_devices) % shards:
            raise ConfigError(
                f"parallel.shards: {len(local_devices)} devices cannot be divided into groups of {shards}"
            )
        gpus = torch.cuda.device_count()
        if missing := [
            str(device) for device in local_devices if device.type == "cuda" and (device.index or 0) >= gpus
        ]:
            raise ConfigError(f"parallel.devices: {missing[0]} is not there; torch finds {gpus} GPUs")

        current = torch.device("cuda")  # unequal to every tensor's device until it has an index
        local_devices = tuple(
            torch.device("cuda", torch.cuda.current_device()) if device == current else device
            for device in local_devices
        )
        return cls(
            tuple(local_devices[first : first + shards] for first in range(0, len(local_devices), shards))
        )

    @property
    def devices(self) -> tuple[torch.device, ...]:
        """The first device of each group, which holds the stage's activations and unsharded tensors."""
        return tuple(group[0] for group in self.groups)

    @property
    def shards(self) -> int:
        """The number of devices that share the layers of a stage."""
        return len(self.groups[0])

    @property
    def sharded(self) -> bool:
        """Whether each group consists of several different devices, over which weights can be stored."""
        return self.shards > 1 and all(len(set(group)) == self.shards for group in self.groups)

    @cached_property
    def _pool(self) -> ThreadPoolExecutor:
        return ThreadPoolExecutor(len(self.devices), thread_name_prefix="stage")

    @cached_property
    def _cores(self) -> list[set[int]]:
        """The cores of each device's thread. Threads share a core if there are too few."""
        cores = sorted(os.sched_getaffinity(0))
        on_cpu = [device.type == "cpu" for device in self.devices]
        share = max(1, len(cores) // max(1, sum(on_cpu)))
        cores_by_device = []
        for number, device in enumerate(self.devices):
            first = sum(on_cpu[:number]) * share % len(cores)
            cores_by_device.append(set(cores[first : first + share]) if device.type == "cpu" else set(cores))
        return cores_by_device

    def run(self, work: Callable[[int], None]) -> None:
        """Call ``work(index)`` for all groups concurrently and wait; on failure, raise the root cause.

        On a GPU, the threads use the caller's current stream.
        """
        if len(self.devices) == 1:
            self._run_on_device(0, work)
            return
        streams = [
            torch.cuda.current_stream(device)
            for group in self.groups
            for device in group
            if device.type == "cuda"
        ]
        numbers = range(len(self.devices))
        futures = [self._pool.submit(self._run_pinned, number, work, streams) for number in numbers]
        errors = [error for future in futures if (error := future.exception()) is not None]
        # Raise the first real error. An AbandonedError only follows from another stage's failure.
        for error in sorted(errors, key=lambda error: isinstance(error, AbandonedError)):
            raise error

    def _run_pinned(
        self, number: int, work: Callable[[int], None], streams: Sequence[torch.cuda.Stream]
    ) -> None:
        for stream in streams:
            torch.cuda.set_stream(stream)
        os.sched_setaffinity(0, self._cores[number])
        torch.set_num_threads(max(1, min(len(self._cores[number]), self.threads // len(self.groups))))
        self._run_on_device(number, work)

    def _run_on_device(self, number: int, work: Callable[[int], None]) -> None:
        """Call ``work`` with the group's GPU as the thread's current device; a new thread starts on GPU 0."""
        device = self.devices[number]
        with torch.cuda.device(device if device.type == "cuda" else -1):  # -1 changes nothing
            work(number)
