"""Exchanges and training steps on the ranks' devices, compared with plain arithmetic on the CPU.

Every rank must call each check. A check compares only after its last message, so no rank is left waiting.
"""

import os
from contextlib import closing
from copy import deepcopy
from typing import Final

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._C._distributed_c10d import PrefixStore

from hpc_fl.collectives import reduction
from hpc_fl.comm.torch.addresses import interface_of
from hpc_fl.comm.torch.transport import TorchTransport
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, Identity, OneBit, TopK
from hpc_fl.ddp import compress
from hpc_fl.gossip import mixing
from hpc_fl.gossip.topology import Schedule, ring
from hpc_fl.parallel import split

CODECS: Final[dict[str, Codec]] = {"dense": Identity(), "top-k": TopK(ratio=0.01), "1-bit": OneBit()}
_N: Final = 100_003
"""Long enough for the protocols that networks use for bulk data."""


def _pattern(codec: Codec) -> Tensor:
    """Return a buffer whose multiples, and their sums, ``codec`` sends without loss."""
    x = torch.randn(_N, generator=torch.Generator().manual_seed(0))
    if isinstance(codec, TopK):
        return x * (torch.arange(_N) % 401 == 0)
    return x.sign() if isinstance(codec, OneBit) else x


def _require_close(found: Tensor | None, expected: Tensor | None, tolerance: float = 1e-4) -> None:
    torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance, check_device=False)


def check_reduction(codec: Codec, transport: Transport, device: torch.device) -> None:
    """Check two means in a row, of which the second uses the buffers and the residual of the first."""
    pattern = _pattern(codec)
    buffers = [(pattern * (transport.rank + turn)).to(device) for turn in (1, 2)]
    mean = reduction(transport, codec)
    for buffer in buffers:
        mean.allreduce(buffer)
    mean.close()
    for turn, buffer in enumerate(buffers, 1):
        _require_close(buffer, pattern * ((transport.size - 1) / 2 + turn))


def check_gossip(transport: Transport, device: torch.device) -> None:
    """Check one mixing step on a ring."""
    pattern, matrix = _pattern(Identity()), Schedule(ring(transport.size)).matrix(0)
    row, mixer = (pattern * (transport.rank + 1)).to(device), mixing(transport)
    mixer.mix(row[None], matrix, 0)
    mixer.close()
    _require_close(row, pattern * sum(weight * (j + 1) for j, weight in matrix.rows[transport.rank].items()))


def check_pipeline(transport: Transport, device: torch.device) -> None:
    """Check the gradients of a model in two stages, on pairs of ranks that are far apart."""
    torch.manual_seed(0)
    whole = nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 4))
    module, x, y = deepcopy(whole).to(device), torch.randn(16, 32), torch.randn(16, 4)
    torch.autograd.backward(nn.functional.mse_loss(whole(x), y))
    with closing(transport.split(transport.rank % -(-transport.size // 2))) as pair:
        model = split(module, x.to(device), devices=[device] * (2 // pair.size), balance="layers", party=pair)
        model.backward(x.to(device), y, nn.functional.mse_loss)
    for name, parameter in module.named_parameters():
        if model.holds(name):  # A GPU may multiply in TF32.
            _require_close(parameter.grad, whole.get_parameter(name).grad, 1e-3)


class _Product(nn.Module):
    """A model whose gradient is its input."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(_N))

    def forward(self, x: Tensor) -> Tensor:
        return (self.weight * x).sum()


def check_ddp(transport: TorchTransport, device: torch.device) -> None:
    """Check a step of ``ddp.compress`` with each codec, over NCCL on a GPU and over gloo on the CPU."""
    (store, address), rank, size = transport.rendezvous(), transport.rank, transport.size
    os.environ["GLOO_SOCKET_IFNAME"] = interface_of(address)
    backend = "nccl" if device.type == "cuda" else "gloo"
    dist.init_process_group(backend, store=PrefixStore("doctor", store), rank=rank, world_size=size)
    modules = {name: _Product().to(device) for name in CODECS}
    for name, codec in CODECS.items():
        model = nn.parallel.DistributedDataParallel(modules[name])
        state = compress(model, codec)
        model((_pattern(codec) * (rank + 1)).to(device)).backward()
        state.close()
    dist.destroy_process_group()
    for name, codec in CODECS.items():
        _require_close(modules[name].weight.grad, _pattern(codec) * ((size + 1) / 2))
