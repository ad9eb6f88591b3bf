"""Replays a model's local steps as CUDA graphs, one for each form of a batch.

A graph repeats the kernels of one step, on the same addresses, and runs no Python. So a step may be captured
only if it changes nothing on the host, and each capture must first repeat the step that it stands for.
"""

import sys
from collections.abc import Callable, Hashable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import torch
from torch import Tensor

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.flat.segments import as_real
from hpc_fl.core.generators import host_generator_states
from hpc_fl.core.slots import as_bytes, named_tensors
from hpc_fl.data.batch import Batch
from hpc_fl.errors import ModelError, few
from hpc_fl.models.trials.object_state import ObjectState
from hpc_fl.training.executors.capture import CaptureStream

MOST_GRAPHS: Final = 32
"""The most graphs of one model, which bounds their memory. Batches of further forms are not replayed."""
_EAGER_REPEATS: Final = 3
"""A kernel that adds in a varying order may well give equal results twice."""

Backward = Callable[[Sequence[Batch]], Tensor]
"""Gives the parameters the gradients of a step's micro-batches, and returns the loss."""


class NotReplayableError(ModelError):
    """A replay would not do what the step does. The message is a clause that says why."""


class Outcome(NamedTuple):
    """What a step has computed: its loss and gradients, and the tensors that it may have changed."""

    loss: Tensor
    gradients: Sequence[Tensor | None]
    state: Sequence[Tensor] = ()

    def equals(self, other: "Outcome") -> bool:
        """Return whether both have the same bits."""
        first, second = (torch.cat(list(map(as_bytes, side._tensors()))) for side in (self, other))
        return torch.equal(first, second)

    def _tensors(self) -> list[Tensor]:
        return [self.loss, *(gradient for gradient in self.gradients if gradient is not None), *self.state]


@dataclass
class _Graph:
    """A captured step, the tensors from which it reads its batch, and the gradients that it leaves."""

    replay: Callable[[], None]
    inputs: list[Tensor]
    gradients: Sequence[Tensor | None]


class ReplayedSteps:
    """Takes the steps of one model, by a replay wherever it has a graph. Call it inside ``stream.after``.

    Attributes:
        failure: Why a capture has failed, or "". No step is replayed after that.
        rounding: Why a replay does not have the bits of the step that it stands for, or "".
        around_capture: Surrounds each capture.
    """

    def __init__(self, model: FlatModel, stream: CaptureStream) -> None:
        self._model = model
        self._stream = stream
        self._graphs: dict[Hashable, _Graph] = {}
        self._attributes = ObjectState(model.module, light=True)
        self._generator = torch.cuda.default_generators[model.device.index]
        # All graphs write their results to these, so that none keeps memory of its own.
        self._loss = torch.zeros((), dtype=model.dtype, device=model.device)
        self._gradients: dict[int, Tensor] = {}
        self.failure = ""
        self.rounding = ""
        self.around_capture: Callable[[], AbstractContextManager[object]] = nullcontext

    def take(
        self,
        backward: Backward,
        batches: Sequence[Batch],
        settings: Hashable,
        descend: Callable[[Tensor], None] | None = None,
        *,
        captures: bool = True,
    ) -> Tensor:
        """Do what ``backward`` and then ``descend`` do, and return the loss, valid until the next call.

        Args:
            backward: The forward and backward pass.
            batches: Its micro-batches.
            settings: Whatever else ``backward`` has read on the host.
            descend: An optimiser step that is the same in every call, and that clears the gradients.
            captures: Whether batches of this form are common enough to repay a capture.
        """
        form = (settings, descend is None, *map(form_of, batches))
        graph = None if self.failure else self._graphs.get(form)
        if graph is not None:
            torch._foreach_copy_(graph.inputs, _tensors_of(batches))
            graph.replay()
        elif captures and not self.failure and len(self._graphs) < MOST_GRAPHS:
            graph = self._capture(partial(self._step, backward, descend), batches, descend is None)
        if graph is None:
            return self._step(backward, descend, batches).loss

        self._graphs[form] = graph
        if descend is None:
            for parameter, gradient in zip(self._model.parameters, graph.gradients, strict=True):
                parameter.grad = gradient
        return self._loss

    def _step(
        self, backward: Backward, descend: Callable[[Tensor], None] | None, batches: Sequence[Batch]
    ) -> Outcome:
        loss = backward(batches)
        gradients = [parameter.grad for parameter in self._model.parameters]
        if descend is not None:
            descend(loss)
        return Outcome(loss, gradients)

    def _capture(
        self, step: Callable[[Sequence[Batch]], Outcome], batches: Sequence[Batch], keeps_gradients: bool
    ) -> _Graph | None:
        """Take a step by a new graph, and return that. On a failure, return None with the step undone."""
        state = _changing_tensors(self._model)
        before = [tensor.clone() for tensor in state]
        draws = self._generator.get_state()

        def rewind() -> None:
            self._model.clear_grads()
            torch._foreach_copy_(state, before)
            self._generator.set_state(draws)

        def eagerly() -> Outcome:
            rewind()
            outcome = step(_copies(batches))  # The model may overwrite its inputs.
            return outcome._replace(state=[tensor.clone() for tensor in state])

        def by_replay(graph: _Graph) -> None:
            rewind()
            torch._foreach_copy_(graph.inputs, _tensors_of(batches))
            graph.replay()

        try:
            on_host = self._host_state()
            expected = eagerly()  # This also lets cuDNN choose its algorithms, which a capture cannot.
            self._require_replayable(on_host, expected)
            self._model.clear_grads()
            graph, replayed = self._record(step, _copies(batches), expected, keeps_gradients)
            by_replay(graph)
            if not replayed._replace(state=state).equals(expected):
                self.rounding = self._explain(replayed, expected, eagerly)
                by_replay(graph)
        except Exception as error:  # The model's own code may raise anything during a capture.
            self.failure = why_failed(error)
            rewind()
            return None
        return graph

    def _record(
        self,
        step: Callable[[Sequence[Batch]], Outcome],
        inputs: Sequence[Batch],
        like: Outcome,
        keeps_gradients: bool,
    ) -> tuple[_Graph, Outcome]:
        """Capture a step on ``inputs``. Return its graph, and the tensors that a replay fills."""
        places = []
        if keeps_gradients:
            places = [place for place, gradient in enumerate(like.gradients) if gradient is not None]
        for place in set(places) - self._gradients.keys():
            self._gradients[place] = torch.empty_like(self._model.parameters[place])
        outcomes = []

        def work() -> None:
            outcome = step(inputs)
            self._loss.copy_(outcome.loss)
            if places:
                gradients = [gradient for gradient in outcome.gradients if gradient is not None]
                torch._foreach_copy_([self._gradients[place] for place in places], gradients)
            outcomes.append(outcome)

        with self.around_capture():
            replay = self._stream.capture(work)
        kept: list[Tensor | None] = [None] * len(like.gradients)
        for place in places:
            kept[place] = self._gradients[place]
        return _Graph(replay, _tensors_of(inputs), kept), outcomes.pop()

    def _host_state(self) -> tuple[object, object]:
        """Return the states of the host's generators, and where and in which version the tensors are."""
        tensors = named_tensors(self._model.module).values()
        frozen = self._model.frozen().values()
        places = [tensor.data_ptr() for tensor in tensors], [tensor._version for tensor in frozen]
        return host_generator_states(), places

    def _require_replayable(self, before: tuple[object, object], outcome: Outcome) -> None:
        """Raise NotReplayableError if the step that has just run did more than launch kernels."""
        generators, places = self._host_state()
        if generators != before[0]:
            raise NotReplayableError("a step draws random numbers on the host")
        changes = self._attributes.changes()
        # transformers notes the kind of its task at the first call. Such a text is no party's state.
        if not self._graphs and changes and all(isinstance(change.value, str) for change in changes.values()):
            self._attributes = ObjectState(self._model.module, light=True)
        elif changes:
            raise NotReplayableError(f"a step sets {few(sorted(set(map(str, changes))))} in the model")
        if places != before[1]:
            raise NotReplayableError("a step replaces one of the model's tensors, or writes to a frozen one")
        if any(gradient is not None and gradient.is_sparse for gradient in outcome.gradients):
            raise NotReplayableError("the model has sparse gradients")

    def _explain(self, replayed: Outcome, expected: Outcome, eagerly: Callable[[], Outcome]) -> str:
        """Return why a replay may differ by rounding, or raise NotReplayableError."""
        if not is_rounding(self._model, replayed, expected):
            raise NotReplayableError("a replayed step differs from the loop's")
        if self.rounding:
            return self.rounding
        if not all(eagerly().equals(expected) for _ in range(_EAGER_REPEATS)):
            return "two steps of the loop differ too"
        if _has_transformers_layers(self._model):
            return "transformers chooses another attention kernel during a capture"
        raise NotReplayableError("a replayed step does not have the bits of the loop's")


def is_rounding(model: FlatModel, outcome: Outcome, expected: Outcome) -> bool:
    """Return whether two steps' losses and gradients agree in half the digits that the model computes."""
    dtypes = {model.autocast or torch.float32, *(segment.dtype for segment in model.segments)}
    tolerance = max(torch.finfo(dtype).eps for dtype in dtypes) ** 0.5
    for seen, right in (([outcome.loss], [expected.loss]), (outcome.gradients, expected.gradients)):
        seen_values = _joined(seen)
        right_values = _joined(right)
        size = right_values.norm()
        # A party that has diverged says nothing about the graph.
        if size.isfinite() and not (seen_values - right_values).norm() <= tolerance * size:
            return False
    return True


def _has_transformers_layers(model: FlatModel) -> bool:
    """Return whether the module holds a model of transformers, which builds other masks in a capture."""
    transformers = sys.modules.get("transformers.modeling_utils")  # It is loaded with any of their models.
    base = getattr(transformers, "PreTrainedModel", ())
    return any(isinstance(layer, base) for layer in model.module.modules())


def why_failed(error: Exception) -> str:
    """Return the clause that says why a step is not replayed after ``error``."""
    if isinstance(error, NotReplayableError):
        return str(error)
    first_line = str(error).strip().partition("\n")[0]
    return f"a step cannot be captured: {first_line or type(error).__name__}"


def _joined(tensors: Sequence[Tensor | None]) -> Tensor:
    parts = [as_real(tensor).float().flatten() for tensor in tensors if tensor is not None]
    return torch.cat(parts) if parts else torch.zeros(0, dtype=torch.float32)


def _changing_tensors(model: FlatModel) -> list[Tensor]:
    """Return the flat buffer, and the tensors outside it that a step may change."""
    first = model.values.data_ptr()
    in_buffer = range(first, first + model.values.nbytes)
    frozen = set(map(id, model.frozen().values()))
    tensors = (tensor for tensor in named_tensors(model.module).values() if id(tensor) not in frozen)
    return [model.values, *(tensor.detach() for tensor in tensors if tensor.data_ptr() not in in_buffer)]


def form_of(batch: Batch) -> Hashable:
    """Return all that a model can read of a batch on the host."""
    if isinstance(batch.inputs, Tensor) and batch.targets is not None:
        return batch.inputs.shape, batch.inputs.stride(), batch.targets.shape
    # The text has the nesting, the keys and the values that are not tensors.
    return repr(batch.map(lambda tensor: (tensor.shape, tensor.stride(), tensor.dtype)))  # type: ignore[arg-type, return-value]


def _copies(batches: Sequence[Batch]) -> list[Batch]:
    return [batch.map(torch.clone) for batch in batches]


def _tensors_of(batches: Sequence[Batch]) -> list[Tensor]:
    return [tensor for batch in batches for tensor in batch.tensors()]
