"""The Lightning strategy under which nodes are the parties of FedAvg, or the islands of DiLoCo."""

import shutil
from importlib import import_module
from inspect import signature
from pathlib import Path
from typing import Any, Final

from hpc_fl.errors import ConfigError
from hpc_fl.integrations.packages import import_framework
from hpc_fl.integrations.parties import PartyTraining
from hpc_fl.optimizers import DiLoCo, FedAvg

_LIGHTNING: Final = import_framework("lightning", "pytorch_lightning")
_DDP: Final[Any] = import_module(
    _LIGHTNING.Trainer.__module__.partition(".trainer")[0]
).strategies.DDPStrategy


class Federated(_DDP):  # type: ignore[misc]
    """A ``DDPStrategy`` that averages gradients only inside a party, and runs ``method`` between the parties.

    Beside each checkpoint, the folder ``NAME.parties`` holds the states of all parties. Lightning makes all
    ranks meet in every batch, so the parties' epochs must be equally long.

    Args:
        method: :class:`hpc_fl.optimizers.FedAvg` or :class:`hpc_fl.optimizers.DiLoCo`.
        **options: ``every`` and the other options of :class:`hpc_fl.integrations.parties.PartyTraining`, and
            those of ``DDPStrategy``.

    Attributes:
        training: Its ``outer`` is the FedAvg or DiLoCo of a ``fit()``.
    """

    def __init__(self, method: type[FedAvg | DiLoCo] = FedAvg, **options: Any) -> None:
        ours = {*signature(PartyTraining).parameters, *signature(method).parameters}
        self.training = PartyTraining(method, **{name: options.pop(name) for name in ours & {*options}})
        super().__init__(**options)
        self.loaded: Path | None = None
        """The parties' folder of the checkpoint from which a ``fit()`` resumes."""

    def setup_environment(self) -> None:
        """Start the process groups, of which DDP gets the party's."""
        super().setup_environment()
        self.loaded, self._ddp_kwargs["process_group"] = None, self.training.connect(self.root_device)

    def setup(self, trainer: Any) -> None:
        """Wrap the model, and have the trainer report its steps before any other callback sees them."""
        super().setup(trainer)
        if not any(isinstance(one, _Rounds) for one in trainer.callbacks):
            trainer.callbacks.insert(0, _Rounds())

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """The ranks among which a data set is divided. Under FedAvg, they are those of the party."""
        inside = self._ddp_kwargs.get("process_group")
        if inside is None or not self.training.has_own_data:
            return dict(super().distributed_sampler_kwargs)
        return {"num_replicas": inside.size(), "rank": inside.rank()}

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, *args: Any, **kwargs: Any) -> None:
        """Write the first party's checkpoint, as Lightning does, and then the states of all parties."""
        super().save_checkpoint(checkpoint, filepath, *args, **kwargs)
        if self.training.outer is not None:  # A name with a metric in it may differ between the parties.
            self.training.save(_folder_of(self.broadcast(str(filepath))), checkpoint["global_step"])
        elif self.is_global_zero:
            shutil.rmtree(_folder_of(filepath), ignore_errors=True)

    def remove_checkpoint(self, filepath: Any) -> None:
        """Remove a checkpoint with its parties' folder."""
        super().remove_checkpoint(filepath)
        if self.is_global_zero:
            shutil.rmtree(_folder_of(filepath), ignore_errors=True)

    def load_checkpoint(self, checkpoint_path: Any, *args: Any, **kwargs: Any) -> Any:
        """Read the first party's checkpoint. The other parties' states follow when the training starts."""
        self.loaded = _folder_of(Path(checkpoint_path).resolve())
        return super().load_checkpoint(checkpoint_path, *args, **kwargs)

    def teardown(self) -> None:
        """Free the federation, and unwrap the model."""
        if not self.lightning_module.trainer.interrupted:  # Closing needs all ranks.
            self.training.close()
        super().teardown()


def _folder_of(checkpoint: str | Path) -> Path:
    return Path(f"{checkpoint}.parties")


class _Rounds(_LIGHTNING.Callback):  # type: ignore[misc,name-defined]
    """Passes the trainer's events on to the strategy's ``training``."""

    def on_train_start(self, trainer: Any, module: Any) -> None:
        strategy = trainer.strategy
        if strategy.training.differ(trainer.num_training_batches):
            raise ConfigError(
                "The parties' epochs differ in length, but Lightning needs all ranks in the same batch. Set "
                "limit_train_batches to at most the shortest epoch, or use samplers of one length."
            )
        schedulers = (config.scheduler for config in trainer.lr_scheduler_configs)
        own = [*trainer.optimizers, *schedulers, trainer.precision_plugin]
        dataset, self._step = getattr(trainer.train_dataloader, "dataset", None), trainer.global_step
        strategy.training.begin(strategy.model, dataset, own, strategy.loaded, self._step)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, index: int) -> None:
        if trainer.global_step > self._step:  # The optimiser has stepped.
            self._step = trainer.global_step
            ends_epoch = trainer.is_last_batch or index + 1 == trainer.num_training_batches
            trainer.strategy.training.after_step(ends_epoch=ends_epoch)

    def on_train_end(self, trainer: Any, module: Any) -> None:
        trainer.strategy.training.finish()
