"""The executor that replays the loop's steps as CUDA graphs, for several parties at once.

A small model's step is a few dozen short kernels, and the GPU waits while Python launches them. A graph
launches them in one call. One party still leaves most of a GPU idle, so each of several *lanes* trains a
party on a stream of its own::

    lane 0   [ party 0      ]   [ party 3   ]
    lane 1    [ party 1   ]      [ party 4      ]
    lane 2     [ party 2        ]  [ party 5  ]
    caller                   0 1  2           3  4 5     the exchange adds the updates in the loop's order
"""

import warnings
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch
from torch import Tensor

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.data.batch import Batch
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import few
from hpc_fl.models.trials.object_state import ObjectState
from hpc_fl.models.trials.undo import trial
from hpc_fl.training.batching.batches import BatchPlan
from hpc_fl.training.batching.feed import TensorFeed
from hpc_fl.training.executor import LocalBuffers, LocalWork, Received, StepHook, Trained
from hpc_fl.training.executors.capture import CaptureStream, refusing_waits
from hpc_fl.training.executors.loop import LocalStepper, LoopExecutor, Samples, Step
from hpc_fl.training.executors.replay import Backward, NotReplayableError, Outcome, ReplayedSteps, is_rounding
from hpc_fl.training.objectives.objective import backward_batches, step_shares


@dataclass(frozen=True)
class GraphPlan:
    """The number of parties that train at once, and the batch sizes that repay a capture in each lane."""

    lanes: int
    sizes: frozenset[int]


class Lane(LoopExecutor):
    """The loop on a twin of the model, with replayed steps. The twin shares the model's frozen tensors."""

    def __init__(self, loop: LoopExecutor, sizes: frozenset[int]) -> None:
        work = loop._work
        twin = loop._model.twin(list(loop._model.frozen().values()))
        super().__init__(twin, loop._store, work, loop._buffers.in_twin(twin))
        twin.module.train()
        self.optimizers = loop.optimizers
        self._samples: Samples = np.zeros(1, np.int64)
        self._sizes = sizes
        optimizer = work.optimizer
        # Such a step has no state and reads nothing on the host. Any other is taken after the replay.
        self._has_fixed_step = optimizer.plain_sgd and optimizer.schedule is None and not work.gradient_only
        self.stream = CaptureStream(twin.device)
        self.steps = ReplayedSteps(twin, self.stream)

    def start(
        self, feed: TensorFeed, party_id: int, received: Tensor, hook: StepHook | None, samples: Samples
    ) -> Trained:
        """Queue all of a party's work, inside ``stream.after``. The result is valid after ``stream.join``.

        The caller counts the party's ``samples``, because that could wait for all the steps of this stream.
        """
        self._samples = samples
        return self._train_party(feed, party_id, received, hook)

    def _weight(self, store: PartyStore, party_id: int) -> Samples:
        return self._samples

    def _may_draw_on_host(self, hook: StepHook | None) -> bool:
        return hook is not None and self._work.seeds_numpy  # A step that draws is not captured.

    def _steps_of(self, feed: TensorFeed, party_id: int, plan: BatchPlan) -> Step:
        batch_of = feed.steps(party_id, plan)
        sizes = plan.sizes[:, 0].tolist()

        def take(stepper: LocalStepper, step: int) -> Tensor:
            backward: Backward
            if self._batched:
                (batches,) = batch_of(step)
                shares = step_shares(self._model.call, self._work.loss, batches)
                backward = partial(backward_batches, self._model, self._work.loss, shares=shares)
            else:
                x, y = batch_of(step)
                batches = [Batch(x, y, sizes[step])]
                shares = ()
                backward = self._backward_of_tensors
            descend = stepper.step if self._has_fixed_step and stepper.hook is None else None
            loss = self.steps.take(backward, batches, shares, descend, captures=sizes[step] in self._sizes)
            if descend is None:
                stepper.step(loss)
            return loss

        return take

    def _backward_of_tensors(self, batches: Sequence[Batch]) -> Tensor:
        return self._backward(batches[0].inputs, batches[0].targets)


class GraphExecutor(LoopExecutor):
    """Trains parties in lanes, with the results of :class:`LoopExecutor` and in its order.

    The loop takes over, with a warning, if a later capture fails or something changes the model's attributes.
    """

    name = "graphs"

    def __init__(
        self, model: FlatModel, store: PartyStore, work: LocalWork, buffers: LocalBuffers, plan: GraphPlan
    ) -> None:
        super().__init__(model, store, work, buffers)
        self._plan = plan
        self._lanes: list[Lane] = []
        self._attributes = ObjectState(model.module, light=True)
        self._addresses: list[int] = []
        self._has_given_up = False

    def train(
        self, party_ids: Sequence[int], received: Received, round_: int, hook: StepHook | None = None
    ) -> Iterator[Trained]:
        self._model.module.train()
        # A hook's tensors serve all parties, so those must not train at the same time.
        lanes = self._ready_lanes(min(len(party_ids), self._plan.lanes if hook is None else 1))
        if not lanes:
            yield from super().train(party_ids, received, round_, hook)
            return

        caller = torch.cuda.current_stream(self._model.device)
        in_flight: deque[tuple[Lane, Trained, object]] = deque()

        def oldest() -> Trained:
            lane, trained, _ = in_flight.popleft()
            lane.stream.join(caller)
            return trained

        with closing(self._feed(party_ids, round_)) as feed, self.watch(round_):
            try:
                for place, party_id in enumerate(party_ids):
                    if len(in_flight) == len(lanes):
                        yield oldest()
                    lane = lanes[place % len(lanes)]
                    values = received if isinstance(received, Tensor) else received[place]
                    samples = self._weight(feed.store, party_id)
                    # The lane reads these later. If they were freed now, another stream could reuse them.
                    earlier_state = self._buffers.state().get(party_id), self.optimizers.get(party_id)
                    with lane.stream.after(caller):  # The caller has read the lane's last update by then.
                        trained = lane.start(feed, party_id, values, hook, samples)
                    in_flight.append((lane, trained, earlier_state))
                while in_flight:
                    yield oldest()
            finally:  # A deadline or an error may end the round early.
                for lane in lanes:
                    lane.stream.join(caller)

    def _ready_lanes(self, count: int) -> list[Lane]:
        """Return ``count`` lanes, or none if the loop must train."""
        if self._has_given_up:
            return []
        if reason := self._why_outdated():
            self._has_given_up = True
            self._lanes = []
            warnings.warn(recorded(f"the loop executor trains from now on, because {reason}"), stacklevel=2)
            return []
        while len(self._lanes) < count:
            self._lanes.append(Lane(self, self._plan.sizes))
        return self._lanes[:count]

    def _why_outdated(self) -> str:
        """Return why the lanes no longer do what the model would do, or ""."""
        self._buffers.attributes.clear()  # No party inherits what an evaluation has set.
        if changes := self._attributes.changes():
            return f"CUDA graphs cannot follow a change of {few(sorted(set(map(str, changes))))}"
        addresses = [tensor.data_ptr() for tensor in self._model.frozen().values()]
        if self._lanes and addresses != self._addresses:
            return "CUDA graphs cannot follow a frozen tensor that is replaced"
        self._addresses = addresses
        return next((lane.steps.failure for lane in self._lanes if lane.steps.failure), "")


def check_replay(model: FlatModel, store: PartyStore, work: LocalWork, party: int) -> str:
    """Compare a lane's gradient for a batch of ``party`` with the loop's. The model is the same afterwards.

    No other thread may work on a GPU meanwhile.

    Returns:
        Why the two may differ by rounding, or "" if they have the same bits.

    Raises:
        NotReplayableError: If the step cannot be captured, or its replay gives another gradient.
    """
    one_gradient = replace(work, gradient_only=True, clip_norm=None, keep_optimizer=False)
    loop = LoopExecutor(model, store, one_gradient, LocalBuffers(model))
    received = model.values.clone()
    caller = torch.cuda.current_stream(model.device)
    try:
        with trial(model.module, weights=False), closing(loop._feed([party], 0)) as feed:
            model.module.train()
            lane = Lane(loop, frozenset(TensorFeed.plan(feed, party).sizes[:1, 0].tolist()))
            lane.steps.around_capture = refusing_waits
            try:
                with lane.stream.after(caller):
                    replayed = lane.start(feed, party, received, None, store.counts[:1])
            finally:
                lane.stream.join(caller)
            if lane.steps.failure:
                raise NotReplayableError(lane.steps.failure)
            (expected,) = loop.train([party], received, 0)
            outcomes = (Outcome(trained.loss, [trained.update]) for trained in (replayed, expected))
            if not is_rounding(model, *outcomes):
                raise NotReplayableError("a copy of the model computes another gradient than the model")
    finally:
        model.load(received)
    return lane.steps.rounding
