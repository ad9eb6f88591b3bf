"""The callback under which a Trainer's nodes are the parties of FedAvg, or the islands of DiLoCo."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
from torch import distributed as dist

from hpc_fl.errors import ConfigError
from hpc_fl.integrations.packages import import_framework
from hpc_fl.integrations.parties import PartyTraining
from hpc_fl.integrations.party_accelerator import (
    PartyAccelerator,
    require_separate_data,
    step_inside_party,
)
from hpc_fl.integrations.trainer_evaluation import UNDIVIDED, PartyEvaluation, replaced
from hpc_fl.integrations.trainer_launch import unprepare

_TRANSFORMERS: Final = import_framework("transformers")
_PARTIES: Final = "parties"
"""The folder inside a checkpoint with the states of all parties."""


class PartyCallback(_TRANSFORMERS.TrainerCallback):  # type: ignore[misc,name-defined]
    """Confines one trainer's DDP, data and gathers to a party, and passes its events on to ``training``."""

    def __init__(self, trainer: Any, training: PartyTraining) -> None:
        self._trainer = trainer
        self._training = training
        self._checkpoint: str | None = None
        self._inside = inside = training.connect(trainer.args.device)
        self._averages_tokens = False
        self._check_data()
        accelerator = trainer.accelerator
        PartyAccelerator.extend(accelerator)

        # Accelerate takes DDP's arguments from this handler. The subclass adds the party's process group.
        if (handler := accelerator.ddp_handler) is not None:

            class InsideParty(type(handler)):  # type: ignore[misc]
                def to_kwargs(self) -> dict[str, Any]:
                    return {**handler.to_kwargs(), "process_group": inside}

            accelerator.ddp_handler = InsideParty(**vars(handler))

        # Each extension replaces a method of the trainer, and gets the original as its first argument.
        if training.has_own_data and trainer.args.world_size > 1:
            trainer.get_train_dataloader = partial(self._party_loader, trainer.get_train_dataloader)
        self._evaluation = None
        if trainer.args.world_size > 1:
            self._evaluation = PartyEvaluation(trainer, training, inside)
        trainer.training_step = partial(step_inside_party, trainer, trainer.training_step)
        trainer.prediction_step = partial(step_inside_party, trainer, trainer.prediction_step)
        trainer.get_batch_samples = partial(self._batches_of_step, trainer.get_batch_samples)
        trainer._maybe_log_save_evaluate = partial(self._report, trainer._maybe_log_save_evaluate)
        trainer._save_checkpoint = partial(self._save_checkpoint, trainer._save_checkpoint)
        trainer._load_best_model = partial(self._load_best_model, trainer._load_best_model)
        if hasattr(trainer, "_run_epoch"):  # The first releases of transformers 5 lack it.
            trainer._run_epoch = partial(self._run_epoch, trainer._run_epoch)

    def _check_data(self) -> None:
        if self._training.has_own_data and self._training.parties > 1:
            require_separate_data(self._trainer)

    def _party_loader(self, get_loader: Callable[[], Any]) -> Any:
        """Return the training loader, which divides the party's data among the party's ranks alone."""
        loader = get_loader()
        # Accelerate's batch sampler normally divides the batches among all ranks, and can be redirected.
        shard: Any = getattr(loader, "batch_sampler", None)
        if getattr(shard, "num_processes", None) != self._trainer.args.world_size:
            if self._inside.size() == 1:
                return getattr(loader, UNDIVIDED, loader)
            raise ConfigError(
                "federate cannot divide this data set inside a party. Use one with a length and the usual "
                "sampler, without dispatch_batches, or use FedAvg in your own loop."
            )
        shard.num_processes = self._inside.size()
        shard.process_index = self._inside.rank()
        loader.rng_types = None  # All ranks would meet at the start of each epoch. The seed does the same.
        return loader

    def train(self, train: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Train with a model that DDP wraps, also after an evaluation."""
        trainer = self._trainer
        self._check_data()  # The script may have added callbacks.
        unprepare(trainer)
        self._averages_tokens = trainer.args.average_tokens_across_devices
        if self._evaluation is not None:
            self._evaluation.averages_tokens = self._averages_tokens
        # DiLoCo's islands divide one data set, which a sampler may do by the accelerator's rank.
        is_confined = self._training.has_own_data and self._training.parties > 1
        try:
            with (
                trainer.accelerator.spanning(self._inside if is_confined else None),
                replaced(trainer.args, "average_tokens_across_devices", False),  # _batches_of_step counts.
            ):
                return train(*args, **kwargs)
        finally:
            self._training.release_model()
            if self._evaluation is not None:
                self._evaluation.averages_tokens = False

    def _batches_of_step(self, get_batches: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Return a step's batches, and the mean token count of the party's ranks, as DDP takes a mean too."""
        batches, tokens = get_batches(*args, **kwargs)
        if self._averages_tokens and tokens is not None and self._inside.size() > 1:
            tokens = torch.as_tensor(tokens, device=self._trainer.args.device).clone()
            dist.all_reduce(tokens, group=self._inside)
            tokens = tokens / self._inside.size()
        return batches, tokens

    def _has_steps_left(self) -> bool:
        return bool(self._trainer.state.global_step < self._trainer.state.max_steps)

    def _run_epoch(self, run_epoch: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Skip the step beyond ``max_steps`` that Trainer takes in each party that resumes in mid-epoch."""
        if self._has_steps_left():
            run_epoch(*args, **kwargs)

    def _report(self, log_save_evaluate: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Merge the models before the last step's evaluation and checkpoint."""
        if not self._has_steps_left():
            saves = self._trainer.control.should_save or self._trainer.args.save_strategy != "no"
            self._training.finish(before_checkpoint=saves)
        log_save_evaluate(*args, **kwargs)

    def _save_checkpoint(self, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Save the model that this step has scored, or else the merged one if a callback stops here."""
        control = self._trainer.control
        # The checkpoint after a SIGTERM comes without should_save, and has no time for a round.
        if control.should_training_stop and control.should_save and self._training.scored is None:
            self._training.finish(before_checkpoint=True)
        with self._training.holding(mean=True):
            save(*args, **kwargs)

    def _load_best_model(self, load: Callable[[], None]) -> None:
        """End the rounds first, which would take the best model for an update."""
        self._training.finish()
        load()

    def save(self, save_optimizer: Callable[[str], None], output_dir: str) -> None:
        """Save the first party's optimiser, as Trainer does, and then the states of all parties."""
        save_optimizer(output_dir)
        if self._training.outer is not None:
            step = self._trainer.state.global_step
            self._training.save(Path(output_dir, _PARTIES), step, together=self._is_scheduled_save())

    def _is_scheduled_save(self) -> bool:
        """Return whether all ranks are sure to save now. A signal or a callback may reach only some."""
        state = self._trainer.state
        strategy = self._trainer.args.save_strategy
        by_steps = strategy == "steps" and state.save_steps and state.global_step % state.save_steps == 0
        by_epoch = strategy == "epoch" and float(state.epoch).is_integer()
        return bool(self._trainer.control.should_save and (by_steps or by_epoch))

    def load(self, load_optimizer: Callable[[str | None], None], checkpoint: str | None) -> None:
        """Load the optimiser, and note the checkpoint for the training that is about to begin."""
        load_optimizer(checkpoint)
        self._checkpoint = checkpoint

    def on_train_begin(self, args: Any, state: Any, control: Any, train_dataloader: Any, **_: Any) -> None:
        """Start the rounds, from the checkpoint if there is one."""
        trainer = self._trainer
        training = self._training
        batches = len(train_dataloader) if _TRANSFORMERS.trainer_utils.has_length(train_dataloader) else None
        by_epoch = "epoch" in (args.eval_strategy, args.save_strategy, args.logging_strategy)
        follows_epochs = by_epoch or (training.has_own_data and training.every is None)
        # The epochs must be equally long only if a round, a log, an evaluation or a checkpoint ends them.
        if training.differ(state.max_steps, follows_epochs and batches):
            raise ConfigError(
                "The parties' epochs differ in length, but Trainer needs all ranks at the same step. Set "
                'max_steps, pass every= to federate, and evaluate, log and save by "steps".'
            )

        checkpoint = self._checkpoint
        self._checkpoint = None
        folder = Path(checkpoint, _PARTIES) if checkpoint and state.global_step else None
        party_objects = list(
            filter(None, (trainer.optimizer, trainer.lr_scheduler, trainer.accelerator.scaler))
        )
        training.begin(trainer.model_wrapped, trainer.train_dataset, party_objects, folder, state.global_step)
        if not self._has_steps_left():
            training.finish()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """End a round if one is due."""
        self._training.after_step(ends_epoch=float(state.epoch).is_integer())

    def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, Any], **_: Any) -> None:
        """Average the metrics that a subclass adds to an evaluation's log, also in ``log_history``."""
        if self._evaluation is not None and (means := self._evaluation.average_report(logs)):
            state.log_history[-1].update(means)

    def on_evaluate(self, args: Any, state: Any, control: Any, metrics: Any = None, **_: Any) -> None:
        """Join that average on a rank that has not logged, and put the party's own model back."""
        if self._evaluation is not None:
            self._evaluation.average_report(metrics or {})
        self._training.load_own()  # The user's callbacks come next, and may swap weights too.

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Give all parties the same model."""
        self._training.finish()
