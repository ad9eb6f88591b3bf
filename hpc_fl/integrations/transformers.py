"""Gradient compression for the Hugging Face ``Trainer`` and its subclasses.

```python
from hpc_fl.integrations.transformers import compress

compression = compress(trainer)
trainer.train()
```
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from hpc_fl.ddp.codecs import CodecLike
from hpc_fl.errors import ModelError
from hpc_fl.integrations.folder import load_folder, save_folder
from hpc_fl.integrations.packages import import_framework
from hpc_fl.integrations.training import TrainingCompression, require_exchange

__all__ = ["compress"]

_TRANSFORMERS: Final = import_framework("transformers")
_SAVE: Final = "_save_optimizer_and_scheduler"
_LOAD: Final = "_load_optimizer_and_scheduler"


def compress(trainer: Any, codec: CodecLike = None, **options: Any) -> TrainingCompression:
    """Make a Trainer compress its gradients under DDP or HSDP. Every rank calls this before ``train()``.

    The call adds a callback, and extends this trainer object's ``train`` and its methods that save and load
    the optimiser. Checkpoints hold all ranks' residuals, and each log of the training loss gets the byte
    counts. Every ``train()`` starts from zero residuals and counts, or from those of its checkpoint.

    ``train()`` raises ``ModelError`` if a step would run without compression, and warns in a single process.

    Args:
        trainer: A ``transformers.Trainer``, or an instance of a subclass.
        codec: A codec, as for :func:`hpc_fl.ddp.compress`. The default sends 4 bits per element.
        **options: ``ratio`` and the other options of :class:`hpc_fl.integrations.TrainingCompression`.

    Returns:
        The byte counts and the current state. Compression continues if the result is discarded.

    Raises:
        ModelError: If ``trainer`` is no Trainer, or already compresses.
        CodecError: If ``ratio`` is out of range, or is given with ``codec``.
    """
    if not isinstance(trainer, _TRANSFORMERS.Trainer):
        raise ModelError(f"compress needs a transformers.Trainer, but got {type(trainer).__name__}.")
    if missing := [name for name in (_SAVE, _LOAD) if not hasattr(trainer, name)]:
        raise ModelError(
            f"compress needs Trainer.{missing[0]}, which transformers {_TRANSFORMERS.__version__} lacks. "
            'Install a release that has it: pip install "transformers>=5,<6"'
        )
    callbacks = trainer.callback_handler.callbacks
    if any(isinstance(one, CompressionCallback) for one in callbacks):
        raise ModelError("compress was already called on this trainer. Keep the result of the first call.")
    compression = CompressionCallback(trainer, codec, **options)
    callbacks.insert(0, compression)  # The callbacks of report_to must see the logs after this one.
    # Callbacks never learn which checkpoint is resumed, and on_save misses the checkpoint after a SIGTERM.
    setattr(trainer, _SAVE, partial(compression.save, getattr(trainer, _SAVE)))
    setattr(trainer, _LOAD, partial(compression.load, getattr(trainer, _LOAD)))
    trainer.train = partial(compression.train, trainer.train)
    return compression


class CompressionCallback(TrainingCompression, _TRANSFORMERS.TrainerCallback):  # type: ignore[misc,name-defined]
    """Follows one trainer, which it keeps because the events pass only the bare model."""

    def __init__(self, trainer: Any, codec: CodecLike, **options: Any) -> None:
        super().__init__(codec, **options)
        self._trainer = trainer
        self._checkpoint: str | None = None

    def train(self, train: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Train, after undoing what the last training or evaluation has left behind."""
        trainer = self._trainer
        is_bare = getattr(trainer.model_wrapped, "_orig_mod", trainer.model_wrapped) is trainer.model
        if trainer.model_init is not None:
            self._release()  # The state would keep the old parameters beside the new model.
        elif is_bare and trainer.args.world_size > 1 and not trainer.is_fsdp_enabled:
            # Accelerate never wraps a model that it has prepared for evaluation: each rank would train alone.
            vars(trainer.model).pop("_is_accelerate_prepared", None)
            trainer.model_wrapped = trainer.model
        return train(*args, **kwargs)

    def save(self, save_optimizer: Callable[[str], None], output_dir: str) -> None:
        """Save the optimiser, and then the residuals."""
        save_optimizer(output_dir)
        save_folder(Path(output_dir), self._models, self._counts())

    def load(self, load_optimizer: Callable[[str | None], None], checkpoint: str | None) -> None:
        """Load the optimiser, and note the checkpoint for the training that is about to begin."""
        load_optimizer(checkpoint)
        self._checkpoint = checkpoint

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Start from the checkpoint or from zero. ``auto_find_batch_size`` calls this for each attempt."""
        checkpoint, self._checkpoint = self._checkpoint, None
        self.on_step_begin(args, state, control)
        if checkpoint is not None and state.global_step:
            self._count_from(load_folder(Path(checkpoint), self._models))
            return
        for model in self._models:
            model.restart()
        self._count_from()

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Compress the trainer's current wrapper for its current optimiser."""
        self._follow(self._trainer.model_wrapped, [self._trainer.optimizer], args.world_size)

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Refuse a step whose gradients were not compressed."""
        if self._models:
            require_exchange(self._trainer.optimizer, self._models)

    def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, float], **_: Any) -> None:
        """Add the byte counts to a log of the training, and to its copy in ``log_history``."""
        if "loss" in logs or "train_loss" in logs:
            logs.update(self.metrics())
            state.log_history[-1].update(self.metrics())
