"""The executor that hands each party's local training to the user's own function."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf, isfinite, nan
from typing import Any, Final, Literal, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn

from hpc_fl.core import activity
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.flat.casts import UncastTensors
from hpc_fl.core.rng import key
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import ConfigError, ModelError, few
from hpc_fl.models.state.object_state import ObjectState
from hpc_fl.models.state.preserve import Digest, digest_in_place
from hpc_fl.training.batch_dtypes import in_dtype_of
from hpc_fl.training.batching.feed import BatchFeed, TensorFeed
from hpc_fl.training.determinism import seed_generators
from hpc_fl.training.executor import LocalBuffers, LocalWork, Received, StepHook, Trained
from hpc_fl.training.executors.isolation import Isolation
from hpc_fl.training.executors.loop import LoopExecutor, is_finite_vector
from hpc_fl.training.function_state import is_finite, pack_state, unpack_state
from hpc_fl.training.optim import OptimizerSpec
from hpc_fl.training.rounding import changed_share
from hpc_fl.training.seeding import Stream
from hpc_fl.training.stopped_calls import repeated_after_stop

LARGEST_WEIGHT: Final = 1e20
"""The exchange scales by float32 ratios of weights, so a round's total must also be at least the inverse."""
_LEAST_FLOAT32: Final = torch.finfo(torch.float32).tiny


@dataclass(slots=True)
class LocalContext:
    """The third argument of a local training function.

    Keep what must survive a resume in ``state``, which is copied to host memory when the function returns.
    The party keeps the data in the model's attributes, but trainers, hooks and added layers are removed.
    A cast to another floating-point dtype is undone after the trained values are taken. Adding or replacing
    a parameter, changing a frozen one or advancing an iterator in the model is an error.

    Attributes:
        round: The round, from 0.
        party: The party's id.
        device: The device of the model and the batches.
        state: The party's own dictionary, which is checkpointed. It may hold tensors, NumPy arrays, numbers
            and strings, also in lists and dictionaries. Changes are undone if the update does not count.
        learning_rate: The rate of ``training.optimizer`` in this round, under ``training.schedule``.
        name: The party's name, such as its key or its group. If the parties have none, its id as text.
        received: A copy of all that the server function has sent to this party. It is empty at first.
        send: This round's message to the server function, with the types of ``state``.
        weight: Set it to replace the party's weight in this round's mean. With 0, only its message counts.
    """

    round: int
    party: int
    device: torch.device
    state: dict[Any, Any]
    learning_rate: float
    _optimizer: OptimizerSpec = field(repr=False)
    name: str = ""
    received: dict[Any, Any] = field(default_factory=dict)
    send: dict[Any, Any] = field(default_factory=dict)
    weight: float | None = None

    def optimizer(self, parameters: Iterable[Any]) -> torch.optim.Optimizer:
        """Return a new ``training.optimizer`` for parameters or their groups, at ``learning_rate``.

        It is torch's own class, and is fused only if ``training.optimizer`` or a group sets ``fused``.
        """
        optimizer = self._optimizer.make(list(parameters), self.learning_rate, saved=self.state)
        self._optimizer.set_momentum(optimizer, self.round)
        return optimizer


@dataclass(frozen=True)
class SampleCount:
    """Stands for a DataLoader's data set where a script only takes its length."""

    count: int

    def __len__(self) -> int:
        return self.count


class Batches:
    """A party's batches of one round, used like a DataLoader. Each further pass has another order.

    Attributes:
        dataset: An object whose length is the party's number of samples.
        batch_size: The configured batch size.
        taken: The number of batches that have been handed out.
    """

    def __init__(
        self,
        feed: TensorFeed,
        party: int,
        before_step: Callable[[], object],
        opened: ExitStack,
        device: torch.device | None = None,
        cast_for: nn.Module | None = None,
    ) -> None:
        self._cast_for = cast_for
        self._device = None if device == feed.store.device else device
        self._feed = feed
        self._party = party
        self._before_step = before_step
        self._opened = opened
        self._length = feed.length(party)
        self._passes = 0
        self.taken = 0
        self.dataset: Sized = SampleCount(feed.store.samples(party))
        self.batch_size = feed.work.steps.batch_size or len(self.dataset)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        return self._one_pass() if self._cast_for is None else in_dtype_of(self._cast_for, self._one_pass())

    def _one_pass(self) -> Iterator[Any]:
        seed = key(self._feed.seed, Stream.LOCAL, self._passes) if self._passes else self._feed.seed
        self._passes += 1
        # The function may stop early, so nothing is read ahead for the next party.
        feed = self._opened.enter_context(closing(replace(self._feed, party_ids=[self._party], seed=seed)))
        batch_of = feed.steps(self._party, feed.plan(self._party))
        for step in range(self._length):
            self._before_step()
            activity.note_step(step, self._length)
            self.taken += 1
            batch = batch_of(step)
            # A BatchFeed gives ([micro-batch, ...],), and a TensorFeed gives (x, y).
            if isinstance(feed, BatchFeed):
                whole = batch[0][0]
                yield (whole if self._device is None else whole.to(self._device)).as_collated()
            else:
                yield batch if self._device is None else tuple(part.to(self._device) for part in batch)


LocalFunction: TypeAlias = Callable[[Any, Batches, LocalContext], Any]
"""Trains the module in place, and returns None, its loss, or a dictionary of numbers."""


class FunctionExecutor(LoopExecutor):
    """Calls ``function`` for one party at a time, with the seeds and the batches of the built-in loop.

    The parties share one module, so whatever the function changes besides the weights is undone after it,
    and the party gets its attributes back. ``form`` is the value of ``training.batches``.
    """

    def __init__(
        self,
        model: FlatModel,
        store: PartyStore,
        work: LocalWork,
        buffers: LocalBuffers,
        function: LocalFunction,
        *,
        form: Literal["loader", "converted"] | None = None,
        party_names: Sequence[str] = (),
    ) -> None:
        super().__init__(model, store, work, buffers)
        self._function = function
        self._form = form
        self._party_names = party_names
        self._isolation = Isolation()
        self._parameters = dict(model.module.named_parameters())
        self._frozen = self._parameters.keys() & model.frozen().keys()

    def train(
        self, party_ids: Sequence[int], received: Received, round_: int, hook: StepHook | None = None
    ) -> Iterator[Trained]:
        # Recorded for each call, so that what a callback sets between rounds stays.
        self._model.module.train()
        self._buffers.attributes.clear()
        self._untouched = ObjectState(self._model.module)
        self._uncast = UncastTensors(self._model)
        self._constants = self._digests()
        yield from super().train(party_ids, received, round_, hook)

    def _train_seeded(
        self, feed: TensorFeed, party_id: int, received: Tensor, hook: StepHook | None
    ) -> Trained:
        train = partial(super()._train_seeded, feed, party_id, received, hook)
        return repeated_after_stop(train, "training.local")

    def _train_one(self, feed: TensorFeed, party_id: int, received: Tensor, hook: StepHook | None) -> Trained:
        if hook is not None:
            raise ConfigError(
                "training.local: the strategy or a callback changes each local step, which your function "
                "takes itself. Make that change in the function, or remove training.local."
            )
        if self._form == "loader":
            feed = BatchFeed(feed.store.as_loader(), feed.work, [party_id], feed.seed, feed.round_, feed.part)
        model = self._model
        buffers = self._buffers
        optimizer = self._work.optimizer
        seed_generators(key(feed.seed, Stream.LOCAL, feed.round_, party_id), model.devices)
        self._enter(party_id, received)
        own_objects = buffers.attributes.objects_of(party_id)
        mail = buffers.mail
        state = unpack_state(buffers.function_state.get(party_id, {}), mail.devices)
        rate = optimizer.learning_rate(feed.round_)
        name = self._party_names[party_id] if self._party_names else str(party_id)
        context = LocalContext(feed.round_, party_id, model.input_device, state, rate, optimizer, name)
        context.received = mail.received(party_id)

        try:
            with ExitStack() as opened:
                cast_for = model.module if self._form is None else None
                batches = Batches(feed, party_id, self.before_step, opened, model.input_device, cast_for)
                metrics: dict[str, float] = {}
                if len(batches):
                    metrics = self._call(batches, context, received)
            has_state = (
                not isinstance(context.state, dict) or context.state or party_id in buffers.function_state
            )
            # These may hold views of the weights, which are about to be overwritten with the update.
            packed = pack_state(context.state, mail.devices, takes_tensor_keys=True) if has_state else None
            weight = self._checked_weight(context.weight)
            fault = self._post(party_id, context.send, weight)
            is_valid = not len(batches) or buffers.leave(party_id)
            loss = nan if fault or not is_valid else metrics.get("loss", 0.0)  # NaN excludes the party.
        except BaseException:
            self._untouched.restore()
            if own_objects is not None:
                own_objects.restore()
            raise
        buffers.attributes.leave(party_id, feed.round_, self._untouched.restore)

        update = model.values.sub_(received)
        buffers.function_metrics[party_id] = metrics
        if packed is not None and isfinite(loss) and is_finite_vector(update):
            buffers.function_state[party_id] = packed
        losses = torch.full((1,), loss, dtype=torch.float32, device=model.device)
        samples = self._weight(feed.store, party_id)
        steps = np.array([batches.taken])
        weight = None if fault else weight
        return Trained((party_id,), update.unsqueeze(0), losses, samples, steps, weight=weight, fault=fault)

    def _checked_weight(self, weight: Any) -> float | None:
        """Return ``context.weight`` as a number. Raise ModelError if it is none, or the run cannot use it."""
        if weight is None:
            return None
        mail = self._buffers.mail
        if mail.why_no_weight is not None:
            raise ModelError(
                f"training.local: the function has set context.weight, but {mail.why_no_weight}. Remove one "
                "of the two."
            )
        with suppress(TypeError, ValueError, RuntimeError):
            number = float(torch.as_tensor(weight, dtype=torch.float64).detach())
            if not (number < 0 or LARGEST_WEIGHT < number < inf):
                mail.has_weights = True
                return max(number, _LEAST_FLOAT32) if number > 0 else number  # 0 would mean no update.
        raise ModelError(
            f"training.local: context.weight is {weight!r:.60}. Set a number from 0 to {LARGEST_WEIGHT:g}."
        )

    def _post(self, party_id: int, send: dict[Any, Any], weight: float | None) -> str | None:
        """Take the party's message. Return why the party is excluded, or None if it is not."""
        mail = self._buffers.mail
        if message := mail.pack(send, "training.local: context.send"):
            if not mail.has_server:
                raise ModelError(
                    "training.local: the function has put a message into context.send, which nothing reads. "
                    "Pass server= to hpc_fl.train, or set training.server."
                )
            if not is_finite(message):
                return "a value in context.send is not finite"
            mail.sent[party_id] = message
        return None if weight is None or isfinite(weight) else "context.weight is not finite"

    def _call(self, batches: Batches, context: LocalContext, received: Tensor) -> dict[str, float]:
        """Run the function, and collect its weights. Raise ModelError for a change that would be lost."""
        model = self._model
        had_adapters = hasattr(model.module, "peft_config")  # PEFT sets it on a model that it changes.
        requires_grad = {name: self._parameters[name].requires_grad for name in self._frozen}
        for name in self._frozen:  # No update carries these, even if a callback has unfrozen them.
            self._parameters[name].requires_grad_(False)
        try:
            with torch.enable_grad(), self._isolation.party(model.input_device), model.casting(cache=False):
                metrics = _as_metrics(self._function(model.module, batches, context))
        except Exception:
            with suppress(Exception):  # The function's own error is the one to report.
                self._collect()  # A repeated call needs the tensors in their places.
            raise
        finally:
            # Undo any unfreezing of what is not exchanged, and drop the function's gradients.
            after = dict(model.module.named_parameters())
            for name, parameter in after.items():
                if parameter.requires_grad and name in self._frozen:
                    self._buffers.unfrozen.add(name)
                parameter.requires_grad_(requires_grad.get(name, parameter.requires_grad))
                parameter.grad = None

        before = self._parameters
        if after.keys() > before.keys():
            raise ModelError(
                f"training.local: the function has added {few(sorted(after.keys() - before.keys()), 2)} to "
                "the model. Add what is trained in the function that builds the model, and keep a frozen "
                "reference in a model of its own. TRL's trainers add the adapter 'ref' as their reference. "
                "For DPOTrainer and KTOTrainer, pass ref_model=: load the base model a second time for that, "
                "without an adapter. For GRPOTrainer and RLOOTrainer, end the function with: "
                "if 'ref' in model.peft_config: model.delete_adapter('ref')"
            )
        if replaced := [name for name in after | before if after.get(name) is not before.get(name)]:
            advice = "Change the values of the model's parameters in place, for example with load_state_dict."
            if hasattr(model.module, "peft_config") and not had_adapters:
                advice = (
                    "Call get_peft_model in the function that builds the model, and pass no peft_config to "
                    "the trainer."
                )
            raise ModelError(
                f"training.local: the function has replaced or removed {few(replaced)}. {advice}"
            )
        dtypes = {segment.name: after[segment.name].dtype for segment in model.segments}
        self._collect()
        digests = self._digests() if self._constants else {}
        if changed := sorted(name for name, _ in digests.items() - self._constants.items()):
            raise ModelError(
                f"training.local: the function has changed {few(changed)}, which the model treats as "
                "constant and so is not exchanged. Build a parameter with requires_grad=True, give a buffer "
                "a rule in training.buffers, or use context.state. If the model's first call sets it, call "
                "the model once in the function that builds it."
            )

        rounding = self._buffers.function_rounding
        rounding.dtypes.update(dtypes.values())
        if context.party not in rounding.changed_shares:
            rounding.changed_shares[context.party] = changed_share(model, received, dtypes)
        return metrics

    def _collect(self) -> None:
        """Undo the function's casts and moves, and bring its weights and buffers into the flat buffer."""
        model = self._model
        # Lightning ends by moving the model to the CPU.
        has_moved = {param.device for param in self._parameters.values()} - {*model.devices}
        self._uncast.restore()
        if has_moved:
            model.module.to(model.device)
        model.collect_parameters()
        model.collect_buffers()

    def _digests(self) -> dict[str, Digest]:
        """Summarise the frozen parameters and constant buffers, so that writes through ``.data`` show."""
        return {name: digest_in_place(tensor) for name, tensor in self._model.frozen().items()}


def as_numbers(named: Mapping[Any, Any]) -> dict[str, float]:
    """Return a function's metrics as floats, or raise TypeError, ValueError or RuntimeError."""
    return {
        str(name): float(value.detach() if isinstance(value, Tensor) else value)
        for name, value in named.items()
    }


def _as_metrics(returned: Any) -> dict[str, float]:
    named: Mapping[Any, Any]
    if isinstance(returned, Mapping):
        named = returned
    elif returned is None:
        named = {}
    else:
        named = {"loss": returned}

    try:
        metrics = as_numbers(named)
    except TypeError, ValueError, RuntimeError:
        raise ModelError(
            f"training.local: the function returned {returned!r:.80}. Train the model in place, and return "
            "None, the loss, or a dictionary of numbers."
        ) from None
    if "train_loss" in metrics:  # Flower's name for it.
        metrics.setdefault("loss", metrics["train_loss"])
    return metrics
