"""The descriptions that the tasks of ``benchmarks.final_loss`` share: a run, a task and a rank's job."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer


@dataclass(frozen=True)
class Run:
    """One training run.

    Attributes:
        task: A key of ``TASKS``.
        sources: The paths that the task's ``locate`` has returned.
        steps: The number of steps.
        lr_factor: Multiplies the task's learning rate.
        seed: The seed of the weights and the batches.
        saving: The factor by which compression shrinks the bytes, or None for plain DDP.
        codec: A key of ``CODECS``, which replaces the method of ``saving``.
        nodes: The number of nodes that the ranks play.
        levels: The argument of ``ddp.compress``.
    """

    task: str
    sources: Sequence[str]
    steps: int
    lr_factor: float
    seed: int
    saving: float | None
    codec: str = ""
    nodes: int = 1
    levels: int | None = None


class Result(NamedTuple):
    """A run's held-out loss, and the bytes that all ranks sent and would have sent in float32."""

    loss: float
    sent: int
    dense: int


class Job(NamedTuple):
    """One rank's part of a run. The model maps a batch to its mean loss."""

    model: nn.Module
    optimizers: Sequence[Optimizer]
    schedule: Callable[[int], float]
    batches: Iterable[Sequence[Tensor]]
    held_out: Sequence[Sequence[Tensor]]
    max_norm: float | None = None

    def step(self, steps_done: int) -> None:
        """Clip the gradients, and step the optimisers at their learning rates after ``steps_done``."""
        if self.max_norm is not None:
            nn.utils.clip_grad_norm_(self.model.parameters(), self.max_norm)
        for optimizer in self.optimizers:
            for group in optimizer.param_groups:
                # The first step records the peak rate as ``initial_lr``, and the schedule scales that.
                group["lr"] = group.setdefault("initial_lr", group["lr"]) * self.schedule(steps_done)
            optimizer.step()


class Task(NamedTuple):
    """A model with its data and optimiser.

    Attributes:
        ranks: The number of ranks.
        steps: The number of steps.
        lr: The peak learning rate with which plain DDP ends at the lowest loss.
        locate: Checks the inputs that the benchmark's options name, and returns their paths.
        build: Returns the job of a run, given the peak learning rate, the rank and the number of ranks.
        unit: The unit of the loss.
        has_global_batch: Whether the ranks share a batch of fixed size, so that more ranks keep ``lr`` tuned.
        runs_under_vmap: Whether the task's ranks can be simulated.
        tolerance: The least target for the loss relative to DDP's, for a task whose loss is noisy.
    """

    ranks: int
    steps: int
    lr: float
    locate: Callable[[Mapping[str, str]], list[str]]
    build: Callable[[Run, float, int, int], Job]
    unit: str = "nats"
    has_global_batch: bool = False
    runs_under_vmap: bool = True
    tolerance: float = 1.0

    def job(self, run: Run, rank: int, ranks: int) -> Job:
        """Return a rank's job. The caller seeds torch's generator, from which the weights are drawn."""
        return self.build(run, self.lr * run.lr_factor, rank, ranks)
