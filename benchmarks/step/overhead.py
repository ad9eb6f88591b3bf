"""The time and memory that compression adds to a step in shared memory, where the link costs nothing."""

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Adam, Optimizer

from benchmarks.groups import gloo_nodes
from hpc_fl import horovod as hvd
from hpc_fl.bench.collectives.cases import gloo_group
from hpc_fl.bench.processes import resident, run_worker, worker
from hpc_fl.bench.record import Record, interleave
from hpc_fl.comm.measurement_cache import max_over_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Chunks, Codec, OneBit, TopK
from hpc_fl.ddp import compress
from hpc_fl.optimizers import DiLoCo
from hpc_fl.optimizers.method import DEFAULT_RATIO

_Trainer: TypeAlias = tuple[nn.Module, Optimizer, Callable[[], object]]
"""The module to call, the optimiser to step, and a function to call after each step."""
_Connect: TypeAlias = Callable[[nn.Module, Optimizer], _Trainer]
_PERIOD: Final = 4
_WORDS = 30522
_WIDTH = 384
_CLASSES = 45
_ROWS = 16
_TOKENS = 12
_ALONE = "no exchange"
_DDP = "DDP"
_DEFAULT = "ddp.compress, default"


class _Encoder(nn.Module):
    """A text classifier of MiniLM's size, with 22 million parameters."""

    def __init__(self) -> None:
        super().__init__()
        layers = [
            nn.TransformerEncoderLayer(
                _WIDTH, nhead=12, dim_feedforward=4 * _WIDTH, dropout=0.0, batch_first=True
            )
            for _ in range(6)
        ]
        self.layers = nn.Sequential(nn.Embedding(_WORDS, _WIDTH), *layers)
        self.head = nn.Linear(_WIDTH, _CLASSES)

    def forward(self, tokens: Tensor, labels: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self.head(self.layers(tokens).mean(1)), labels)


def _horovod(compression: Any, model: nn.Module, optimizer: Optimizer) -> _Trainer:
    return model, hvd.DistributedOptimizer(optimizer, compression=compression), lambda: None


def _ddp(how: Codec | float | None, model: nn.Module, optimizer: Optimizer) -> _Trainer:
    """Wrap the model in DDP, and compress with a codec, by a ratio, or not at all."""
    ddp = DistributedDataParallel(model, gradient_as_bucket_view=True)
    if isinstance(how, Codec):
        compress(ddp, how)
    elif how is not None:
        compress(ddp, optimizer=optimizer, ratio=how)
    return ddp, optimizer, lambda: None


def _diloco(model: nn.Module, optimizer: Optimizer, **options: Any) -> _Trainer:
    return model, optimizer, DiLoCo(model, every=_PERIOD, lr=1.0, momentum=0.0, **options).step


_SUBJECTS: Final[dict[str, _Connect]] = {
    _ALONE: lambda model, optimizer: (model, optimizer, lambda: None),
    "Horovod interface, dense": partial(_horovod, hvd.Compression.none),
    "Horovod interface, top-k": partial(_horovod, hvd.Compression.topk(0.003)),
    "Horovod interface, 1-bit": partial(_horovod, hvd.Compression.onebit(384)),
    _DDP: partial(_ddp, None),
    _DEFAULT: partial(_ddp, DEFAULT_RATIO),
    "ddp.compress, top-k": partial(_ddp, TopK(ratio=0.003)),
    "ddp.compress, 1-bit": partial(_ddp, OneBit(block=384)),
    "ddp.compress, ratio 1/20": partial(_ddp, 1 / 20),
    "ddp.compress, ratio 1/50": partial(_ddp, 1 / 50),
    "DiLoCo, dense": _diloco,
    "DiLoCo, chunks": partial(_diloco, codec=Chunks(keep=256), local=True),
}
SELECTIONS: Final = {"all": tuple(_SUBJECTS), "default": (_ALONE, _DDP, _DEFAULT)}
"""The subjects to measure, by the value of the option ``subjects``."""
_DEFAULT_TARGET: Final = 1.05
"""The default's longest step, relative to plain DDP's."""
_TIME_TARGETS: Final = dict.fromkeys(
    (
        "Horovod interface, top-k",
        "Horovod interface, 1-bit",
        "ddp.compress, top-k",
        "DiLoCo, dense",
        "DiLoCo, chunks",
    ),
    1.2,
)
_MEMORY_TARGETS: Final = {_DEFAULT: 1.6, "ddp.compress, top-k": 1.5, "ddp.compress, 1-bit": 2.0}
"""The most memory above DDP's, in model sizes."""


def time_records(ranks: int, times: int, subjects: str = "all") -> list[Record]:
    """Compare each subject's step with one without communication, and the default's with DDP's."""
    seconds = run_worker(step_seconds, times, subjects, where=ranks)
    alone = seconds.pop(_ALONE)
    records = [
        Record.of(f"encoder, a step, {name}", took, _ALONE, alone, _TIME_TARGETS.get(name), ranks=ranks)
        for name, took in seconds.items()
    ]
    case = f"encoder, a step, {_DEFAULT}"
    return [*records, Record.of(case, seconds[_DEFAULT], _DDP, seconds[_DDP], _DEFAULT_TARGET, ranks=ranks)]


def memory_records(per_node: int, nodes: int = 1, subjects: str = "all") -> list[Record]:
    """Report the peak memory of ``ddp.compress`` above DDP's. Each subject gets new processes."""
    ranks = per_node * nodes
    # With a fixed threshold, glibc returns freed tensors to the system, so that the peak is repeatable.
    measure = partial(run_worker, peak_memory, where=ranks, variables={"MALLOC_MMAP_THRESHOLD_": "65536"})
    plain = measure(_DDP, nodes)
    records = []
    for name in (subject for subject in SELECTIONS[subjects] if subject.startswith("ddp.compress")):
        peak = measure(name, nodes)
        target = _MEMORY_TARGETS.get(name)
        case = f"encoder, memory above DDP's, {name}"
        records.append(Record.of(case, peak - plain, "the model", 1.0, target, ranks=ranks, unit="models"))
    return records


def _period_of(name: str, transport: Transport) -> Callable[[], float]:
    """Return a function that trains a new model for one period, and returns the seconds per step."""
    torch.manual_seed(0)
    model = _Encoder()
    generator = torch.Generator().manual_seed(transport.rank)
    module, optimizer, after_step = _SUBJECTS[name](model, Adam(model.parameters(), 1e-4, fused=True))

    def period() -> float:
        transport.barrier()
        start = time.perf_counter()
        for _ in range(_PERIOD):
            tokens = torch.randint(_WORDS, (_ROWS, _TOKENS), generator=generator)
            module(tokens, tokens[:, 0] % _CLASSES).backward()
            optimizer.step()
            after_step()
            # Gradients that outlive a turn reserve the heap's large blocks for one subject, and the others
            # then pay a page fault for each 4 KB of the embedding's gradient.
            optimizer.zero_grad()
        return max_over_ranks(transport, time.perf_counter() - start) / _PERIOD

    return period


def step_seconds(times: int, subjects: str) -> dict[str, float]:
    """Return each subject's median step time, taken in turns, in a worker. Every rank must call this."""
    hvd.init()
    with worker(threads=1) as (transport, _), gloo_group(transport):
        periods = {name: _period_of(name, transport) for name in SELECTIONS[subjects]}
        return dict(zip(periods, interleave(*periods.values(), times=times), strict=True))


def peak_memory(name: str, nodes: int) -> float:
    """Return the peak memory of a subject's first steps in model sizes, in a worker (collective)."""
    with worker(threads=1) as (transport, _), gloo_nodes(transport, nodes):
        _period_of(name, transport)()
        peak = max_over_ranks(transport, resident()["VmHWM"])
    # A model on the meta device has a size, but takes no memory.
    with torch.device("meta"):
        return peak / sum(param.nbytes for param in _Encoder().parameters())
