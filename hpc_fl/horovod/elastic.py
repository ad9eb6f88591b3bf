"""Elastic training, which continues without the ranks that die.

The surviving processes agree on who is left, roll back to the last commit, and call the training function
again. This needs ULFM: start the job with ``hpc-fl run --elastic``. Ranks cannot join a running job.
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
    """A distributed sampler that repartitions the epoch's unprocessed samples when the ranks change.

    Call :meth:`record_batch` after each batch, and :meth:`set_epoch` after each epoch. A few samples are
    repeated, so that all ranks have the same number.

    Args:
        dataset: The data set to sample from.
        shuffle: Whether to shuffle each epoch.
        seed: The seed of the shuffle. It must be equal on all ranks.
    """

    def __init__(self, dataset: Sized, shuffle: bool = True, seed: int = 0) -> None:
        self.dataset, self.shuffle, self.seed = dataset, shuffle, seed
        self.epoch = self.processed_num = 0
        self.reset()

    def set_epoch(self, epoch: int) -> None:
        """Start an epoch: forget the processed samples and reshuffle."""
        self.epoch, self.processed_num = epoch, 0
        self.reset()

    def record_batch(self, batch_idx: int, batch_size: int) -> None:
        """Record that every rank has processed a batch of ``batch_size`` samples."""
        self.processed_num += batch_size * self.num_replicas

    def state_dict(self) -> dict[str, int]:
        return {"epoch": self.epoch, "processed_num": self.processed_num}

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        self.epoch, self.processed_num = state_dict["epoch"], state_dict["processed_num"]
        self.reset()

    def reset(self) -> None:
        """Partition the unprocessed samples among the current ranks."""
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
    """Saves, restores and broadcasts ``value`` through its ``state_dict``.

    Register subclasses for your own types with :func:`set_handler_registry`.
    """

    def __init__(self, value: Any) -> None:
        self.value = value

    def save(self) -> None:
        """Take an in-memory snapshot of the value."""
        self._saved = copy.deepcopy(self.value.state_dict())

    def restore(self) -> None:
        """Load the last snapshot."""
        self.value.load_state_dict(copy.deepcopy(self._saved))

    def sync(self) -> None:
        """Load rank 0's state. Every rank must call this."""
        self.value.load_state_dict(broadcast_object(self.value.state_dict()))

    def set_value(self, value: Any) -> None:
        """Track another object, and take a snapshot of it."""
        self.value = value
        self.save()


class ModelStateHandler(StateHandler):
    """The handler of modules, which broadcasts their tensors directly instead of pickling them."""

    def sync(self) -> None:
        broadcast_parameters(self.value.state_dict(), 0)


class OptimizerStateHandler(StateHandler):
    """The handler of optimisers, which also works on ranks that have no optimiser state yet."""

    def sync(self) -> None:
        broadcast_optimizer_state(self.value, 0)


SamplerStateHandler = StateHandler  # Horovod's name
Registry: TypeAlias = list[tuple[type, type[StateHandler]]]
_registry: Final[Registry] = [
    (nn.Module, ModelStateHandler),
    (torch.optim.Optimizer, OptimizerStateHandler),
]


def get_handler_registry() -> Registry:
    """Return the list of (type, handler class) pairs. The first matching type is used."""
    return _registry


def set_handler_registry(registry: Registry) -> None:
    """Replace the list of (type, handler class) pairs, for states that are created afterwards."""
    _registry[:] = registry


def handler_of(value: object) -> StateHandler | None:
    """Return the registered handler for ``value``, else a ``state_dict`` handler, else None.

    Restoring through ``state_dict`` keeps references intact, such as a scheduler's to its optimiser.
    """
    for kind, handler in _registry:
        if isinstance(value, kind):
            return handler(value)
    by_state = hasattr(value, "state_dict") and hasattr(value, "load_state_dict")
    return StateHandler(value) if by_state else None


class ObjectState:
    """Training state that can be rolled back to the last :meth:`commit`.

    Each keyword argument becomes an attribute. Objects with a ``state_dict`` are saved through it, and the
    others are deep-copied. They may refer to each other.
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
        """Register functions to call after each change of ranks, for example to rescale the learning rate."""
        self._reset_callbacks.extend(callbacks)

    def save(self) -> None:
        """Take an in-memory snapshot of all objects."""
        for handler in self._handlers.values():
            handler.save()
        self._saved = self._copy({name: getattr(self, name) for name in self._copied})

    def _shared(self) -> dict[str, Any]:
        """Return, by name, the objects that must not be copied: handled ones and their parameters."""
        found = {name: handler.value for name, handler in self._handlers.items()}
        for name, value in tuple(found.items()):
            if isinstance(value, nn.Module):
                found |= {f"{name}.{key}": parameter for key, parameter in value.named_parameters()}
            if hasattr(value, "_given"):  # a scheduler may refer to the unwrapped optimiser
                found[f"{name}, given"] = value._given
        return found

    def _copy(self, objects: dict[str, Any]) -> dict[str, Any]:
        return copy.deepcopy(objects, {id(value): value for value in self._shared().values()})

    def commit(self) -> None:
        """Save the state. After a rank dies, training repeats from the last commit."""
        self.save()

    def check_host_updates(self) -> None:
        """Do nothing, because ranks cannot join a running job."""

    def restore(self) -> None:
        """Roll all objects back to the last snapshot."""
        for handler in self._handlers.values():
            handler.restore()
        vars(self).update(self._copy(self._saved))

    def sync(self) -> None:
        """Load all objects from rank 0, and save them. Every rank must call this."""
        for handler in self._handlers.values():
            handler.sync()
        copied = {name: getattr(self, name) for name in self._copied}
        vars(self).update(broadcast_object(copied, own=self._shared()))
        self.save()

    def on_reset(self) -> None:
        """Repartition the samplers and call the reset callbacks, after a change of ranks."""
        for handler in self._handlers.values():
            if isinstance(handler.value, ElasticSampler):
                handler.value.reset()
        for callback in self._reset_callbacks:
            callback()


class TorchState(ObjectState):
    """An :class:`ObjectState` with a ``model``, an ``optimizer`` and any further objects."""

    def __init__(
        self, model: nn.Module | None = None, optimizer: torch.optim.Optimizer | None = None, **objects: Any
    ) -> None:
        super().__init__(model=model, optimizer=optimizer, **objects)


def run(func: Callable[..., T]) -> Callable[..., T]:
    """Decorate a training function so that it restarts from the last commit when a collective fails.

    Every rank must call the decorated function. The state is first broadcast from rank 0.

    Args:
        func: The training function. Its first argument is an :class:`ObjectState`.

    Returns:
        A function with the same arguments and result.
    """

    @wraps(func)
    def wrapper(state: Any, *args: Any, **kwargs: Any) -> T:
        skip_sync = False
        while True:
            try:
                if not skip_sync:
                    state.sync()
                return func(state, *args, **kwargs)
            except HostsUpdatedInterrupt as interrupt:  # raised by the script on all ranks
                skip_sync = interrupt.skip_sync
                restart()
                state.on_reset()
            except HorovodInternalError as error:
                skip_sync = False
                restart()
                if rank() == 0:
                    print_and_log(
                        __name__,
                        logging.WARNING,
                        f"{error}; continuing from the last commit with {size()} ranks",
                    )
                state.restore()
                state.on_reset()

    return wrapper
