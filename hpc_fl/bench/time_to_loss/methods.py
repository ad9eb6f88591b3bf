"""The methods that are compared, each through its library's public interface."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from importlib import import_module
from typing import Any, Final, NamedTuple, TypeAlias

from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from hpc_fl import horovod as hvd
from hpc_fl.bench.time_to_loss.protocol import DENSE, Knobs
from hpc_fl.compression import Chunks, OneBit, TopK
from hpc_fl.optimizers import DiLoCo

NO_TIME_LIMIT: Final = timedelta(days=20)
"""A limit that a paused benchmark does not reach. ``poll`` accepts at most 24 days."""
_POWERSGD_DENSE_STEPS: Final = 2
"""The fewest uncompressed steps that torch's hook allows with error feedback."""


@dataclass(frozen=True)
class Trainer:
    """A model and an optimiser that a method has connected to the other rank.

    Attributes:
        module: The module to call in a step.
        optimizer: The optimiser to step.
        step_bytes: The nominal bytes that a rank sends per step, which only the tuning uses.
        start_bytes: The further nominal bytes of the first steps.
        after_step: Is called after each step of the optimiser.
        synchronised: Returns a context in which the model holds the weights that all ranks share.
    """

    module: nn.Module
    optimizer: Optimizer
    step_bytes: float
    start_bytes: float = 0.0
    after_step: Callable[[], object] = lambda: None
    synchronised: Callable[[], AbstractContextManager[None]] = nullcontext


Open: TypeAlias = Callable[[nn.Module, Optimizer, Knobs], AbstractContextManager[Trainer]]


def _size(model: nn.Module) -> int:
    return sum(one.numel() for one in model.parameters())


@contextmanager
def _alone(model: nn.Module, optimizer: Optimizer, _: Knobs) -> Iterator[Trainer]:
    yield Trainer(model, optimizer, 0)


@contextmanager
def _horovod(compression: str, model: nn.Module, optimizer: Optimizer, _: Knobs) -> Iterator[Trainer]:
    theirs = import_module("horovod.torch")
    theirs.init()  # Its thread polls every millisecond, so it runs only in this block.
    chosen = getattr(theirs.Compression, compression)
    wrapped = theirs.DistributedOptimizer(optimizer, model.named_parameters(), compression=chosen)
    yield Trainer(model, wrapped, (2 if compression == "fp16" else 4) * _size(model))
    theirs.shutdown()


@contextmanager
def _group() -> Iterator[Any]:
    """Open a gloo group that survives a pause of the benchmark."""
    group = distributed.new_group(timeout=NO_TIME_LIMIT)
    yield group
    distributed.destroy_process_group(group)


_wrap: Final = partial(DistributedDataParallel, gradient_as_bucket_view=True, init_sync=False)
"""DDP at its fastest: without a copy of the gradients, and without a broadcast of the initial weights."""


@contextmanager
def _ddp(model: nn.Module, optimizer: Optimizer, _: Knobs) -> Iterator[Trainer]:
    with _group() as group:
        yield Trainer(_wrap(model, process_group=group), optimizer, 4 * _size(model))


@contextmanager
def _powersgd(model: nn.Module, optimizer: Optimizer, knobs: Knobs) -> Iterator[Trainer]:
    rank = knobs["rank"]
    sent = 4 * sum(min(one.numel(), rank * sum(one.shape)) for one in model.parameters())
    with _group() as group:
        # Use one bucket: over gloo, the hook's collectives for several buckets interleave and crash the job.
        ddp = _wrap(model, process_group=group, bucket_cap_mb=4096)
        state = powerSGD_hook.PowerSGDState(group, rank, start_powerSGD_iter=_POWERSGD_DENSE_STEPS)
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
        yield Trainer(ddp, optimizer, sent, start_bytes=_POWERSGD_DENSE_STEPS * (4 * _size(model) - sent))


@contextmanager
def _local_sgd(model: nn.Module, optimizer: Optimizer, knobs: Knobs) -> Iterator[Trainer]:
    period = knobs["period"]
    with _group() as group:
        # The averager first acts after its warm-up, so this makes it act at the end of each period.
        averager = PeriodicModelAverager(period, warmup_steps=period - 1, process_group=group)
        average = partial(averager.average_parameters, list(model.parameters()))
        yield Trainer(model, optimizer, 4 * _size(model) / period, after_step=average)


@contextmanager
def _per_step(model: nn.Module, optimizer: Optimizer, compression: Any, sent: int) -> Iterator[Trainer]:
    hvd.init()
    yield Trainer(model, hvd.DistributedOptimizer(optimizer, compression=compression), sent)
    hvd.shutdown()


def _dense(model: nn.Module, optimizer: Optimizer, _: Knobs) -> AbstractContextManager[Trainer]:
    return _per_step(model, optimizer, hvd.Compression.none, 4 * _size(model))


def _topk(model: nn.Module, optimizer: Optimizer, knobs: Knobs) -> AbstractContextManager[Trainer]:
    return _per_step(model, optimizer, hvd.Compression.topk(**knobs), TopK(**knobs).nbytes(_size(model)))


def _onebit(model: nn.Module, optimizer: Optimizer, knobs: Knobs) -> AbstractContextManager[Trainer]:
    return _per_step(model, optimizer, hvd.Compression.onebit(**knobs), OneBit(**knobs).nbytes(_size(model)))


def _compensated(model: nn.Module, optimizer: Optimizer, knobs: Knobs) -> AbstractContextManager[Trainer]:
    sent = round(4 * knobs["ratio"] * _size(model))
    return _per_step(model, optimizer, hvd.Compression.compensated(**knobs), sent)


@contextmanager
def _diloco(model: nn.Module, optimizer: Optimizer, knobs: Knobs) -> Iterator[Trainer]:
    codec, period = Chunks(keep=knobs["keep"]), knobs["period"]
    outer = DiLoCo(model, every=period, lr=1.0, momentum=0.0, codec=codec, local=True)

    @contextmanager
    def global_model() -> Iterator[None]:
        """Swap the global model in, because a rank's own model also holds its unsent changes."""
        parameters = list(model.parameters())
        own = [one.data for one in parameters]
        nn.utils.vector_to_parameters(outer.consensus(), parameters)
        yield
        for one, data in zip(parameters, own, strict=True):
            one.data = data

    sent = codec.nbytes(_size(model)) / period
    yield Trainer(model, optimizer, sent, after_step=outer.step, synchronised=global_model)
    outer.close()


class Method(NamedTuple):
    """A way to train on two hosts.

    Attributes:
        curve: The name of its loss curve.
        open: Connects a model and its optimiser. Every rank must call it.
        warmup: The first steps, which allocate buffers or are uncompressed, and are timed separately.
        timed: The least number of steps that are timed afterwards.
        ours: Whether the method is part of hpc_fl.
    """

    curve: str
    open: Open
    warmup: int
    timed: int
    ours: bool = False


HOROVOD_FP32: Final = "Horovod fp32"
FREE: Final = "free communication"
METHODS: Final[Mapping[str, Method]] = {
    HOROVOD_FP32: Method(DENSE, partial(_horovod, "none"), 1, 2),
    "Horovod fp16": Method(DENSE, partial(_horovod, "fp16"), 1, 2),
    "DDP": Method(DENSE, _ddp, 2, 2),
    "DDP + PowerSGD": Method("powersgd", _powersgd, _POWERSGD_DENSE_STEPS + 1, 10),
    "torch local SGD": Method("local_sgd", _local_sgd, 1, 10),
    "hpc_fl dense": Method(DENSE, _dense, 2, 2, ours=True),
    "hpc_fl top-k": Method("topk", _topk, 3, 10, ours=True),
    "hpc_fl 1-bit": Method("onebit", _onebit, 3, 10, ours=True),
    "hpc_fl compensated": Method("compensated", _compensated, 3, 10, ours=True),
    "hpc_fl DiLoCo + chunks": Method("diloco", _diloco, 1, 10, ours=True),
    FREE: Method(DENSE, _alone, 2, 10),
}
CURVE_METHODS: Final = {one.curve: name for name, one in METHODS.items() if one.ours or one.curve != DENSE}
"""The method that trains each curve."""
