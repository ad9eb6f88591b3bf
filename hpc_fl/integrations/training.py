"""The integrations' shared options and byte counts, and the check that each step was compressed."""

import warnings
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from hpc_fl.ddp import CompressionState
from hpc_fl.ddp.codecs import CodecLike
from hpc_fl.ddp.steps import parameters_of
from hpc_fl.errors import CodecError, ModelError
from hpc_fl.integrations.model import CompressedModel, Options
from hpc_fl.optimizers.buckets.bucketing import is_nonzero
from hpc_fl.optimizers.dtensors import local_part
from hpc_fl.optimizers.method import DEFAULT_RATIO, Method


class TrainingCompression:
    """The gradient compression of a framework's training. Each integration returns a subclass.

    The arguments are those of :func:`hpc_fl.ddp.compress`, and the framework supplies the model and the
    optimisers. Without ``codec`` and ``ratio``, gradients are sent with 4 bits per element. ``replicas`` may
    also be a function that returns the group, because Lightning creates process groups only in ``fit()``.

    Raises:
        CodecError: If ``ratio`` is out of range, or is given with ``codec``.
    """

    def __init__(
        self,
        codec: CodecLike = None,
        *,
        ratio: float | None = None,
        loss_scale: Callable[[], float] | None = None,
        levels: int | None = None,
        scheme: str = "auto",
        replicas: Any = None,
        delay_compensation: bool = True,
    ) -> None:
        if codec is None:
            ratio = DEFAULT_RATIO if ratio is None else ratio
            Method.within(ratio)  # raises CodecError for a ratio that is out of range
        elif ratio is not None:
            raise CodecError(f"ratio={ratio!r} chooses the codec, but a codec is given too. Pass only one.")
        self._options = Options(codec, ratio, loss_scale, levels, scheme, replicas, delay_compensation)
        self._models: list[CompressedModel] = []
        self._offsets = (0, 0)
        """What :attr:`bytes_sent` and :attr:`dense_bytes` add to the counts of the models' current states."""
        self._has_warned = False

    @property
    def states(self) -> list[CompressionState]:
        """The state of each compressed model. A new wrapper has a new state, so do not keep them."""
        return [model.state for model in self._models]

    @property
    def state(self) -> CompressionState | None:
        """The first of :attr:`states`, or None before the training and in a single process."""
        return self._models[0].state if self._models else None

    @property
    def bytes_sent(self) -> int:
        """The bytes that this rank has sent for gradients in this training. A resume adds rank 0's."""
        return self._offsets[0] + sum(state.bytes_sent for state in self.states)

    @property
    def dense_bytes(self) -> int:
        """The bytes that uncompressed gradients would have taken in the steps of :attr:`bytes_sent`."""
        return self._offsets[1] + sum(state.dense_bytes for state in self.states)

    def metrics(self) -> dict[str, int]:
        """Return the byte counts under the names that the framework's logger gets."""
        return {"compression/bytes_sent": self.bytes_sent, "compression/dense_bytes": self.dense_bytes}

    def _counts(self) -> list[int]:
        return [self.bytes_sent, self.dense_bytes]

    def _count_from(self, counts: Sequence[int] = (0, 0)) -> None:
        """Make :attr:`bytes_sent` and :attr:`dense_bytes` continue from ``counts``."""
        self._offsets = (0, 0)  # The properties below include the offsets.
        self._offsets = (counts[0] - self.bytes_sent, counts[1] - self.dense_bytes)

    def _use(self, models: Iterable[CompressedModel]) -> None:
        """Count and check ``models`` from now on, instead of the earlier ones."""
        counts = self._counts()
        self._models = list(models)
        self._count_from(counts)

    def _release(self) -> None:
        """Close the models' compression, and keep the byte counts."""
        closing = self._models
        self._use([])
        for model in closing:
            model.close()

    def _follow(self, model: nn.Module, optimizers: Sequence[Optimizer], processes: int) -> None:
        """Compress the only model of a trainer, whose wrapper or optimisers may be new."""
        if self._is_alone(processes, model):
            return
        if self._models and not self._models[0].is_on(model):
            self._release()
        current = CompressedModel.of(model, optimizers, self._options)
        if self._models != [current]:
            self._use([current])

    def _is_alone(self, processes: int, model: nn.Module) -> bool:
        """Return whether nothing is exchanged, and then warn once. DataParallel does exchange gradients."""
        alone = processes == 1 and not isinstance(model, nn.DataParallel)
        if alone and not self._has_warned:
            self._has_warned = True
            warnings.warn(
                "Gradient compression was requested, but this job has a single process, so no gradients are "
                "exchanged and none are compressed. Start several processes, for example with torchrun.",
                RuntimeWarning,
                stacklevel=2,
            )
        return alone


def require_exchange(optimizer: Optimizer, models: Iterable[CompressedModel]) -> None:
    """Raise ModelError if ``optimizer`` has gradients, and none of ``models`` has exchanged any for them."""
    # Unlike any(), sum() lets every model record the step.
    if sum(model.note_step(optimizer) for model in models):
        return
    # torch.distributed.checkpoint creates an optimiser's state by a step on zeros.
    parameters = parameters_of(optimizer)
    if any(param.grad is not None and is_nonzero(local_part(param.grad)) for param in parameters):
        raise ModelError(
            f"Gradient compression was requested, but {type(optimizer).__name__} steps without a compressed "
            "exchange since its last step. Run the forward pass through the wrapper that the framework has "
            "returned, and the last backward pass of a step outside no_sync(), or remove the compression."
        )
