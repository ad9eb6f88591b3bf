"""The methods that are compared, each through its library's public interface."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from importlib import import_module
from typing import Any, Final, NamedTuple, TypeAlias

from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from benchmarks.time_to_loss.protocol import DEFAULT, DENSE, Knobs
from hpc_fl import horovod as hvd
from hpc_fl.compression import Chunks
from hpc_fl.ddp import compress
from hpc_fl.optimizers import DiLoCo, method

NO_TIME_LIMIT: Final = timedelta(days=20)
"""A limit that a paused benchmark does not reach. ``poll`` accepts at most 24 days."""
_POWERSGD_DENSE_STEPS: Final = 2
"""The fewest uncompressed steps that torch's hook allows with error feedback."""
_OUTER_STEP_SECONDS: Final = 6e-9
_SIGNS_SECONDS: Final = 9e-9
_CHUNKS_SECONDS: Final = 17e-9
"""The nominal processor time per parameter of an exchange, from ``benchmarks.step case=overhead``."""


@dataclass(frozen=True)
class Trainer:
    """A model and an optimiser that a method has connected to the other rank.

    Attributes:
        module: The module to call in a step.
        optimizer: The optimiser to step.
        step_bytes: The nominal bytes that a rank sends per step, which only the tuning uses.
        start_bytes: The further nominal bytes of the first steps.
        codec_seconds: The nominal processor time of compression in a step, where it depends on the options.
        after_step: Is called after each step of the optimiser.
        synchronised: Returns a context in which the model holds the weights that all ranks share.
    """

    module: nn.Module
    optimizer: Optimizer
    step_bytes: float
    start_bytes: float = 0.0
    codec_seconds: float = 0.0
    after_step: Callable[[], object] = lambda: None
    synchronised: Callable[[], AbstractContextManager[None]] = nullcontext

    def step(self, max_norm: float | None) -> None:
        """Clip the gradients if ``max_norm`` is given, and take the optimiser's step."""
        optimizer: Any = self.optimizer
        # Horovod's optimiser must finish its allreduce before the clipping, and not repeat it in step().
        is_horovod = hasattr(optimizer, "synchronize")
        if is_horovod:
            optimizer.synchronize()
        if max_norm is not None:
            nn.utils.clip_grad_norm_(self.module.parameters(), max_norm)
        with optimizer.skip_synchronize() if is_horovod else nullcontext():
            optimizer.step()
        self.after_step()


Open: TypeAlias = Callable[[nn.Module, Optimizer, Knobs], AbstractContextManager[Trainer]]


def _size(model: nn.Module) -> int:
    return sum(param.numel() for param in model.parameters())


@contextmanager
def _alone(model: nn.Module, optimizer: Optimizer, _: Knobs) -> Iterator[Trainer]:
    yield Trainer(model, optimizer, 0)


@contextmanager
def _horovod(compression: str, model: nn.Module, optimizer: Optimizer, _: Knobs) -> Iterator[Trainer]:
    real_hvd = import_module("horovod.torch")
    real_hvd.init()  # Its thread polls every millisecond, so it runs only in this block.
    chosen = getattr(real_hvd.Compression, compression)
    wrapped = real_hvd.DistributedOptimizer(optimizer, model.named_parameters(), compression=chosen)
    yield Trainer(model, wrapped, (2 if compression == "fp16" else 4) * _size(model))
    real_hvd.shutdown()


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
def _bf16(model: nn.Module, optimizer: Optimizer, _: Knobs) -> Iterator[Trainer]:
    with _group() as group:
        ddp = _wrap(model, process_group=group)
        # DDP accepts a function named bf16_compress_hook only with NCCL, although gloo sums bfloat16 too.
        ddp.register_comm_hook(None, lambda _, bucket: default_hooks.bf16_compress_hook(group, bucket))
        yield Trainer(ddp, optimizer, 2 * _size(model))


@contextmanager
def _default(model: nn.Module, optimizer: Optimizer, _: Knobs) -> Iterator[Trainer]:
    with _group() as group:
        ddp = _wrap(model, process_group=group)
        state = compress(ddp, optimizer=optimizer)
        yield Trainer(ddp, optimizer, method.DEFAULT_RATIO * 4 * _size(model))
        state.close()


@contextmanager
def _powersgd(model: nn.Module, optimizer: Optimizer, knobs: Knobs) -> Iterator[Trainer]:
    rank = knobs["rank"]
    # An a x b matrix is sent as two float32 factors of rank * (a + b) elements, unless it is smaller.
    sent = 4 * sum(min(param.numel(), rank * sum(param.shape)) for param in model.parameters())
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
def _per_step(
    model: nn.Module, optimizer: Optimizer, compression: Any, sent: int, codec_seconds: float = 0.0
) -> Iterator[Trainer]:
    hvd.init()
    wrapped = hvd.DistributedOptimizer(optimizer, compression=compression)
    yield Trainer(model, wrapped, sent, codec_seconds=codec_seconds)
    hvd.shutdown()


def _dense(model: nn.Module, optimizer: Optimizer, _: Knobs) -> AbstractContextManager[Trainer]:
    return _per_step(model, optimizer, hvd.Compression.none, 4 * _size(model))


def _compensated(model: nn.Module, optimizer: Optimizer, knobs: Knobs) -> AbstractContextManager[Trainer]:
    codec = method.Method.within(knobs["ratio"]).codec
    n = _size(model)
    seconds = n * (_CHUNKS_SECONDS if isinstance(codec, Chunks) else _SIGNS_SECONDS)
    return _per_step(model, optimizer, hvd.Compression.compensated(**knobs), codec.nbytes(n), seconds)


@contextmanager
def _diloco(model: nn.Module, optimizer: Optimizer, knobs: Knobs) -> Iterator[Trainer]:
    codec = Chunks(keep=knobs["keep"])
    period = knobs["period"]

    @contextmanager
    def global_model() -> Iterator[None]:
        """Swap the global model in, because a rank's own model also holds its unsent changes."""
        parameters = list(model.parameters())
        local_weights = [param.data for param in parameters]
        nn.utils.vector_to_parameters(outer.consensus(), parameters)
        yield
        for param, data in zip(parameters, local_weights, strict=True):
            param.data = data

    sent = codec.nbytes(_size(model)) / period
    seconds = _OUTER_STEP_SECONDS * _size(model) / period
    with _group() as group:
        outer = DiLoCo(model, group, every=period, lr=1, momentum=knobs["momentum"], codec=codec, local=True)
        yield Trainer(
            model, optimizer, sent, codec_seconds=seconds, after_step=outer.step, synchronised=global_model
        )
        outer.close()


class Method(NamedTuple):
    """A way to train on two hosts.

    Attributes:
        curve: The name of its loss curve.
        open: Connects a model and its optimiser. Every rank must call it.
        warmup: The first steps, which allocate buffers or are uncompressed, and are timed separately.
        timed: The least share of the task's steps that is timed afterwards.
        ours: Whether the method is part of hpc_fl.
    """

    curve: str
    open: Open
    warmup: int
    timed: float
    ours: bool = False


_SLOW, _FAST = 1 / 80, 1 / 5
"""The timed share of a task's steps, for methods that wait for the link and for those that mostly compute."""
HOROVOD_FP32: Final = "Horovod fp32"
FREE: Final = "free communication"
BF16 = "DDP + bf16"
POWERSGD = "DDP + PowerSGD"
OUR_DEFAULT = "hpc_fl ddp.compress"
METHODS: Final[Mapping[str, Method]] = {
    HOROVOD_FP32: Method(DENSE, partial(_horovod, "none"), 1, _SLOW),
    "Horovod fp16": Method(DENSE, partial(_horovod, "fp16"), 1, _SLOW),
    "DDP": Method(DENSE, _ddp, 2, _SLOW),
    BF16: Method(DENSE, _bf16, 2, _FAST),
    POWERSGD: Method("powersgd", _powersgd, _POWERSGD_DENSE_STEPS + 1, _FAST),
    "torch local SGD": Method("local_sgd", _local_sgd, 1, _FAST),
    "hpc_fl dense": Method(DENSE, _dense, 2, _SLOW, ours=True),
    OUR_DEFAULT: Method(DEFAULT, _default, 3, _FAST, ours=True),
    "hpc_fl compensated": Method("compensated", _compensated, 3, _FAST, ours=True),
    "hpc_fl DiLoCo + chunks": Method("diloco", _diloco, 1, _FAST, ours=True),
    FREE: Method(DENSE, _alone, 2, _FAST),
}
DEFAULT_AND_PEERS: Final = (BF16, POWERSGD, OUR_DEFAULT, FREE)
"""The methods of ``case=default``."""
CURVE_METHODS: Final = {
    # Several methods share the dense curve, which hpc_fl's own trains.
    spec.curve: name
    for name, spec in METHODS.items()
    if spec.ours or spec.curve != DENSE
}
"""The method that trains each curve."""
