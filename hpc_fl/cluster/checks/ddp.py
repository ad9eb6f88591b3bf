"""Steps of ``ddp.compress`` on a process group, over NCCL on GPUs and over gloo on the CPU.

Every rank must call each check. A check compares only after its last message, so no rank is left waiting.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import blake2b
from statistics import median
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._C._distributed_c10d import GradBucket, PrefixStore
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from hpc_fl.cluster.checks.exchanges import CODECS, lossless_pattern, require_close
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.torch.addresses import interface_of
from hpc_fl.comm.torch.transport import TorchTransport
from hpc_fl.core.telemetry.units import format_bytes, format_seconds
from hpc_fl.ddp import compress
from hpc_fl.errors import HpcFlError

_LAYERS: Final = 6
_WIDTH: Final = 96
_BUCKET_BYTES: Final = 4 * _WIDTH**2
"""A layer fills a bucket. Buckets are small, so that the host's time is its fixed cost of launching one."""
_BATCH: Final = 8
_STEPS: Final = 6
_WARM_UP: Final = 2
"""The steps that are not timed, because kernels are compiled and DDP rebuilds its buckets."""
_TOLERANCE: Final = 0.1
"""The largest relative error of the steps' mean gradient. Error feedback leaves only one step's rounding."""


@contextmanager
def _process_group(transport: TorchTransport, device: torch.device, name: str) -> Iterator[None]:
    """Create torch's default group. An error leaves it to the next check, since destroying it may hang."""
    if dist.is_initialized():
        dist.destroy_process_group()
    store, address = transport.rendezvous()
    rank = transport.rank
    size = transport.size
    os.environ["GLOO_SOCKET_IFNAME"] = interface_of(address)
    backend = "nccl" if device.type == "cuda" else "gloo"
    gpu = device if device.type == "cuda" else None
    own_store = PrefixStore(f"doctor/{name}", store)
    dist.init_process_group(backend, store=own_store, rank=rank, world_size=size, device_id=gpu)
    yield
    dist.destroy_process_group()


class _Product(nn.Module):
    """A model whose gradient is its input."""

    def __init__(self, n: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(n, dtype=torch.float32))

    def forward(self, x: Tensor) -> Tensor:
        return (self.weight * x).sum()


def check_codecs(transport: TorchTransport, device: torch.device) -> None:
    """Check a step with each codec, on gradients that it sends without loss."""
    results = []
    with _process_group(transport, device, "codecs"):
        for codec in CODECS.values():
            pattern = lossless_pattern(codec)
            module = _Product(len(pattern)).to(device)
            model = DistributedDataParallel(module)
            state = compress(model, codec)
            # Rank r's gradient is (r + 1) * pattern, so the mean over P ranks is (P + 1) / 2 * pattern.
            model((pattern * (transport.rank + 1)).to(device)).backward()
            state.close()
            results.append((module.weight.grad, pattern * ((transport.size + 1) / 2)))
    for gradient, expected in results:
        require_close(gradient, expected)


class _MeanOverRanks(torch.autograd.Function):
    @staticmethod
    def forward(_context: Any, x: Tensor) -> Tensor:
        mean = x / dist.get_world_size()
        dist.all_reduce(mean)
        return mean

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        return _MeanOverRanks.forward(context, gradient)


class _CpuSyncBatchNorm(nn.BatchNorm1d):
    """Replaces torch's SyncBatchNorm, which needs GPUs. It also runs one collective in each pass."""

    def forward(self, x: Tensor) -> Tensor:
        moments = torch.stack([x.mean(0), x.square().mean(0)])
        mean, square = _MeanOverRanks.apply(moments)
        return torch.addcmul(self.bias, self.weight, (x - mean) / (square - mean**2 + self.eps).sqrt())


class _TimedDDP(DistributedDataParallel):
    """Appends the host's time in each call of the communication hook to ``seconds``."""

    seconds: list[float]

    def register_comm_hook(self, state: object, hook: Callable[..., Future[Tensor]]) -> None:
        def timed(state: object, bucket: GradBucket) -> Future[Tensor]:
            began = time.perf_counter()
            future = hook(state, bucket)
            seconds.append(time.perf_counter() - began)
            return future

        # A hook that referred to this module would keep it, and its process group, alive for ever.
        seconds: list[float] = []
        self.seconds = seconds
        super().register_comm_hook(state, timed)


def _network(norm: Callable[[int], nn.Module]) -> nn.Module:
    torch.manual_seed(0)
    blocks = ((nn.Linear(_WIDTH, _WIDTH, bias=False), norm(_WIDTH), nn.Tanh()) for _ in range(_LAYERS))
    return nn.Sequential(*(layer for block in blocks for layer in block))


def _gradient(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    """Run a backward pass, and return a flat copy of all gradients on the host."""
    model.zero_grad()
    torch.autograd.backward(nn.functional.mse_loss(model(x), y))
    return torch.cat([param.grad.flatten() for param in model.parameters() if param.grad is not None]).cpu()


def check_sync_batch_norm(transport: TorchTransport, device: torch.device) -> dict[str, Any]:
    """Check ``compress(model, optimizer=...)`` while SyncBatchNorm's collectives run between its buckets.

    Returns:
        The buckets, and the slowest rank's median seconds in the hook, as JSON values.

    Raises:
        HpcFlError: If the gradients differ between ranks, or from those of the whole batch on the CPU.
    """
    # (inputs and targets, ranks, batch, width)
    batches = torch.randn(
        2, transport.size, _BATCH, _WIDTH, dtype=torch.float32, generator=torch.Generator().manual_seed(0)
    )
    expected = _gradient(_network(nn.BatchNorm1d), *batches.flatten(1, 2))
    module = _network(nn.SyncBatchNorm if device.type == "cuda" else _CpuSyncBatchNorm).to(device)
    mean_gradient = torch.zeros_like(expected)
    hook_seconds = []
    with _process_group(transport, device, "norm"):
        model = _TimedDDP(module, bucket_cap_mb=_BUCKET_BYTES / 2**20)
        optimizer = torch.optim.AdamW(module.parameters(), lr=0.0)  # All steps have the same true gradient.
        state = compress(model, optimizer=optimizer)
        for _ in range(_STEPS):
            mean_gradient += _gradient(model, *batches[:, transport.rank].to(device)) / _STEPS
            optimizer.step()
            hook_seconds.append(model.seconds.copy())
            model.seconds.clear()
        algorithm = state.algorithm
        state.close()

    # The first bucket also waits for the other ranks, and the last one for all exchanges.
    # hook_seconds is (steps, buckets), and each bucket gets its median over the steps.
    first, *middle, last = map(median, zip(*hook_seconds[_WARM_UP:], strict=True))
    seconds = {"per_bucket": median(middle), "first_bucket": first, "last_bucket": last}
    rank_results = allgather_json(
        transport, {**seconds, "digest": blake2b(mean_gradient.numpy().tobytes()).hexdigest()}
    )

    error = float(torch.dist(mean_gradient, expected) / expected.square().sum().sqrt())
    if not error < _TOLERANCE:  # NaN fails too.
        raise HpcFlError(f"the gradients are {error:.0%} off those of the whole batch on the CPU")
    if len({rank_result["digest"] for rank_result in rank_results}) > 1:
        raise HpcFlError("the gradients differ between the ranks")
    return {
        "device": device.type,
        "algorithm": algorithm,
        "buckets": len(hook_seconds[-1]),
        "bucket_bytes": _BUCKET_BYTES,
        "gradient_error": error,
        "host_seconds": {name: max(rank_result[name] for rank_result in rank_results) for name in seconds},
    }


def bucket_lines(result: dict[str, Any]) -> list[str]:
    """Describe a result of :func:`check_sync_batch_norm`."""
    times = {name: format_seconds(seconds) for name, seconds in result["host_seconds"].items()}
    buckets = f"{result['buckets']} buckets of {format_bytes(result['bucket_bytes'])}"
    on_cpu = "on the CPU, the times include encoding and sending, and our own layer replaces SyncBatchNorm"
    lines = [
        f"host time per bucket: {times['per_bucket']} ({buckets}, {result['algorithm']})",
        f"with their waits, the first takes {times['first_bucket']} and the last {times['last_bucket']}",
    ]
    if result["device"] == "cpu":
        lines.append(on_cpu)
    return lines
