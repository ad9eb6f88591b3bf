"""Calls the user's server function, and takes what it has done to the global model."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn

from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import FlatModel, Segment
from hpc_fl.core.generators import restored_generators, seeded_numpy
from hpc_fl.core.rng import key
from hpc_fl.core.slots import bitwise_equal
from hpc_fl.errors import ModelError, few
from hpc_fl.training.determinism import seed_generators
from hpc_fl.training.evaluation.function import undone
from hpc_fl.training.evaluation.measure import evaluation_mode
from hpc_fl.training.executor import LocalBuffers
from hpc_fl.training.executors.function import as_numbers
from hpc_fl.training.executors.isolation import Isolation
from hpc_fl.training.seeding import Stream


@dataclass(slots=True)
class ServerContext:
    """The third argument of a server function. Its dictionaries take the types of ``LocalContext.state``.

    Attributes:
        round: The round, from 0.
        device: The device of the model.
        previous: By name, the shared parameters and averaged buffers of the global model before this round.
        state: The server's own dictionary, which is checkpointed.
        send: Entries for every party's ``received``, where a key stays until it is sent again.
        send_to: By a party's id or name, such entries for that party alone.
    """

    round: int
    device: torch.device
    previous: dict[str, Tensor]
    state: dict[Any, Any]
    send: dict[Any, Any] = field(default_factory=dict)
    send_to: dict[int | str, dict[Any, Any]] = field(default_factory=lambda: defaultdict(dict))


ServerFunction: TypeAlias = Callable[[Any, dict[int, dict[Any, Any]], ServerContext], Any]
"""Gets the messages by party id, may change the global model in place, and may return numbers by name."""


class IsolatedServer:
    """A server function whose calls change only the global model's shared tensors, and no generator."""

    def __init__(self, function: ServerFunction, model: FlatModel, buffers: LocalBuffers, seed: int) -> None:
        self._function = function
        self._model = model
        self._buffers = buffers
        self._seed = seed
        self._isolation = Isolation()
        self._shared = {segment.name: segment for segment in (*model.shared_segments, *model.buffer_segments)}

    def tensors_of(self, params: Tensor) -> dict[str, Tensor]:
        """Return copies of the shared tensors in ``params`` (n,), with the module's dtypes."""
        return {name: _copy_of(segment, params) for name, segment in self._shared.items()}

    def load(self, params: Tensor, transport: Transport) -> None:
        """Load the global model ``params`` (n,), with the mean of the parties' local state (collective)."""
        self._buffers.keep_mean()
        with self._buffers.attributes.outside_parties():
            self._model.load(params)
            self._buffers.enter_mean(transport)

    def __call__(
        self,
        params: Tensor,
        messages: dict[int, dict[Any, Any]],
        context: ServerContext,
        collect: Callable[[], None],
    ) -> tuple[list[Segment], dict[str, float] | None]:
        """Call the function after :meth:`load`, and write its changes into the global model ``params``.

        ``collect`` runs while the module has the function's values, of which ``context`` may hold views.

        Returns:
            The segments that have changed, and the function's metrics.

        Raises:
            ModelError: If the function changes anything else of the model, or makes a weight non-finite.
        """
        model = self._model
        seed = key(self._seed, Stream.SERVER, context.round)
        personal = model.local_state()
        forms = _forms(model.module)
        with (
            self._buffers.attributes.outside_parties(),
            undone(model, "training.server"),
            restored_generators(),
            seeded_numpy(seed),
        ):
            seed_generators(seed, model.devices)
            with evaluation_mode(model.module), self._isolation.party(context.device):
                with torch.enable_grad(), model.casting(cache=False):
                    metrics = _as_metrics(self._function(model.module, messages, context))
                collect()
            if replaced := sorted({name for name, _ in _forms(model.module).items() ^ forms.items()}):
                raise ModelError(
                    f"training.server: the function has replaced, cast or moved {few(replaced)}. Change the "
                    "values of the model's parameters in place, for example with load_state_dict."
                )
            model.collect_parameters()
            model.collect_buffers()
            self._require_unchanged(personal)
            changed = self._changed_segments(params)
            for segment in changed:
                segment.of(params).copy_(segment.of(model.values))
        return changed, metrics

    def _require_unchanged(self, personal: Mapping[str, Tensor]) -> None:
        """Raise ModelError for a change to the parties' own tensors. BatchNorm's counters may change."""
        floats = {
            name: tensor for name, tensor in self._model.local_state().items() if tensor.is_floating_point()
        }
        if names := [name for name, tensor in floats.items() if not bitwise_equal(tensor, personal[name])]:
            raise ModelError(
                f"training.server: the function has changed {few(names)}, of which each party has its own "
                "(training.personal). Put the values into context.send, and load them in your local function."
            )

    def _changed_segments(self, params: Tensor) -> list[Segment]:
        model = self._model
        changed = []
        for segment in self._shared.values():
            before = segment.of(params)
            if segment.start >= model.trainable:  # A buffer has come back from the module's dtype.
                before = _copy_of(segment, params).to(params.dtype)
            if not segment.of(model.values).equal(before):
                changed.append(segment)
        if invalid := [segment.name for segment in changed if not segment.of(model.values).isfinite().all()]:
            raise ModelError(
                f"training.server: the function has written NaN or infinity into {few(invalid)}. Check its "
                "divisions, for example by the weight of a group that has no party in this round."
            )
        return changed


def _forms(module: nn.Module) -> dict[str, tuple[object, ...]]:
    """Return what must stay as it is of each parameter."""
    return {
        name: (id(parameter), parameter.shape, parameter.dtype, parameter.device)
        for name, parameter in module.named_parameters()
    }


def _copy_of(segment: Segment, params: Tensor) -> Tensor:
    if segment.dtype.is_complex:
        return torch.view_as_complex(segment.of(params).clone()).to(segment.dtype)
    values = segment.of(params) if segment.dtype.is_floating_point else segment.of(params).round()
    return values.to(segment.dtype, copy=True)


def _as_metrics(returned: object) -> dict[str, float] | None:
    if returned is None:
        return None
    if isinstance(returned, Mapping):
        with suppress(TypeError, ValueError, RuntimeError):
            return as_numbers(returned)
    raise ModelError(
        f"training.server: the function returned {returned!r:.80}. Change the model in place, put messages "
        "into context.send, and return None or a dictionary of numbers."
    )
