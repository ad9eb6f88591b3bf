"""An adapter that lets a user's codec work on buffers that are split across devices."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpc_fl.compression.arrays import as_tensor
from hpc_fl.compression.backends import Array
from hpc_fl.compression.codec import Buffer, Codec, Kept
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import Reading


@dataclass(frozen=True)
class HostCodec:
    """Runs a codec on host copies of its buffers. The methods are those of :class:`Codec`.

    A user's codec may assume that a buffer is one block of memory. Residuals still stay on the devices
    between calls.

    Args:
        codec: A :class:`Codec`, or an object with its methods. All other attributes are read from it.
    """

    codec: Codec

    def __getattr__(self, name: str) -> Any:
        # self.codec would recurse here while a copy or an unpickled object has no attributes yet.
        return getattr(object.__getattribute__(self, "codec"), name)

    def __repr__(self) -> str:
        return repr(self.codec)  # Ranks compare their codecs, and not every rank has to split its model.

    def at(self, round_: int, party_id: int) -> HostCodec:
        return HostCodec(self.codec.at(round_, party_id))

    def encode(self, x: Tensor) -> Payload:
        return self.codec.encode(x.cpu())

    def encode_keeping(self, x: Tensor, kept: Kept | None, spare: Tensor) -> tuple[Payload, Kept]:
        host = x.cpu()
        # An empty state or None is passed as it is. The new residual is copied back to the devices of spare.
        payload, state = self.codec.encode_keeping(host, kept and _copies(kept), torch.empty_like(host))
        return payload, {
            name: spare.copy_(tensor) if name == "residual" else tensor for name, tensor in state.items()
        }

    def encode_sum(self, x: Tensor, e: Tensor, spare: Tensor, hints: Kept) -> Payload:
        host = x.cpu()
        return self.codec.encode_sum(host, e.cpu(), torch.empty_like(host), hints)

    def form_residual(self, kept: Kept) -> None:
        if isinstance(self.codec, Codec):
            host_state = _copies(kept)
            self.codec.form_residual(host_state)
            new_state = {
                name: kept[name].copy_(tensor) if name == "residual" else tensor
                for name, tensor in host_state.items()
            }
            kept.update(new_state)

    def read(self, payload: Payload, like: Array) -> Reading:
        reading = self.codec.read(payload, np.empty(like.size, np.float32))

        def add(weight: float, out: Array) -> None:
            with _written_back(out) as host:
                reading.add(weight, host.numpy())

        return Reading(add, indices=reading.indices)

    def decode(self, payload: Payload, out: Buffer) -> None:
        with _written_back(out) as host:
            self.codec.decode(payload, host)

    def accumulate(self, payload: Payload, weight: float, out: Buffer) -> None:
        with _written_back(out) as host:
            self.codec.accumulate(payload, weight, host)


def _copies(kept: Kept) -> Kept:
    return {name: tensor.cpu() for name, tensor in kept.items()}


@contextmanager
def _written_back(buffer: Buffer) -> Iterator[Tensor]:
    """Yield the buffer as a host tensor, and copy that back to the buffer afterwards."""
    tensor = as_tensor(buffer)
    host = tensor.cpu()
    yield host
    tensor.copy_(host)
