"""Workers that time a pipelined transformer step, and the exchange between multi-rank parties.

hpc_fl's stages are threads of one process, and those of ``torch.distributed.pipelining`` are processes over
gloo. Both get the same layers and micro-batches, and one core per stage.
"""

import os
import time
from collections.abc import Callable
from functools import partial
from itertools import accumulate
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch._C._distributed_c10d import TCPStore
from torch.nn import functional
from torch.profiler import ProfilerActivity, profile

from hpc_fl import models
from hpc_fl.bench.processes import worker
from hpc_fl.bench.record import interleave, timed
from hpc_fl.comm.torch.addresses import LOOPBACK
from hpc_fl.comm.torch.rendezvous import serve_store
from hpc_fl.parallel import split

_WIDTH: Final = 256
_TOKENS: Final = 128
_PORT: Final = 29517


class _Embedding(nn.Module):
    """Token and position embeddings: (batch, T) -> (batch, T, width)."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(_WIDTH, _WIDTH)
        self.positions = nn.Embedding(_TOKENS, _WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        embedded: Tensor = self.tokens(x) + self.positions.weight
        return embedded


def make_layers(depth: int) -> list[nn.Module]:
    """Return the layers of a decoder with ``depth`` blocks, initialised from torch's global seed."""
    decoder = models.transformer((_TOKENS,), _WIDTH, width=_WIDTH, depth=depth)
    blocks = decoder.get_submodule("blocks")
    return [_Embedding(), *blocks.children(), nn.LayerNorm(_WIDTH), nn.Linear(_WIDTH, _WIDTH)]


def make_batch(size: int) -> tuple[Tensor, Tensor]:
    """Return random tokens and targets, each of shape (size, T)."""
    tokens = torch.randint(0, _WIDTH, (2, size, _TOKENS))
    return tokens[0], tokens[1]


def loss_of(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross-entropy over all tokens."""
    return functional.cross_entropy(outputs.flatten(0, 1), targets.flatten())


def allocated(work: Callable[[], Any]) -> int:
    """Call ``work`` and return the peak bytes of the CPU tensors that it allocates on this thread."""
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True) as profiler:
        work()
    assert profiler.profiler is not None
    events = [event for event in profiler.profiler.kineto_results.events() if event.name() == "[memory]"]
    # A release has a negative size, so the running sum is the memory in use.
    changes = (event.nbytes() for event in sorted(events, key=lambda event: event.start_ns()))
    return max(accumulate(changes), default=0)


def ours(schedule: str, stages: int, microbatches: int, depth: int, batch: int, times: int) -> float:
    """Return the median seconds of a step of hpc_fl's pipeline, whose stages are threads of this process."""
    torch.manual_seed(0)
    module = nn.Sequential(*make_layers(depth))
    x, y = make_batch(batch)
    model = split(module, x, stages=stages, microbatches=microbatches, schedule=schedule)
    return interleave(partial(timed, lambda: model.backward(x, y, loss_of)), times=times, warmup=2)[0]


def torch_step_seconds(stages: int, microbatches: int, depth: int, batch: int, times: int) -> float:
    """Return the median seconds of a step of torch's 1F1B pipeline. One process per stage must call this."""
    from torch import distributed
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    torch.manual_seed(0)
    torch.set_num_threads(1)
    rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    store = serve_store(LOOPBACK, _PORT) if rank == 0 else TCPStore(LOOPBACK, _PORT)
    distributed.init_process_group("gloo", store=store, rank=rank, world_size=stages)

    layers = make_layers(depth)
    x, y = make_batch(batch)
    # The stages share the blocks evenly. The first also has the embedding, and the last the head.
    ends = [0, *(1 + round(depth * stage / stages) for stage in range(1, stages)), len(layers)]
    part = nn.Sequential(*layers[ends[rank] : ends[rank + 1]])
    schedule = Schedule1F1B(
        PipelineStage(part, rank, stages, torch.device("cpu")), microbatches, loss_fn=loss_of
    )

    def step() -> None:
        if rank == 0:
            schedule.step(x)
        elif rank == stages - 1:
            schedule.step(target=y, losses=[])
        else:
            schedule.step()
        distributed.barrier()

    seconds = interleave(partial(timed, step), times=times, warmup=2)[0]
    distributed.destroy_process_group()
    return seconds


def exchange(elements: int, times: int) -> list[float]:
    """Time the allreduces of two stages, concurrently and sequentially. All 4 ranks must call this."""
    from hpc_fl.collectives.dense.auto import ALGORITHMS
    from hpc_fl.core.telemetry.ledger import Ledger

    with worker() as (world, _):
        stage = world.rank % 2
        # The two ranks that hold the same stage, one of each party, reduce together.
        collective = ALGORITHMS["ring"](world.split(stage, world.rank), Ledger())
        buffer = torch.ones(elements)

        def take_turns(*turns: tuple[int, ...]) -> float:
            """Return the seconds of all turns. A turn lists the stages that reduce at the same time."""
            world.barrier()
            begin = time.perf_counter()
            for stages in turns:
                if stage in stages:
                    collective.allreduce(buffer)
                world.barrier()
            return time.perf_counter() - begin

        return interleave(lambda: take_turns((0, 1)), lambda: take_turns((0,), (1,)), times=times)
