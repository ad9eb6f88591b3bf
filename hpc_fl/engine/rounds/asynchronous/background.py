"""Local training in a background thread, while the rank's main thread exchanges and evaluates."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from torch import Tensor

from hpc_fl.core.state import State
from hpc_fl.training.executor import Executor, LocalBuffers, StepHook, Trained
from hpc_fl.training.executors.loop import LoopExecutor


class Interrupted(BaseException):
    """Aborts local training whose result is no longer needed."""


@dataclass(frozen=True)
class BackgroundResult:
    """A party's update, and the local buffers that the party keeps if the update counts."""

    trained: Trained
    buffers: State | None


class BackgroundTrainer:
    """Trains parties on a copy of the model that only the background thread uses.

    Args:
        executor: The executor of the copy.
        thread_buffers: The parties' local buffers for the copy.
        buffers: The main thread's local buffers, which are saved in checkpoints.

    Attributes:
        loop: The executor of the copy.
        executor: The executor that the thread calls: ``loop``, or a wrapper around it.
        stopped: Set this to abort training before the next local step.
    """

    def __init__(self, executor: LoopExecutor, thread_buffers: LocalBuffers, buffers: LocalBuffers) -> None:
        self.loop = executor
        self.executor: Executor = executor
        self.stopped = False
        self._thread_buffers, self._buffers = thread_buffers, buffers
        executor.before_step = self._check

    def _check(self) -> None:
        if self.stopped:
            raise Interrupted

    def begin(self) -> None:
        """Give the thread the parties' current local buffers. Call this before the thread starts."""
        self._thread_buffers.restore(self._buffers.state())

    def train(
        self, parties: Sequence[int], params: Tensor, round_: int, hook: StepHook | None
    ) -> Iterator[BackgroundResult]:
        """Train the parties from ``params``, in the background thread. May raise :class:`Interrupted`."""
        for trained in self.executor.train(parties, params, round_, hook):
            trained.update = trained.update.clone()  # the next party reuses this memory
            yield BackgroundResult(trained, self._thread_buffers.state().get(trained.party_ids[0]))

    def take(self, result: BackgroundResult) -> Trained:
        """Adopt a result's local buffers and return its update, in the main thread."""
        if result.buffers is not None:
            self._buffers.state()[result.trained.party_ids[0]] = dict(result.buffers)
        return result.trained
