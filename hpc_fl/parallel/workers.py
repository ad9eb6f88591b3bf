"""The threads of a rank that compute on its devices."""

import os
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cached_property
from typing import Self

import torch

from hpc_fl.errors import ConfigError
from hpc_fl.parallel.links import AbandonedError


@dataclass(frozen=True)
class Workers:
    """``groups``: the devices of a rank, those together that share the layers of a stage; the same one may be
    there any number of times. Stage s is on group s mod their number. On CPUs each group has a thread, and an
    equal share of the cores that this process may use, and of the ``threads`` that it has.
    """

    groups: tuple[tuple[torch.device, ...], ...]
    threads: int = field(default_factory=torch.get_num_threads)

    @classmethod
    def on(cls, devices: Iterable[torch.device], shards: int = 1) -> Self:
        """``devices`` in groups of so many. Raises :class:`ConfigError` where they do not fit, or are not
        there.
        """
        here = tuple(devices)
        if len(here) % shards:
            raise ConfigError(
                f"parallel.tensor_parallel: {len(here)} devices cannot be divided into groups of {shards}"
            )
        gpus = torch.cuda.device_count()
        if missing := [str(one) for one in here if one.type == "cuda" and (one.index or 0) >= gpus]:
            raise ConfigError(f"parallel.devices: {missing[0]} is not there; torch finds {gpus} GPUs")
        current = torch.device("cuda")  # unequal to every tensor's device until it has an index
        here = tuple(torch.device("cuda", torch.cuda.current_device()) if d == current else d for d in here)
        return cls(tuple(here[at : at + shards] for at in range(0, len(here), shards)))

    @property
    def devices(self) -> tuple[torch.device, ...]:
        """The first of each group, which has a stage's tensors."""
        return tuple(group[0] for group in self.groups)

    @property
    def shards(self) -> int:
        """How many devices share the layers of a stage."""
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
        """By device, the cores of its thread; where there are too few, several share one."""
        cores, on_cpu = sorted(os.sched_getaffinity(0)), [d.type == "cpu" for d in self.devices]
        share, found = max(1, len(cores) // max(1, sum(on_cpu))), []
        for number, device in enumerate(self.devices):
            first = sum(on_cpu[:number]) * share % len(cores)
            found.append(set(cores[first : first + share]) if device.type == "cpu" else set(cores))
        return found

    def run(self, work: Callable[[int], None]) -> None:
        """Calls ``work`` with the number of each device, all at once, and waits for all. Raises the first
        error that is not about another's.
        """
        if len(self.devices) == 1:
            self._there(0, work)
            return
        under_way = [self._pool.submit(self._on, number, work) for number in range(len(self.devices))]
        errors = [error for one in under_way if (error := one.exception()) is not None]
        for error in sorted(errors, key=lambda error: isinstance(error, AbandonedError)):
            raise error

    def _on(self, number: int, work: Callable[[int], None]) -> None:
        os.sched_setaffinity(0, self._cores[number])
        torch.set_num_threads(max(1, min(len(self._cores[number]), self.threads // len(self.groups))))
        self._there(number, work)

    def _there(self, number: int, work: Callable[[int], None]) -> None:
        """Calls ``work`` with its device as the thread's current one: a new thread has GPU 0."""
        device = self.devices[number]
        with torch.cuda.device(device if device.type == "cuda" else -1):  # -1 changes nothing
            work(number)
