"""The storage that a deferred tensor and its views share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, UntypedStorage

from hpc_fl.models.deferred.files import file_range
from hpc_fl.models.deferred.graph import CPU, HostData, Value, evaluate, moved
from hpc_fl.models.deferred.heap import trim_heap
from hpc_fl.models.deferred.residents import Residents


def value_of(storage: UntypedStorage, copy: bool) -> Value:
    """Return a real storage's contents as a value. Pass ``copy`` if the storage may be modified later."""
    return Value(file_range(storage) or HostData(moved(storage, CPU, copy)))


@dataclass
class Loan:
    """Real memory behind a storage's tensors. They stay deferred, so a graph that saves them holds none.

    Attributes:
        data: The contents. They may be a resident's, so nobody may write to them.
        tensors: The tensors that point to ``data``, by their ids.
        casts: The storages of the casts that were made meanwhile, whose loans end with this one.
    """

    data: UntypedStorage
    tensors: dict[int, Tensor] = field(default_factory=dict)
    casts: list[DeferredStorage] = field(default_factory=list)


class DeferredStorage:
    """A storage that points to its current value in the graph; an in-place operation moves the pointer.

    Attributes:
        data: The real storage while it is cached or exposed, otherwise None.
        exposed: Whether ``data`` can change without being recorded, for example through a NumPy array.
            ``value`` is then out of date, and ``data`` is never evicted.
        residents: The values that stay on GPUs, from which ``value`` is taken or computed, or None.
        loan: The memory that the tensors have while a layer uses them, otherwise None.
        lend: A function that begins a loan for a tensor whose address is wanted, or None.
    """

    def __init__(
        self, value: Value, nbytes: int, device: torch.device, residents: Residents | None = None
    ) -> None:
        self.value = value
        self.nbytes = nbytes
        self.device = device
        self.data: UntypedStorage | None = None
        self.exposed = False
        self.residents = residents
        self.loan: Loan | None = None
        self.lend: Callable[[Any], None] | None = None

    def load(self, *, read_only: bool = False) -> UntypedStorage:
        """Return the contents on this storage's device. With ``read_only``, they may be a resident's."""
        if (data := self.data) is not None:
            return data
        if read_only and self.loan is not None:
            return self.loan.data
        if self.residents is None:
            return moved(evaluate(self.value), self.device)
        self.residents.load(self.value)
        loaded = self.residents.loaded
        return moved(evaluate(self.value, loaded), self.device, copy=not read_only and self.value in loaded)

    def expose(self) -> UntypedStorage:
        """Load the contents and keep them in memory from now on."""
        self.data = self.load()
        self.exposed = True
        return self.data

    def evict(self) -> None:
        """Drop the cached contents if they can be recomputed."""
        if not self.exposed:
            self.data = None
            trim_heap(self.nbytes)

    def snapshot(self, copy: bool = True) -> Value:
        """Return the current contents as a value; see :func:`value_of` for ``copy``."""
        return value_of(self.load(), copy) if self.exposed else self.value
