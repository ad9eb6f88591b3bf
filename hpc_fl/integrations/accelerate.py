"""Gradient compression for the models that an ``Accelerator`` prepares.

```python
from hpc_fl.integrations.accelerate import compress

compression = compress(accelerator)
model, optimizer = accelerator.prepare(model, optimizer)
```
"""

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from torch import nn
from torch.optim import Optimizer

from hpc_fl.ddp import CompressionState
from hpc_fl.ddp.codecs import CodecLike
from hpc_fl.ddp.steps import observe_steps, parameters_of
from hpc_fl.errors import CheckpointError, ModelError
from hpc_fl.integrations.folder import load_folder, save_folder
from hpc_fl.integrations.model import CompressedModel, require_wrapped
from hpc_fl.integrations.packages import import_framework
from hpc_fl.integrations.training import TrainingCompression, require_exchange

__all__ = ["compress"]

_ACCELERATE: Final = import_framework("accelerate")
_ATTRIBUTE: Final = "_hpc_fl_compression"


def compress(accelerator: Any, codec: CodecLike = None, **options: Any) -> TrainingCompression:
    """Make an Accelerator compress gradients under DDP or HSDP. Every rank calls this before ``prepare``.

    The call extends this accelerator object: ``prepare`` compresses each trainable model, ``save_state`` and
    ``load_state`` include all ranks' residuals, and ``log`` adds the byte counts.

    ``prepare`` raises ``ModelError`` for a model that cannot be compressed, and warns in a single process. An
    optimiser raises it in a step that was not compressed.

    Args:
        accelerator: An ``accelerate.Accelerator``.
        codec: A codec, as for :func:`hpc_fl.ddp.compress`. The default sends 4 bits per element.
        **options: ``ratio`` and the other options of :class:`hpc_fl.integrations.TrainingCompression`.

    Returns:
        The byte counts and the current states. Compression continues if the result is discarded.

    Raises:
        ModelError: If ``accelerator`` is no Accelerator, has prepared a model, or already compresses.
        CodecError: If ``ratio`` is out of range, or is given with ``codec``.
    """
    if not isinstance(accelerator, _ACCELERATE.Accelerator):
        raise ModelError(f"compress needs an accelerate.Accelerator, but got {type(accelerator).__name__}.")
    if hasattr(accelerator, _ATTRIBUTE):
        raise ModelError("compress was already called on this accelerator. Keep the first call's result.")
    if any(map(_trainable, accelerator._models)):  # It keeps no reference to a DDP wrapper.
        raise ModelError("The accelerator has already prepared a model. Call compress before prepare.")
    compression = AcceleratorCompression(accelerator, codec, **options)
    setattr(accelerator, _ATTRIBUTE, compression)
    return compression


@dataclass
class _Prepared:
    """A prepared model. It is not compressed if it is for evaluation, or still waits for its optimiser."""

    wrapper: weakref.ref[nn.Module]
    parameters: set[nn.Parameter]
    for_training: bool
    compressed: CompressedModel | None = None


class AcceleratorCompression(TrainingCompression):
    """Follows one accelerator, by extending its methods and by observing the steps of all optimisers.

    Attributes:
        parameters: The parameters of the prepared models and optimisers, whose steps are checked.
    """

    def __init__(self, accelerator: Any, codec: CodecLike, **options: Any) -> None:
        super().__init__(codec, **options)
        self._accelerator = accelerator
        self._is_preparing = False
        self._prepared: list[_Prepared] = []
        self.parameters: set[nn.Parameter] = set()
        extensions: dict[str, Callable[..., Any]] = {
            "prepare": self._prepare,
            "prepare_model": self._prepare,
            "prepare_optimizer": self._prepare,
            "free_memory": self._free_memory,
            "log": self._log,
            "register_for_checkpointing": _register,
        }
        # Each extension replaces a method, and gets the original as its first argument.
        for name, extension in extensions.items():
            setattr(accelerator, name, partial(extension, getattr(accelerator, name)))
        accelerator.register_save_state_pre_hook(self._save)
        accelerator.register_load_state_pre_hook(self._load)
        observe_steps(self)

    def _prepare(self, prepare: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a prepare method of the accelerator, and compress the trainable models that it returns."""
        if self._is_preparing:  # prepare() calls the other two, before the parameters are final.
            return prepare(*args, **kwargs)
        self._is_preparing = True
        try:
            result = prepare(*args, **kwargs)
        finally:
            self._is_preparing = False

        # The third argument of prepare_model is evaluation_mode.
        for_training = not kwargs.get("evaluation_mode", len(args) == 3 and args[2] is True)
        returned = result if isinstance(result, tuple | list) else [result]
        for model in returned:
            is_trainable = isinstance(model, nn.Module) and _trainable(model)
            if is_trainable and not self._is_alone(self._accelerator.num_processes, model):
                self._add(model, for_training=for_training)
        if self._accelerator.num_processes > 1:
            self._update()
        return result

    def _add(self, model: nn.Module, *, for_training: bool) -> None:
        """Note a prepared model, in the place of an earlier wrapper of its parameters."""
        if any(prepared.wrapper() is model for prepared in self._prepared):
            return
        if for_training:
            require_wrapped(model)
        added = _Prepared(weakref.ref(model), _trainable(model), for_training)
        for number, earlier in enumerate(self._prepared):
            if for_training and earlier.parameters == added.parameters:
                self._close(earlier)
                self._prepared[number] = added
                return
        self._prepared.append(added)

    def _update(self) -> None:
        """Compress each model for the optimisers that it has now."""
        params_by_optimizer = {
            optimizer: set(parameters_of(optimizer)) for optimizer in self._accelerator._optimizers
        }
        for prepared in list(self._prepared):
            optimizers = [
                optimizer
                for optimizer, params in params_by_optimizer.items()
                if not params.isdisjoint(prepared.parameters)
            ]
            if (wrapper := prepared.wrapper()) is None:  # The script has dropped this wrapper.
                self._close(prepared)
                self._prepared.remove(prepared)
            elif prepared.for_training and (optimizers or not self._options.needs_optimizer):
                prepared.compressed = CompressedModel.of(wrapper, optimizers, self._options)

        self._use(prepared.compressed for prepared in self._prepared if prepared.compressed)
        model_params = (prepared.parameters for prepared in self._prepared)
        self.parameters = set().union(*params_by_optimizer.values(), *model_params)

    def _close(self, prepared: _Prepared) -> None:
        if prepared.compressed is not None:
            self._use(model for model in self._models if model is not prepared.compressed)
            prepared.compressed.close()

    def _free_memory(self, free_memory: Callable[..., Any], *objects: Any) -> Any:
        """Forget the models as the accelerator does. A wrapper that the script keeps still compresses."""
        self._use([])
        self._prepared = []
        self.parameters = set()
        return free_memory(*objects)

    def _log(self, log: Callable[..., None], values: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        log({**values, **self.metrics()}, *args, **kwargs)

    def _save(self, models: object, weights: object, output_dir: str) -> None:
        save_folder(Path(output_dir), self._models, self._counts())

    def _load(self, models: object, input_dir: str) -> None:
        self._count_from(load_folder(Path(input_dir), self._models))

    def before_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Do nothing, because a step with a closure runs its backward pass later."""

    def after_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Raise ModelError if the gradients of this step were not compressed."""
        owners = [prepared for prepared in self._prepared if not prepared.parameters.isdisjoint(parameters)]
        if any(owner.for_training and owner.compressed is None for owner in owners):
            raise ModelError(
                f"Gradient compression at ratio={self._options.ratio} corrects the optimiser's steps, but "
                f"this {type(optimizer).__name__} was not prepared. Pass it to accelerator.prepare."
            )
        # A lone parameter outside all models, such as a temperature, has no exchange. It may step first.
        if owners or not self._models:
            require_exchange(optimizer, [owner.compressed for owner in owners if owner.compressed])


def _register(register: Callable[..., None], *objects: object) -> None:
    if any(isinstance(obj, CompressionState | TrainingCompression) for obj in objects):
        raise CheckpointError(
            "register_for_checkpointing would keep only rank 0's residuals. Leave the compression out: "
            "save_state already saves those of all ranks."
        )
    register(*objects)


def _trainable(model: nn.Module) -> set[nn.Parameter]:
    return {param for param in model.parameters() if param.requires_grad}
