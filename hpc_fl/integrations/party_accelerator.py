"""Confines the collectives of one Trainer's accelerator to a party, and refuses those that bypass it."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from typing import Any, Final

import torch
from torch import Tensor
from torch import distributed as dist

from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.integrations.packages import import_framework
from hpc_fl.integrations.parties import of_all_ranks

_ACCELERATE: Final = import_framework("accelerate")
_GATHERS_TEXT: Final = {
    "AsyncDistillationTrainer",
    "DistillationTrainer",
    "LogCompletionsCallback",
    "WeaveCallback",
}
"""TRL's classes that call ``accelerate.utils.gather_object``, and have no ``generation_batch_size``."""
_USE_LOCAL: Final = "run the trainer in a function for hpc_fl.train(local=...), where it sees only its party."


class PartyAccelerator:
    """A mixin for an ``Accelerator``, whose gathers, reductions, size and rank become those of ``group``.

    ``is_main_process`` and ``wait_for_everyone`` still refer to the job, so that one rank writes the files.
    """

    group: dist.ProcessGroup | None = None
    """None leaves the accelerator as it is."""
    state: Any
    gradient_state: Any

    @classmethod
    def extend(cls, accelerator: Any) -> None:
        """Add the mixin to this one object. Its size and rank are properties, which only a class can set."""
        accelerator.__class__ = type(type(accelerator).__name__, (cls, type(accelerator)), {})

    @contextmanager
    def spanning(self, group: dist.ProcessGroup | None) -> Iterator[None]:
        """Set :attr:`group` for the duration of the block."""
        outer_group = self.group
        self.group = group
        try:
            yield
        finally:
            self.group = outer_group

    @property
    def num_processes(self) -> int:
        """The number of ranks in the group."""
        return int(self.state.num_processes) if self.group is None else self.group.size()

    @property
    def process_index(self) -> int:
        """This rank's index in the group."""
        return int(self.state.process_index) if self.group is None else self.group.rank()

    def _unconfined(self) -> Any:
        return super()

    def gather(self, tensor: Any) -> Any:
        """Concatenate the ranks' nested tensors along dimension 0."""
        if self.group is None:
            return self._unconfined().gather(tensor)
        return _each_tensor(lambda values: torch.cat(all_gather(values, self.group)), tensor)

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        """Gather tensors or objects, without the rows that fill up a loader's last batch."""
        if self.group is None or not (use_gather_object or _holds_objects(input_data)):
            # Accelerate passes tensors on to gather().
            return self._unconfined().gather_for_metrics(input_data, use_gather_object)
        objects = list(chain(*of_all_ranks(input_data, self.group)))
        if self.gradient_state.end_of_dataloader and self.gradient_state.remainder > 0:
            return objects[: self.gradient_state.remainder]
        return objects

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        """Return the "sum", "mean" or "max" of the ranks' nested tensors. Only XLA applies ``scale``."""
        if self.group is None:
            return self._unconfined().reduce(tensor, reduction, scale)
        return _each_tensor(partial(self._reduce, reduction=reduction), tensor)

    def _reduce(self, values: Tensor, reduction: str) -> Tensor:
        reduced = values.clone()
        dist.all_reduce(reduced, dist.ReduceOp.MAX if reduction == "max" else dist.ReduceOp.SUM, self.group)
        return reduced / self.num_processes if reduction == "mean" else reduced

    def pad_across_processes(
        self, tensor: Any, dim: int = 0, pad_index: int = 0, pad_first: bool = False
    ) -> Any:
        """Pad nested tensors along ``dim`` to the greatest length that any rank has."""
        if self.group is None:
            return self._unconfined().pad_across_processes(tensor, dim, pad_index, pad_first)
        return _each_tensor(partial(self._pad, dim=dim, pad_index=pad_index, pad_first=pad_first), tensor)

    def _pad(self, values: Tensor, dim: int, pad_index: int, pad_first: bool) -> Tensor:
        if values.is_nested or not -values.ndim <= dim < values.ndim:
            return values
        longest = self._reduce(torch.tensor(values.shape[dim], device=values.device), "max")
        shape = list(values.shape)
        shape[dim] = int(longest) - shape[dim]
        if not shape[dim]:
            return values
        padding = values.new_zeros(shape) + pad_index
        return torch.cat([padding, values] if pad_first else [values, padding], dim)


def all_gather(values: Tensor, group: dist.ProcessGroup | None) -> list[Tensor]:
    """Return each rank's tensor, with at least one dimension (collective). The shapes must be equal."""
    values = (values if values.ndim else values[None]).detach().contiguous()
    parts = [torch.empty_like(values) for _ in range(dist.get_world_size(group))]
    dist.all_gather(parts, values, group)
    return parts


def _each_tensor(function: Callable[[Tensor], Tensor], nested: Any) -> Any:
    return _ACCELERATE.utils.recursively_apply(function, nested, error_on_other_type=True)


def _holds_objects(nested: Any) -> bool:
    try:
        _each_tensor(lambda values: values, nested)
    except TypeError:
        return True
    return False


def _gathering_text(trainer: Any) -> list[Any]:
    """Return the trainer and those of its callbacks that are known to gather prompts from all ranks."""
    gathering = []
    for part in (trainer, *trainer.callback_handler.callbacks):
        # GRPO, RLOO and their relatives generate one batch for the whole job, and share out its prompts.
        generates = part is trainer and hasattr(trainer.args, "generation_batch_size")
        kinds = (kind for kind in type(part).__mro__ if kind.__module__.startswith("trl."))
        if generates or any(kind.__name__ in _GATHERS_TEXT for kind in kinds):
            gathering.append(part)
    return gathering


def require_separate_data(trainer: Any) -> None:
    """Raise an error if the trainer is known to treat the parties' data sets as one."""
    for part in _gathering_text(trainer):
        advice = _USE_LOCAL if part is trainer else "remove that callback."
        raise ModelError(
            f"federate cannot keep {type(part).__name__} inside a party, because it gathers the prompts and "
            f"completions of all ranks. Instead, {advice}"
        )
    if getattr(trainer.args, "precompute_ref_log_probs", False):
        raise ConfigError(
            "precompute_ref_log_probs: got True, with which each party would train on the reference scores "
            f"of other parties' rows. Set precompute_ref_log_probs=False, or {_USE_LOCAL}"
        )
    if getattr(trainer.args, "train_sampling_strategy", None) == "batch_rebalance":
        raise ConfigError(
            'train_sampling_strategy: got "batch_rebalance", which divides a party\'s data among the ranks '
            'of all parties, and so skips most of it. Use "random" or "group_by_length".'
        )


def step_inside_party(trainer: Any, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Run a trainer's step. Raise ModelError if it was confined, but has called a collective of all ranks."""
    if trainer.accelerator.group is None:
        return step(*args, **kwargs)
    collectives_before = _collectives_of_job()
    result = step(*args, **kwargs)
    if _collectives_of_job() != collectives_before:
        raise ModelError(
            f"A step of {type(trainer).__name__} has called a collective of all ranks, such as "
            "accelerate.utils.gather_object, so data of this batch has left the party. Call the methods of "
            f"trainer.accelerator instead, such as gather_for_metrics, or {_USE_LOCAL}"
        )
    return result


def _collectives_of_job() -> int | None:
    """Return how many collectives the default process group has run, or None if it does not count them."""
    world: Any = dist.group.WORLD
    with suppress(AttributeError, RuntimeError):
        return int(world._get_sequence_number_for_group())
    return None
