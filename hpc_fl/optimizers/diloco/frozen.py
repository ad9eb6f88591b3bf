"""Finds the frozen parameters that change, such as an EMA copy, without copying or sending any."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import torch
from torch import Tensor

from hpc_fl.core.slots import as_bytes
from hpc_fl.optimizers.diloco.local_shard import LocalShard
from hpc_fl.optimizers.dtensors import local_part

_COLUMNS: Final = 1021
"""A prime, so that values which move by a layer's width land in other columns."""


class FrozenWatch:
    """Compares values, as a write through ``.data`` leaves no other trace.

    Each comparison reads the frozen parameters once on their device, so ordinary rounds make none.

    Args:
        shard: This rank's part of the model.
        changed: The parameters that had changed before a resume.
    """

    def __init__(self, shard: LocalShard, changed: Iterable[str] = ()) -> None:
        self._shard = shard
        names = sorted({*self.names()} - {*changed})
        self._initial = dict(zip(names, self.fingerprints(names), strict=True))

    def names(self) -> list[str]:
        """Return the parameters that are not synchronised."""
        self._shard.follow_replaced_modules()
        synchronised = set(self._shard.parameters)
        return [name for name in self._shard.all_parameters() if name not in synchronised]

    def changed(self) -> list[str]:
        """Return those of :meth:`names` whose part on this rank has changed since the start."""
        names = self.names()
        pairs = zip(names, self.fingerprints(names), strict=True)
        return [name for name, now in pairs if now != self._initial.get(name)]

    def fingerprints(self, names: Sequence[str]) -> list[int]:
        """Return a 64-bit hash of this rank's part of each named parameter."""
        tensors = self._shard.all_parameters()
        device = self._shard.model_device
        hashes = [_fingerprint(local_part(tensors[name])).to(device) for name in names]
        return torch.stack(hashes).tolist() if hashes else []


def _fingerprint(tensor: Tensor) -> Tensor:
    """Hash the bytes by sums that wrap, and so are exact. A tensor without plain bytes gives 0."""
    is_packed = tensor.is_quantized or hasattr(tensor, "__tensor_flatten__")
    if is_packed or tensor.is_meta or tensor.layout != torch.strided:
        return torch.tensor(0)

    # The terms are the column sums of the full rows of int64 values, and then each remaining byte.
    data = as_bytes(tensor)
    full_rows_end = len(data) - len(data) % (8 * _COLUMNS)
    terms = data[full_rows_end:].long()
    if full_rows_end:
        # A view as int64 needs an offset that is a multiple of 8 bytes.
        aligned = data.clone() if data.storage_offset() % 8 else data
        terms = torch.cat([aligned[:full_rows_end].view(torch.int64).view(-1, _COLUMNS).sum(0), terms])
    # Odd factors lose no bit, and a high power keeps small changes from cancelling.
    return (terms * (2 * torch.arange(len(terms), device=terms.device) + 1).pow(15)).sum()
