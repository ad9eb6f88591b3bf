"""Gradient compression, FedAvg and DiLoCo for the Hugging Face ``Trainer`` and its subclasses.

```python
from hpc_fl.integrations.transformers import compress, federate

compression = compress(trainer)  # or: federate(trainer, every=100)
trainer.train()
```

Importing this module extends ``TrainingArguments``, so that it finds the ranks of srun and mpirun.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from hpc_fl.ddp.codecs import CodecLike
from hpc_fl.errors import ModelError
from hpc_fl.integrations.folder import load_folder, save_folder
from hpc_fl.integrations.packages import import_framework
from hpc_fl.integrations.parties import PartyTraining
from hpc_fl.integrations.trainer_launch import connect_before_arguments, span_all_ranks, unprepare
from hpc_fl.integrations.trainer_parties import PartyCallback
from hpc_fl.integrations.training import TrainingCompression, require_exchange
from hpc_fl.optimizers import DiLoCo, FedAvg

__all__ = ["compress", "federate"]

_TRANSFORMERS: Final = import_framework("transformers")
_SAVE: Final = "_save_optimizer_and_scheduler"
_LOAD: Final = "_load_optimizer_and_scheduler"

connect_before_arguments(_TRANSFORMERS.TrainingArguments)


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
    _require_plain_trainer(trainer, "compress")
    compression = CompressionCallback(trainer, codec, **options)
    span_all_ranks(trainer)
    _attach(trainer, compression)
    return compression


def federate(trainer: Any, method: type[FedAvg | DiLoCo] = FedAvg, **options: Any) -> PartyTraining:
    """Make a Trainer's nodes the parties of FedAvg, or the islands of DiLoCo. Every rank calls this.

    DDP and the gathers and reductions of ``trainer.accelerator`` then span only a party during the training.
    Checkpoints hold the state of every party, and resume exactly. Trainer's logging and saving involve all
    ranks, so all parties must take the same number of steps. If their data sets differ in size, set
    ``max_steps`` and ``every``.

    An evaluation scores the mean of the parties' models on the rows of all parties. If their sets differ,
    ``compute_metrics`` runs inside each party, and its numbers are averaged by rows.

    Args:
        trainer: A ``transformers.Trainer`` that has not trained yet. For FedAvg it has this party's data.
        method: :class:`hpc_fl.optimizers.FedAvg` or :class:`hpc_fl.optimizers.DiLoCo`.
        **options: ``every`` and the other options of :class:`hpc_fl.integrations.parties.PartyTraining`.

    Raises:
        ModelError: If ``trainer`` is no Trainer, uses FSDP or DeepSpeed, or already compresses or federates.
            Under FedAvg, also if it gathers the prompts of all ranks, as TRL's GRPOTrainer does.
        ConfigError: If a setting would mix the parties' data, as ``precompute_ref_log_probs`` does.
    """
    _require_plain_trainer(trainer, "federate")
    if trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        raise ModelError(
            "federate needs DDP inside a party. With FSDP2, use FedAvg or DiLoCo in your own loop."
        )
    training = PartyTraining(method, **options)
    span_all_ranks(trainer)
    _attach(trainer, PartyCallback(trainer, training))
    return training


def _require_plain_trainer(trainer: Any, caller: str) -> None:
    if not isinstance(trainer, _TRANSFORMERS.Trainer):
        raise ModelError(f"{caller} needs a transformers.Trainer, but got {type(trainer).__name__}.")
    if missing := [name for name in (_SAVE, _LOAD) if not hasattr(trainer, name)]:
        raise ModelError(
            f"{caller} needs Trainer.{missing[0]}, which transformers {_TRANSFORMERS.__version__} lacks. "
            'Install a release that has it: pip install "transformers>=5,<6"'
        )
    for kind, name in ((CompressionCallback, "compress"), (PartyCallback, "federate")):
        if any(isinstance(callback, kind) for callback in trainer.callback_handler.callbacks):
            raise ModelError(f"{name} was already called on this trainer. Keep the result of the first call.")


def _attach(trainer: Any, callback: "CompressionCallback | PartyCallback") -> None:
    trainer.callback_handler.callbacks.insert(0, callback)  # Those of report_to must see the logs after it.
    # Callbacks never learn which checkpoint is resumed, and on_save misses the checkpoint after a SIGTERM.
    setattr(trainer, _SAVE, partial(callback.save, getattr(trainer, _SAVE)))
    setattr(trainer, _LOAD, partial(callback.load, getattr(trainer, _LOAD)))
    trainer.train = partial(callback.train, trainer.train)


class CompressionCallback(TrainingCompression, _TRANSFORMERS.TrainerCallback):  # type: ignore[misc,name-defined]
    """Follows one trainer, which it keeps because the events pass only the bare model."""

    def __init__(self, trainer: Any, codec: CodecLike, **options: Any) -> None:
        super().__init__(codec, **options)
        self._trainer = trainer
        self._checkpoint: str | None = None

    def train(self, train: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Train, after undoing what the last training or evaluation has left behind."""
        if self._trainer.model_init is not None:
            self._release()  # The state would keep the old parameters beside the new model.
        else:
            unprepare(self._trainer)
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
        checkpoint = self._checkpoint
        self._checkpoint = None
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
