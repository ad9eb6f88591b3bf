"""Local training in a background thread, while the rank's main thread exchanges and evaluates."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from torch import Tensor

from hpc_fl.core.state import State
from hpc_fl.models.state.object_state import Place
from hpc_fl.training.executor import Executor, LocalBuffers, StepHook, Trained
from hpc_fl.training.executors.loop import LoopExecutor


class Interrupted(BaseException):
    """Aborts local training whose result is no longer needed."""


@dataclass(frozen=True)
class BackgroundResult:
    """A party's update, and the buffers and attributes that the party keeps if the update counts.

    The ``function_`` fields hold the state and the metrics of the user's training function, if there is one.
    """

    trained: Trained
    buffers: State | None
    function_state: State | None = None
    function_metrics: dict[str, float] | None = None
    attributes: dict[Place, object] = field(default_factory=dict)


class BackgroundTrainer:
    """Trains parties on a copy of the model that only the background thread uses.

    Args:
        executor: The executor of the copy.
        thread_buffers: The parties' local buffers for the copy.
        buffers: The main thread's local buffers, which are saved in checkpoints.
        copies: Each trainable parameter of the main thread's model, with its copy.

    Attributes:
        loop: The executor of the copy.
        executor: The executor that the thread calls: ``loop``, or a wrapper around it.
        stopped: Set this to abort training before the next local step.
    """

    def __init__(
        self,
        executor: LoopExecutor,
        thread_buffers: LocalBuffers,
        buffers: LocalBuffers,
        copies: Sequence[tuple[Tensor, Tensor]] = (),
    ) -> None:
        self.loop = executor
        self.executor: Executor = executor
        self.stopped = False
        self._thread_buffers = thread_buffers
        self._buffers = buffers
        self._copies = copies
        self._requires_grad = [parameter.requires_grad for parameter, _ in copies]
        self._freezing: deque[tuple[int, Tensor, bool]] = deque()
        """The changes that the thread has yet to make: (first round, copy, its new ``requires_grad``)."""
        thread_buffers.unfrozen = buffers.unfrozen
        executor.before_step = self._check

    def follow_freezing(self, round_: int) -> None:
        """Let the copy take over from ``round_`` on what the main thread has frozen or unfrozen by now."""
        for index, (parameter, copy) in enumerate(self._copies):
            if parameter.requires_grad != self._requires_grad[index]:
                self._requires_grad[index] = parameter.requires_grad
                self._freezing.append((round_, copy, parameter.requires_grad))

    def _check(self) -> None:
        if self.stopped:
            raise Interrupted

    def begin(self) -> None:
        """Give the thread the parties' current local buffers. Call this before the thread starts."""
        self._thread_buffers.restore(self._buffers.state())
        for party in self._buffers.attributes.kept:
            self._thread_buffers.attributes.adopt(party, self._buffers.attributes.copy_of(party))
        self._thread_buffers.function_rounding = self._buffers.function_rounding
        states = self._buffers.function_state.items()
        self._thread_buffers.function_state = {party: dict(state) for party, state in states}

    def train(
        self, parties: Sequence[int], params: Tensor, round_: int, hook: StepHook | None
    ) -> Iterator[BackgroundResult]:
        """Train the parties from ``params``, in the background thread. May raise :class:`Interrupted`."""
        while self._freezing and self._freezing[0][0] <= round_:
            _, copy, requires_grad = self._freezing.popleft()
            copy.requires_grad_(requires_grad)
        for trained in self.executor.train(parties, params, round_, hook):
            trained.update = trained.update.clone()  # the next party reuses this memory
            buffers = self._thread_buffers
            (party,) = trained.party_ids
            function_state = buffers.function_state.get(party)
            function_metrics = buffers.function_metrics.pop(party, None)
            attributes = buffers.attributes.copy_of(party)
            yield BackgroundResult(
                trained, buffers.state().get(party), function_state, function_metrics, attributes
            )

    def take(self, result: BackgroundResult) -> Trained:
        """Adopt a result's local buffers and return its update, in the main thread."""
        (party,) = result.trained.party_ids
        if result.buffers is not None:
            self._buffers.state()[party] = dict(result.buffers)
        if result.function_state is not None:
            self._buffers.function_state[party] = dict(result.function_state)
        if result.function_metrics is not None:
            self._buffers.function_metrics[party] = result.function_metrics
        self._buffers.attributes.adopt(party, result.attributes)
        self._buffers.attributes.set_by_function |= self._thread_buffers.attributes.set_by_function
        return result.trained
