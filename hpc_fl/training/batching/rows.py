"""The inputs of a store's samples by row number, for distillation, which draws them across parties."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeAlias

import numpy as np
import torch
from torch import Tensor

from hpc_fl.core.rng import key
from hpc_fl.data.stores.parties import PartyStore, Request
from hpc_fl.errors import DataError


class OnDemandRows:
    """Stands for ``store.x`` of a store that is read on demand, with the methods that distillation uses.

    Each sample is read alone with a seed of its own, so teacher and student see the same augmentation.
    """

    def __init__(self, store: PartyStore) -> None:
        self._store = store
        self.device = store.device

    def __len__(self) -> int:
        return int(self._store.counts.sum())

    def __getitem__(self, index: slice | Tensor) -> Tensor:
        store = self._store
        rows = np.arange(*index.indices(len(self))) if isinstance(index, slice) else index.cpu().numpy()
        # Turn each row into its party and its index among that party's samples.
        places = np.searchsorted(store.starts + store.counts, rows, side="right")
        pairs = zip((store.party_ids[place] for place in places), rows - store.starts[places], strict=True)
        batches = store.batches(Request(party, np.array([row]), key(party, int(row))) for party, row in pairs)
        inputs = [batch.inputs for batch in batches if isinstance(batch.inputs, Tensor)]
        shapes = {tuple(sample.shape[1:]) for sample in inputs}
        if len(shapes) != 1:
            raise DataError(f"distillation needs inputs of one shape, but samples have the shapes {shapes}")
        return torch.cat(inputs)

    def tensor_split(self, parts: int) -> Iterator[Tensor]:
        """Yield all inputs in order, as ``parts`` batches of nearly equal size."""
        return map(self.__getitem__, torch.arange(len(self)).tensor_split(parts))

    def split(self, size: int) -> Iterator[Tensor]:
        """Yield all inputs in order, in batches of ``size``."""
        return (self[start : start + size] for start in range(0, len(self), size))


Rows: TypeAlias = Tensor | OnDemandRows
"""The inputs (n, ...) of samples."""
