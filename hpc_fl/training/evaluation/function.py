"""Calls the user's own evaluation function, and undoes what it does to the model and the generators."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from math import ceil
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor, nn

from hpc_fl.core.activity import evaluating
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.generators import restored_generators, seeded_numpy
from hpc_fl.core.input_gradients import lacks_gradients
from hpc_fl.core.rng import key
from hpc_fl.core.slots import named_tensors
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import ModelError, few
from hpc_fl.models.state.first_call import FIRST_CALL_ADVICE, InitialWeights
from hpc_fl.models.state.object_state import ObjectState
from hpc_fl.models.state.preserve import digest_in_place, preserved_buffers
from hpc_fl.models.state.set_up import drawn_at_first_call, holds_arrays
from hpc_fl.training.batch_dtypes import in_dtype_of
from hpc_fl.training.batching.feed import BatchFeed, TensorFeed
from hpc_fl.training.determinism import seed_generators
from hpc_fl.training.executor import LocalBuffers, LocalWork
from hpc_fl.training.executors.function import Batches, SampleCount
from hpc_fl.training.executors.isolation import Isolation
from hpc_fl.training.function_state import unpack_state
from hpc_fl.training.objectives.objective import reads_batches
from hpc_fl.training.seeding import Stream


@dataclass
class PartyAccess:
    """Gives an evaluation function what the hosted parties keep and train on.

    Attributes:
        form: The value of ``training.batches``.
        opened: Ends the reading ahead of training batches, when the function has returned.
    """

    model: FlatModel
    buffers: LocalBuffers
    store: PartyStore
    work: LocalWork
    form: Literal["loader", "converted"] | None
    opened: ExitStack = field(default_factory=ExitStack)

    def training_batches(self, party: int) -> Batches:
        """Return the batches of one round, which are the same in every evaluation."""
        if self.store.sequential:
            raise ModelError(
                "evaluate.function: context.training_batches would take samples from the party's iterable "
                "data set, which its training would then miss. Pass a data set with a length and an index."
            )
        model = self.model
        store = self.store.of([party])
        work = replace(self.work, accumulate=1)
        kind = BatchFeed if self.form == "loader" or reads_batches(model, store) else TensorFeed
        store = store.as_loader() if self.form == "loader" else store
        feed = kind(store, work, [party], key(work.seed, Stream.EVALUATION), 0, slice(None))
        cast_for = model.module if self.form is None else None
        return Batches(feed, party, lambda: None, self.opened, model.input_device, cast_for)


@dataclass(frozen=True)
class EvaluationContext:
    """The third argument of an evaluation function.

    Attributes:
        round: The number of rounds that have trained the model. It is 0 for the initial model.
        party: The party whose test samples or own model the call gets. None for the shared model on the
            shared test set.
        device: The device of the model and the batches.
        name: That party's name, as in :class:`LocalContext`. None if ``party`` is None.
    """

    round: int
    party: int | None
    device: torch.device
    name: str | None = None
    _parties: PartyAccess | None = field(default=None, repr=False, compare=False)

    @cached_property
    def state(self) -> dict[Any, Any]:
        """A copy of the party's ``LocalContext.state``. It is empty if ``party`` is None."""
        if self._parties is None or self.party is None:
            return {}
        buffers = self._parties.buffers
        return unpack_state(buffers.function_state.get(self.party, {}), buffers.mail.devices)

    @cached_property
    def received(self) -> dict[Any, Any]:
        """A copy of what the server function has sent to all parties, and to this one."""
        return {} if self._parties is None else self._parties.buffers.mail.received(self.party)

    @cached_property
    def training_batches(self) -> Iterable[Any]:
        """The party's :class:`Batches` of one round, to adapt the model. It is empty if ``party`` is None."""
        if self._parties is None or self.party is None:
            return ()
        return self._parties.training_batches(self.party)


class EvaluationBatches:
    """A whole test set in order, used like a DataLoader. Its batches have the form of :class:`Batches`.

    Attributes:
        dataset: An object whose length is the number of samples.
        batch_size: The largest size of a batch. The batches have nearly equal sizes.
    """

    def __init__(
        self,
        store: PartyStore,
        owner: int,
        batch_size: int | None,
        device: torch.device | None = None,
        cast_for: nn.Module | None = None,
    ) -> None:
        self._cast_for = cast_for
        self._device = None if device == store.device else device
        self._store = store
        self._owner = owner
        self.dataset: Sized = SampleCount(store.samples(owner))
        self.batch_size = batch_size or len(self.dataset)

    def __len__(self) -> int:
        return ceil(len(self.dataset) / self.batch_size)

    def __iter__(self) -> Iterator[Any]:
        return self._one_pass() if self._cast_for is None else in_dtype_of(self._cast_for, self._one_pass())

    def _one_pass(self) -> Iterator[Any]:
        for _, batch in self._store.scan([self._owner], self.batch_size):
            yield (batch if self._device is None else batch.to(self._device)).as_collated()


EvaluationFunction: TypeAlias = Callable[[Any, EvaluationBatches, EvaluationContext], Mapping[str, Any]]
"""Returns the module's scores on the batches by name, with ``loss`` among them."""


class IsolatedFunction:
    """An evaluation function whose calls leave no trace in the model or in the global generators.

    Args:
        function: The user's function.
        model: The model, which the caller loads and puts into evaluation mode.
        seed: The run's seed. A call draws the same numbers in every round and on every rank.
        parties: What the function may read of the parties.
        seeds_numpy: Whether that also holds for the draws from NumPy and :mod:`random`.

    Attributes:
        rounds_done: The round that the function is told.
    """

    def __init__(
        self,
        function: EvaluationFunction,
        model: FlatModel,
        seed: int,
        parties: PartyAccess,
        *,
        seeds_numpy: bool,
    ) -> None:
        self._parties = parties
        self._function = function
        self._model = model
        self._seed = seed
        self._seeds_numpy = seeds_numpy
        self._isolation = Isolation()
        self.rounds_done = 0

    @evaluating()
    def __call__(
        self,
        batches: EvaluationBatches,
        party: int | None,
        name: str | None = None,
        *,
        is_first_call: bool = False,
    ) -> dict[str, float]:
        """Return the scores of the loaded model.

        Args:
            batches: The test set.
            party: See :class:`EvaluationContext`.
            name: See :class:`EvaluationContext`.
            is_first_call: Whether nothing has called the model yet.

        Raises:
            ModelError: If the function returns no valid scores or changes what cannot be undone, or if the
                first call sets the model's weights or draws tensors that the model keeps.
        """
        module = self._model.module
        context = EvaluationContext(self.rounds_done, party, self._model.input_device, name, self._parties)
        call = partial(self._call, batches, context)
        if not is_first_call:
            with undone(self._model):
                return _as_scores(call(0))

        # A first call may initialise weights or draw tensors. Undoing it would lose them, so that is refused.
        objects = ObjectState(module, light=True)
        with undone(self._model):
            weights = InitialWeights(module)
            scores = _as_scores(call(0))
            has_new_tensors = any(holds_arrays(change.value) for change in objects.changes().values())
            initialised = weights.set_only_once(partial(call, 0))
        if has_new_tensors and not initialised:
            with undone(self._model):
                initialised = sorted(
                    map(str, drawn_at_first_call(module, partial(_call_afresh, module, call)))
                )
        if initialised:
            raise ModelError(
                f"the model initialises {few(initialised)} at its first call, which no run makes with both "
                f"local= and evaluate=. {FIRST_CALL_ADVICE} For RWKV, pass rescale_every=0 instead."
            )
        return scores

    def _call(self, batches: EvaluationBatches, context: EvaluationContext, draw: int) -> object:
        """Run the function once. Calls with another ``draw`` get other random numbers."""
        model = self._model
        seed = key(self._seed, Stream.EVALUATION, 0 if context.party is None else context.party + 1, draw)
        casting = model.casting(cache=False)
        numpy_seed = seeded_numpy(seed, enabled=self._seeds_numpy)
        with (
            restored_generators(),
            numpy_seed,
            self._isolation.party(context.device),
            torch.no_grad(),
            casting,
            self._parties.opened,
        ):
            seed_generators(seed, model.devices)
            try:
                return self._function(model.module, batches, replace(context))  # Each call gets new copies.
            except RuntimeError as error:
                if not lacks_gradients(error):
                    raise
                raise ModelError(
                    f"evaluate.function: {str(error).rstrip('.')}. The function runs under torch.no_grad(). "
                    "Decorate it with @torch.enable_grad() if it differentiates."
                ) from error


def _call_afresh(module: nn.Module, call: Callable[[int], object], draw: int) -> None:
    call(draw)
    module.train().eval()  # This clears the caches of derived weights.


@contextmanager
def undone(model: FlatModel, function_key: str = "evaluate.function") -> Iterator[None]:
    """Undo what the block does to the model, also if it fails. Raise ModelError for a lasting change.

    The trained values are copied to the host. A frozen base may be far larger, and is only checked.
    """
    module = model.module
    objects = ObjectState(module)
    values = model.values.to("cpu", copy=True)
    frozen = {name: tensor for name, tensor in module.named_parameters() if not tensor.requires_grad}
    # Some frozen parameters are known to be changed by the forward pass, so those are copied too.
    party_frozen = {name: frozen[name].to("cpu", copy=True) for name in model.changing_frozen}
    digests = {name: digest_in_place(tensor) for name, tensor in frozen.items()}
    leaves = [tensor for tensor in named_tensors(module).values() if tensor.is_leaf]
    before = [(tensor, tensor.data, tensor.grad, tensor.requires_grad) for tensor in leaves]
    for tensor in leaves:
        tensor.grad = None

    try:
        with preserved_buffers(module):
            try:
                yield
            finally:
                unrestored = list(map(str, objects.restore()))
                for tensor, memory, grad, requires_grad in before:  # This undoes casts, moves and gradients.
                    tensor.grad = None
                    tensor.data = memory
                    tensor.requires_grad_(requires_grad)
                    tensor.grad = grad
    finally:
        for name, value in party_frozen.items():
            frozen[name].copy_(value)
        model.load(values)

    unrestored += [name for name, tensor in frozen.items() if digest_in_place(tensor) != digests[name]]
    if unrestored:
        raise ModelError(
            f"{function_key}: the function has changed {few(unrestored)} in the model, which cannot be "
            "undone for training. Let the function work on copy.deepcopy(model)."
        )


def _as_scores(returned: object) -> dict[str, float]:
    advice = "Return a dictionary of numbers, such as {'loss': loss, 'accuracy': accuracy}."
    if not isinstance(returned, Mapping):
        raise ModelError(f"evaluate.function: the function returned {returned!r:.80}. {advice}")
    if "loss" not in returned:
        raise ModelError(
            f"evaluate.function: the function returned no 'loss', only {list(returned)}. {advice}"
        )
    scores = {}
    for name, value in returned.items():
        try:
            scores[str(name)] = float(value.detach() if isinstance(value, Tensor) else value)
        except TypeError, ValueError, RuntimeError:
            raise ModelError(
                f"evaluate.function: the function returned {value!r:.60} as {name!r}. {advice}"
            ) from None
    return scores
