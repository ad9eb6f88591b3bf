"""Elastic training, which continues without the ranks that are lost and takes in new ones.

After a fault the survivors regroup, roll back to the last commit, and call the training function again. Start
the job with ``hpc-fl run --elastic``. Workers can join only on the store backend.
"""

import copy
import random
from collections.abc import Callable, Iterator, Sized
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import torch
from torch import Tensor, nn, optim
from torch.overrides import TorchFunctionMode

from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.elastic.scripts import RunStopped as RunStopped  # noqa: PLC0414
from hpc_fl.elastic.scripts import describe_tensors
from hpc_fl.horovod.encoding import Encoder
from hpc_fl.horovod.gossip import parameters_of
from hpc_fl.horovod.objects import broadcast_optimizer_state, broadcast_parameters, broadcast_state
from hpc_fl.horovod.places import rank, size
from hpc_fl.horovod.recovery import ElasticCall
from hpc_fl.horovod.request import HorovodInternalError as HorovodInternalError  # noqa: PLC0414
from hpc_fl.horovod.request import HostsUpdatedInterrupt as HostsUpdatedInterrupt  # noqa: PLC0414
from hpc_fl.horovod.world import is_initialized, uses_store, world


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
        self.dataset = dataset
        self.shuffle = shuffle
        self.seed = seed
        self.epoch = 0
        self.processed_num = 0
        self.reset()

    def set_epoch(self, epoch: int) -> None:
        """Start an epoch: forget the processed samples and reshuffle."""
        self.epoch = epoch
        self.processed_num = 0
        self.reset()

    def record_batch(self, batch_idx: int, batch_size: int) -> None:
        """Record that every rank has processed a batch of ``batch_size`` samples."""
        self.processed_num += batch_size * self.num_replicas

    def state_dict(self) -> dict[str, int]:
        return {"epoch": self.epoch, "processed_num": self.processed_num}

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        self.epoch = state_dict["epoch"]
        self.processed_num = state_dict["processed_num"]
        self.reset()

    def reset(self) -> None:
        """Partition the unprocessed samples among the current ranks."""
        self.rank = rank()
        self.num_replicas = size()
        order = list(range(len(self.dataset)))
        if self.shuffle:
            random.Random(self.seed + self.epoch).shuffle(order)
        self.remaining_indices = order[self.processed_num :]
        self.num_samples = ceil_div(len(self.remaining_indices), self.num_replicas)

    def __iter__(self) -> Iterator[int]:
        remaining = self.remaining_indices
        # Repeat samples from the start until every rank has num_samples of them.
        padded = (remaining * self.num_replicas)[: self.num_samples * self.num_replicas]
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
        self.value.load_state_dict(broadcast_state(self.value.state_dict(), "a state_dict()"))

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
    (optim.Optimizer, OptimizerStateHandler),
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
    has_state_dict = hasattr(value, "state_dict") and hasattr(value, "load_state_dict")
    return StateHandler(value) if has_state_dict else None


def _unapplied_copy(gradient: Tensor | None) -> Tensor | None:
    """Return a copy of a gradient, or None if it is unchanged since a step, or an untouched placeholder."""
    # A tensor's _version counts its in-place changes. DistributedOptimizer's step stores the count as
    # applied_version. A placeholder is the gradient of zeros that broadcast_optimizer_state creates.
    untouched_version = 0 if hasattr(gradient, "is_placeholder") else None
    applied_version = getattr(gradient, "applied_version", untouched_version)
    if gradient is None or gradient._version == applied_version:
        return None
    return gradient.detach().clone()


class _DetachingCopies(TorchFunctionMode):
    """Lets ``copy.deepcopy`` take a tensor that has a graph, such as a loss, by copying only its values."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.__deepcopy__ and not args[0].is_leaf:
            return args[0].detach().clone()
        return func(*args, **kwargs or {})


class ObjectState:
    """Training state that can be rolled back to the last :meth:`commit`.

    Each keyword argument becomes an attribute. Objects with a ``state_dict`` are saved through it, and the
    others, which may refer to them, are deep-copied. Gradients that are being accumulated are saved too.

    An attribute that begins as None is restored as a deep copy, so always read it from the state. Only
    ``model`` and ``optimizer`` are restored in place even then.
    """

    def __init__(self, **objects: Any) -> None:
        # Each object is either saved by a handler, or has its snapshot in _copied.
        handlers = {name: handler_of(value) for name, value in objects.items()}
        self._handlers = {name: handler for name, handler in handlers.items() if handler is not None}
        self._copied = {name: objects[name] for name, handler in handlers.items() if handler is None}
        self._reset_callbacks: list[Callable[[], None]] = []
        for name, value in objects.items():
            object.__setattr__(self, name, value)
        self.save()

    if TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any: ...

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        # TorchState's model and optimizer may start as None, without a handler, and be assigned later.
        if name in ("model", "optimizer") and name in self._copied and (handler := handler_of(value)):
            self._handlers[name] = handler  # The script trains this very object, so no copy may replace it.
            del self._copied[name]
        if name != "_handlers" and name in self._handlers:
            self._handlers[name].set_value(value)

    def register_reset_callbacks(self, callbacks: list[Callable[[], None]]) -> None:
        """Register functions to call after each change of ranks, for example to rescale the learning rate."""
        self._reset_callbacks.extend(callbacks)

    def save(self) -> None:
        """Take an in-memory snapshot of all objects."""
        for handler in self._handlers.values():
            handler.save()
        self._copied = self._copy({name: getattr(self, name) for name in self._copied})

        # Save the gradients. The names are sorted, because _share_gradients matches them by position.
        values = [self._handlers[name].value for name in sorted(self._handlers)]
        modules = [value for value in values if isinstance(value, nn.Module)]
        optimizers = [value for value in values if isinstance(value, optim.Optimizer)]
        parameters = [param for module in modules for param in module.parameters()]
        parameters += [param for optimizer in optimizers for param in parameters_of(optimizer)]
        self._gradients = {param: _unapplied_copy(param.grad) for param in dict.fromkeys(parameters)}

    def _shared(self) -> dict[str, Any]:
        """Return, by name, the objects that must not be copied: handled ones and their parameters."""
        shared = {name: handler.value for name, handler in self._handlers.items()}
        for name, value in tuple(shared.items()):
            if isinstance(value, nn.Module):
                shared |= {f"{name}.{key}": parameter for key, parameter in value.named_parameters()}
            if hasattr(value, "_given"):  # a scheduler may refer to the unwrapped optimiser
                shared[f"{name}, given"] = value._given
        return shared

    def _copy(self, objects: dict[str, Any]) -> dict[str, Any]:
        with _DetachingCopies():
            # deepcopy treats the objects in its memo as already copied, so references to them stay intact.
            return copy.deepcopy(objects, {id(value): value for value in self._shared().values()})

    def commit(self) -> None:
        """Save the state. After a fault, training repeats from the last commit.

        On the store backend every rank must call this at the same point.

        Raises:
            HostsUpdatedInterrupt: If workers wait to join. :func:`run` catches it.
            ConfigError: On the store backend, if an attribute now has a type that would need pickle.
        """
        if uses_store():
            self._check_copied()
        self.save()
        if is_initialized() and (call := world().call) is not None:
            call.commit()

    def check_host_updates(self) -> None:
        """Call :meth:`commit` if workers wait to join. Every rank must call this at the same point."""
        if is_initialized() and (call := world().call) is not None and call.wants_commit():
            self.commit()

    def _check_copied(self) -> None:
        """Raise ConfigError if an attribute without a handler could be sent only with pickle."""
        encoder = Encoder(self._shared())
        for name in self._copied:
            encoder.encode(getattr(self, name), f"state.{name}")

    def _describe(self) -> dict[str, str]:
        """Return the properties that all workers must share. Raises ConfigError if sync would need pickle."""
        self._check_copied()
        facts = {"list of state attributes": ", ".join(sorted([*self._handlers, *self._copied]))}
        for name, handler in self._handlers.items():
            value = handler.value
            # These two sync methods encode the state_dict. Encoding it here only checks that they can.
            if type(handler).sync in (StateHandler.sync, OptimizerStateHandler.sync):
                Encoder({}).encode(value.state_dict(), f"state.{name}.state_dict()")
            if isinstance(value, nn.Module):
                facts[f"state.{name}"] = describe_tensors(value.state_dict())
            elif hasattr(value, "_given"):  # Only a DistributedOptimizer has this attribute.
                facts[f"state.{name}"] = value._describe()
        return facts

    def _reconnect(self) -> None:
        """Attach the distributed optimisers to the current ranks."""
        for handler in self._handlers.values():
            if isinstance(handler, OptimizerStateHandler) and hasattr(handler.value, "_reconnect"):
                handler.value._reconnect()

    def restore(self) -> None:
        """Roll all objects back to the last snapshot."""
        for handler in self._handlers.values():
            handler.restore()
        vars(self).update(self._copy(self._copied))
        for parameter, gradient in self._gradients.items():
            parameter.grad = None if gradient is None else gradient.to(parameter, copy=True)

    def _share_gradients(self, *, keep_own: bool) -> None:
        """Put rank 0's saved gradients in the snapshots of ranks without the newest commit (collective)."""
        gradients = broadcast_state(list(self._gradients.values()), "the accumulated gradients")
        if not keep_own:
            self._gradients.update(zip(self._gradients, gradients, strict=False))

    def sync(self) -> None:
        """Load all objects from rank 0, and save them. Every rank must call this."""
        for handler in self._handlers.values():
            handler.sync()
        copied = {name: getattr(self, name) for name in self._copied}
        vars(self).update(broadcast_state(copied, "the elastic state", own=self._shared()))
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
        self, model: nn.Module | None = None, optimizer: optim.Optimizer | None = None, **objects: Any
    ) -> None:
        super().__init__(model=model, optimizer=optimizer, **objects)


def run[T](func: Callable[..., T]) -> Callable[..., T]:
    """Decorate a training function so that it restarts from the last commit when the ranks change.

    Every rank must call the decorated function. The state is first broadcast from rank 0, and after a fault
    from a survivor with the newest commit. The call returns once all ranks have returned from ``func``. A
    spare that is never needed exits from it with code 0.

    On the store backend, joiners and spares run the script from the top. Until they enter, ``hvd.rank()`` and
    ``hvd.size()`` are provisional, ``broadcast_parameters``, ``broadcast_optimizer_state`` and ``barrier`` do
    nothing, and other collectives fail.

    Args:
        func: The training function. Its first argument is an :class:`ObjectState`.

    Returns:
        A function with the same arguments and result. It passes on the exceptions of ``func``, which end only
        this worker, and raises :class:`RunStopped` if the launcher or too many workers are lost.
    """

    @wraps(func)
    def wrapper(state: Any, *args: Any, **kwargs: Any) -> T:
        return ElasticCall(state, partial(func, state, *args, **kwargs)).run()

    return wrapper
