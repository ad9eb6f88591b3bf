"""Makes training frameworks inside a local training function train one party alone, on its own device.

Hugging Face's Trainer, Accelerate and Lightning look for a launcher, and would start DDP across the ranks.
The ranks host different parties, so gradients would bypass the codec and the privacy mechanisms. Trainer and
Lightning would also take every GPU of the node, beginning with the first.

The frameworks' questions are therefore answered as in a single process with one device. The wrappers for that
stay installed, but act only in a thread that is inside :meth:`Isolation.party`. The user's own code still
sees the launcher's variables and the process group.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import wraps
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from hpc_fl.comm.launchers import launched
from hpc_fl.errors import ModelError

_FRAMEWORKS: Final = frozenset(
    {
        "accelerate",
        "transformers",
        "trl",
        "torchmetrics",
        "lightning",
        "lightning_fabric",
        "pytorch_lightning",
    }
)
_LAUNCHER_VARIABLES: Final = (
    "RANK", "LOCAL_RANK", "WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE",
)  # fmt: skip
"""The variables from which Accelerate concludes that it is one of several processes."""
_ACROSS_PARTIES: Final = (
    "training.local: {} would average gradients with other ranks, which train other parties. {}; the run "
    "aggregates the parties' models after each round."
)

_lock: Final = threading.RLock()


class _Party(threading.local):
    device: torch.device | None = None
    """The device of the party that this thread is training, if it is inside a local training function."""


_party: Final = _Party()


class Isolation:
    """Isolates the calls of one local training function from the other ranks."""

    def __init__(self) -> None:
        self._accelerate_states: dict[str, dict[str, Any]] = {}

    @contextmanager
    def party(self, device: torch.device) -> Iterator[None]:
        """Let the frameworks see one process with one ``device`` during the block."""
        _wrap(DistributedDataParallel, "__init__", _refuse_ddp)
        for name in _ADAPTERS.keys() & sys.modules.keys():
            _adapt(sys.modules[name])
        finder = _AdaptOnImport()
        _party.device = device
        # An import in another thread may be iterating over the list, so it is replaced and not changed.
        with _lock:
            sys.meta_path = [finder, *sys.meta_path]
        try:
            with self._own_accelerate_state(device):
                yield
        finally:
            with _lock:
                sys.meta_path = [other for other in sys.meta_path if other is not finder]
            _party.device = None

    @contextmanager
    def _own_accelerate_state(self, device: torch.device) -> Iterator[None]:
        """Swap Accelerate's process-wide state, which the script may use across ranks, for the party's."""
        if not _has_other_ranks():
            yield
            return
        script_states = {name: dict(state) for name, state in _accelerate_states().items()}
        for name, state in _accelerate_states().items():
            if state:  # The script has made an Accelerator or TrainingArguments, which share this state.
                not_distributed = sys.modules["accelerate.utils"].DistributedType.NO
                state.update(distributed_type=not_distributed, backend=None, device=device)
                state.update(num_processes=1, process_index=0, local_process_index=0)
            state.update(self._accelerate_states.get(name, {}))
        try:
            yield
        finally:
            for name, state in _accelerate_states().items():
                self._accelerate_states[name] = dict(state)
                state.clear()
                state.update(script_states.get(name, {}))


def _has_other_ranks() -> bool:
    launch = launched()
    in_group = dist.is_available() and dist.distributed_c10d.is_initialized() and dist.get_world_size() > 1
    return in_group or (launch is not None and launch.size > 1)


def _accelerate_states() -> dict[str, dict[str, Any]]:
    module = sys.modules.get("accelerate.state")
    names = () if module is None else ("PartialState", "AcceleratorState")
    return {name: getattr(module, name)._shared_state for name in names}


class _AdaptOnImport:
    """An import hook that adapts a framework which the function itself imports first."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in _ADAPTERS:
            return None
        others = (finder for finder in sys.meta_path if not isinstance(finder, _AdaptOnImport))
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in others)), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_adapt(module: ModuleType) -> None:
                execute(module)
                if module.__name__ == name:  # One loader may serve many modules.
                    _adapt(module)

            spec.loader.exec_module = execute_and_adapt  # type: ignore[method-assign]
        return spec


def _wrap(owner: Any, name: str, replacement: Callable[..., Any], *, for_frameworks: bool = False) -> None:
    """Call ``replacement(original, device, *arguments)`` instead of a function, inside a party's training.

    Args:
        owner: A module or a class.
        name: Its function, method, static method or property.
        replacement: See above.
        for_frameworks: Whether only the calls from the frameworks' own code are replaced.
    """
    with _lock:
        attribute = vars(owner)[name]
        # The plain function behind a property or a static method.
        original = getattr(attribute, "fget", None) or getattr(attribute, "__func__", attribute)
        if hasattr(original, "isolates_party"):  # It is wrapped already.
            return

        @wraps(original)
        def wrapper(*arguments: Any, **keywords: Any) -> Any:
            if torch.compiler.is_compiling() or _party.device is None:
                return original(*arguments, **keywords)
            caller = sys._getframe(1).f_globals.get("__name__", "").partition(".")[0]
            if for_frameworks and caller not in _FRAMEWORKS:
                return original(*arguments, **keywords)
            return replacement(original, _party.device, *arguments, **keywords)

        wrapper.isolates_party = True  # type: ignore[attr-defined]
        is_descriptor = isinstance(attribute, property | staticmethod)
        setattr(owner, name, type(attribute)(wrapper) if is_descriptor else wrapper)


def _adapt(module: ModuleType) -> None:
    """Wrap a framework's module, and the functions with which frameworks ask torch for ranks and GPUs."""
    _ADAPTERS[module.__name__](module)
    if dist.is_available() and _has_other_ranks():
        _wrap(dist, "is_initialized", lambda *_: False, for_frameworks=True)
    if torch.cuda.is_available():
        _wrap(torch.cuda, "is_available", lambda _, device: device.type == "cuda", for_frameworks=True)
        _wrap(torch.cuda, "device_count", lambda _, device: int(device.type == "cuda"), for_frameworks=True)
        _wrap(torch.cuda, "set_device", lambda select, device, _: select(device), for_frameworks=True)


def _refuse_ddp(initialise: Callable[..., None], _: torch.device, *arguments: Any, **keywords: Any) -> None:
    group = keywords.get("process_group")
    if dist.distributed_c10d.is_initialized() and dist.get_world_size(group) > 1:
        raise ModelError(_ACROSS_PARTIES.format("DistributedDataParallel", "Train the model unwrapped"))
    initialise(*arguments, **keywords)


def _start_accelerate_alone(
    initialise: Callable[..., None], device: torch.device, state: Any, cpu: bool = False, **keywords: Any
) -> None:
    """Initialise Accelerate's state with the launcher's variables hidden, and on the party's device."""
    with _lock:
        hidden = {name: os.environ.pop(name) for name in _LAUNCHER_VARIABLES if name in os.environ}
        try:
            initialise(state, cpu, **keywords)
        finally:
            os.environ.update(hidden)
    if not state._cpu:
        state.device = device


def _own_gpu(read: Callable[[Any], torch.device], device: torch.device, arguments: Any) -> torch.device:
    return device if read(arguments).type == "cuda" else torch.device("cpu")


def _refuse_strategy(
    initialise: Callable[..., None], _: torch.device, *arguments: Any, **keywords: Any
) -> None:
    if _has_other_ranks():
        strategy = f"Lightning's {type(arguments[0]).__name__}"
        raise ModelError(_ACROSS_PARTIES.format(strategy, "Leave strategy, devices and num_nodes unset"))
    initialise(*arguments, **keywords)


def _adapt_environments(module: ModuleType) -> None:
    for name in ("TorchElasticEnvironment", "SLURMEnvironment", "LSFEnvironment", "MPIEnvironment"):
        _wrap(getattr(module, name), "detect", lambda *_: False)


def _adapt_gpus(module: ModuleType) -> None:
    _wrap(module.CUDAAccelerator, "get_parallel_devices", lambda _, device, __: [device])


def _adapt_strategies(module: ModuleType) -> None:
    _wrap(module.ParallelStrategy, "__init__", _refuse_strategy)


_FABRIC: Final = ("lightning.fabric", "lightning_fabric")
_LIGHTNING: Final = (*_FABRIC, "lightning.pytorch", "pytorch_lightning")
_ADAPTERS: Final[dict[str, Callable[[ModuleType], None]]] = {
    "accelerate.state": lambda module: _wrap(module.PartialState, "__init__", _start_accelerate_alone),
    "transformers.training_args": lambda module: _wrap(module.TrainingArguments, "device", _own_gpu),
    "torchmetrics.metric": lambda _: None,  # It only asks torch for the process group.
    **{f"{package}.plugins.environments": _adapt_environments for package in _FABRIC},
    **{f"{package}.accelerators.cuda": _adapt_gpus for package in _LIGHTNING},
    **{f"{package}.strategies.parallel": _adapt_strategies for package in _LIGHTNING},
}
"""What to wrap in each module of a framework, once that is imported."""
