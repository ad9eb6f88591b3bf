"""Training that goes on without the ranks that die.

The others keep their processes: they go back to the last commit, agree on who is left, and call the training
function again. Needs ULFM: start the job with ``hpc-fl run --elastic``. Ranks do not join a running job.
"""

import copy
import logging
import random
from collections.abc import Callable, Iterator, Sized
from functools import wraps
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

import torch
from torch import nn

from hpc_fl.horovod.objects import broadcast_object, broadcast_optimizer_state, broadcast_parameters
from hpc_fl.horovod.places import rank, size
from hpc_fl.horovod.request import HorovodInternalError, HostsUpdatedInterrupt
from hpc_fl.horovod.world import restart
from hpc_fl.telemetry.log import print_and_log

T = TypeVar("T")


class ElasticSampler(torch.utils.data.Sampler[int]):
    """Shares out what is not done yet in this epoch of ``dataset``, anew after each change of ranks.

    Call :meth:`record_batch` after each batch, and :meth:`set_epoch` after each epoch. A few samples are
    repeated, so that all ranks have the same number. ``seed``: of the order, the same on all ranks.
    """

    def __init__(self, dataset: Sized, shuffle: bool = True, seed: int = 0) -> None:
        self.dataset, self.shuffle, self.seed = dataset, shuffle, seed
        self.epoch = self.processed_num = 0
        self.reset()

    def set_epoch(self, epoch: int) -> None:
        """Begins another epoch, in another order."""
        self.epoch, self.processed_num = epoch, 0
        self.reset()

    def record_batch(self, batch_idx: int, batch_size: int) -> None:
        """Notes that every rank has done a batch of this size."""
        self.processed_num += batch_size * self.num_replicas

    def state_dict(self) -> dict[str, int]:
        return {"epoch": self.epoch, "processed_num": self.processed_num}

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        self.epoch, self.processed_num = state_dict["epoch"], state_dict["processed_num"]
        self.reset()

    def reset(self) -> None:
        """Shares out what is left among the present ranks."""
        self.rank, self.num_replicas = rank(), size()
        order = list(range(len(self.dataset)))
        if self.shuffle:
            random.Random(self.seed + self.epoch).shuffle(order)
        self.remaining_indices = order[self.processed_num :]
        self.num_samples = -(-len(self.remaining_indices) // self.num_replicas)

    def __iter__(self) -> Iterator[int]:
        left = self.remaining_indices
        padded = (left * self.num_replicas)[: self.num_samples * self.num_replicas]
        return iter(padded[self.rank :: self.num_replicas])

    def __len__(self) -> int:
        return self.num_samples


class StateHandler:
    """Keeps ``value`` by its ``state_dict``. :func:`set_handler_registry` takes subclasses of your own."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def save(self) -> None:
        """Keeps the value as it is now, in memory."""
        self._saved = copy.deepcopy(self.value.state_dict())

    def restore(self) -> None:
        """Goes back to what was saved."""
        self.value.load_state_dict(copy.deepcopy(self._saved))

    def sync(self) -> None:
        """Takes over rank 0's state. Every rank must call it."""
        self.value.load_state_dict(broadcast_object(self.value.state_dict()))

    def set_value(self, value: Any) -> None:
        """Keeps another object from now on."""
        self.value = value
        self.save()


class ModelStateHandler(StateHandler):
    """For modules, whose tensors travel as they are."""

    def sync(self) -> None:
        broadcast_parameters(self.value.state_dict(), 0)


class OptimizerStateHandler(StateHandler):
    """For optimisers, whose state may not be there yet."""

    def sync(self) -> None:
        broadcast_optimizer_state(self.value, 0)


SamplerStateHandler = StateHandler  # Horovod's name
Registry: TypeAlias = list[tuple[type, type[StateHandler]]]
_registry: Final[Registry] = [
    (nn.Module, ModelStateHandler),
    (torch.optim.Optimizer, OptimizerStateHandler),
]


def get_handler_registry() -> Registry:
    """Types, and the handlers of their objects; the first that fits counts."""
    return _registry


def set_handler_registry(registry: Registry) -> None:
    """Uses these from now on, for states that are made later."""
    _registry[:] = registry


def handler_of(value: object) -> StateHandler | None:
    """The registered handler for ``value``, or one that keeps it by its ``state_dict``: what refers to the
    optimiser, as schedules do, still refers to it then. None for objects that have none.
    """
    for kind, handler in _registry:
        if isinstance(value, kind):
            return handler(value)
    by_state = hasattr(value, "state_dict") and hasattr(value, "load_state_dict")
    return StateHandler(value) if by_state else None


class ObjectState:
    """Objects that can go back to what they were at the last :meth:`commit`, as attributes of this one.

    Those with a ``state_dict`` are kept by it, others by a copy; both may refer to each other.
    """

    def __init__(self, **objects: Any) -> None:
        found = {name: handler_of(value) for name, value in objects.items() if value is not None}
        self._handlers = {name: handler for name, handler in found.items() if handler is not None}
        self._copied = [name for name, handler in found.items() if handler is None]
        self._reset_callbacks: list[Callable[[], None]] = []
        for name, value in objects.items():
            object.__setattr__(self, name, value)
        self.save()

    if TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any: ...

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if name != "_handlers" and name in self._handlers:
            self._handlers[name].set_value(value)

    def register_reset_callbacks(self, callbacks: list[Callable[[], None]]) -> None:
        """Functions to be called after each change of ranks: to scale the learning rate, for instance."""
        self._reset_callbacks.extend(callbacks)

    def save(self) -> None:
        """Keeps everything as it is now, in memory."""
        for handler in self._handlers.values():
            handler.save()
        self._saved = self._copy({name: getattr(self, name) for name in self._copied})

    def _shared(self) -> dict[str, Any]:
        """What others may refer to, by name: the objects that have a handler, and what is theirs."""
        found = {name: handler.value for name, handler in self._handlers.items()}
        for name, value in tuple(found.items()):
            if isinstance(value, nn.Module):
                found |= {f"{name}.{key}": parameter for key, parameter in value.named_parameters()}
            if hasattr(value, "_given"):  # schedules may know the optimiser as it was before
                found[f"{name}, given"] = value._given
        return found

    def _copy(self, objects: dict[str, Any]) -> dict[str, Any]:
        return copy.deepcopy(objects, {id(value): value for value in self._shared().values()})

    def commit(self) -> None:
        """Like :meth:`save`: what is done after it is lost with a rank, and done again."""
        self.save()

    def check_host_updates(self) -> None:
        """Does nothing: ranks do not join a running job."""

    def restore(self) -> None:
        """Goes back to what was saved."""
        for handler in self._handlers.values():
            handler.restore()
        vars(self).update(self._copy(self._saved))

    def sync(self) -> None:
        """Takes over everything from rank 0. Every rank must call it."""
        for handler in self._handlers.values():
            handler.sync()
        copied = {name: getattr(self, name) for name in self._copied}
        vars(self).update(broadcast_object(copied, own=self._shared()))
        self.save()

    def on_reset(self) -> None:
        """Calls what was registered, and shares out samples anew."""
        for handler in self._handlers.values():
            if isinstance(handler.value, ElasticSampler):
                handler.value.reset()
        for callback in self._reset_callbacks:
            callback()


class TorchState(ObjectState):
    """An :class:`ObjectState` of a ``model``, an ``optimizer`` and whatever else has to go back with them."""

    def __init__(
        self, model: nn.Module | None = None, optimizer: torch.optim.Optimizer | None = None, **objects: Any
    ) -> None:
        super().__init__(model=model, optimizer=optimizer, **objects)


def run(func: Callable[..., T]) -> Callable[..., T]:
    """A training function, called again after a collective has failed; its first argument is the state.

    Every rank must call it. State is rank 0's at first. Of a call that fails only what it committed is kept.
    """

    @wraps(func)
    def whole(state: Any, *args: Any, **more: Any) -> T:
        synchronous = False
        while True:
            try:
                if not synchronous:
                    state.sync()
                return func(state, *args, **more)
            except HostsUpdatedInterrupt as interrupt:  # the script's own, on all ranks
                synchronous = interrupt.skip_sync
                restart()
                state.on_reset()
            except HorovodInternalError as error:
                synchronous = False
                restart()
                if rank() == 0:
                    print_and_log(
                        __name__,
                        logging.WARNING,
                        f"{error}; going on from the last commit with {size()} ranks",
                    )
                state.restore()
                state.on_reset()

    return whole
