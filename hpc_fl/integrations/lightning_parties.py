"""The Lightning strategy under which nodes are the parties of FedAvg, or the islands of DiLoCo."""

import os
import warnings
from contextlib import ExitStack
from importlib import import_module
from inspect import signature
from itertools import chain, islice
from math import ceil
from pathlib import Path
from typing import Any, Final

from torch import Tensor
from torch import distributed as dist
from torch.utils.data import DistributedSampler

from hpc_fl.comm.launch.allocation import in_step_of_srun
from hpc_fl.comm.launchers import launched, sized_launch
from hpc_fl.errors import ConfigError
from hpc_fl.integrations.lightning_metrics import confine_metrics
from hpc_fl.integrations.own_collectives import Evenness, needs_of
from hpc_fl.integrations.packages import import_framework
from hpc_fl.integrations.parties import PartyTraining, of_all_ranks, remove_states
from hpc_fl.integrations.shared_data import party_digest
from hpc_fl.optimizers import DiLoCo, FedAvg

_LIGHTNING: Final = import_framework("lightning", "pytorch_lightning")
_PACKAGE: Final[Any] = import_module(_LIGHTNING.Trainer.__module__.partition(".trainer")[0])
_DDP: Final[Any] = _PACKAGE.strategies.DDPStrategy
_SLURM: Final[Any] = import_module(f"{_PACKAGE.__name__}.plugins.environments").SLURMEnvironment
_LOCAL_RANK_AND_SIZE: Final = (
    ("OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    ("MPI_LOCALRANKID", "MPI_LOCALNRANKS"),  # MPICH and Intel MPI
)


def show_mpirun_ranks_to_lightning() -> None:
    """Correct Slurm's variables, which Lightning reads first.

    The ranks on mpirun's own node inherit those of the job, and the others those of the job step in which
    mpirun starts one daemon on each other node.
    """
    launch = launched()
    local_variables = next((names for names in _LOCAL_RANK_AND_SIZE if names[0] in os.environ), None)
    # Only a job of several ranks under mpirun needs the correction.
    if not (launch and not launch.needs_torch and launch.size > 1 and local_variables):
        return

    local_rank, local_size = (int(os.environ[name]) for name in local_variables)
    nodes = launch.size // local_size
    # SLURM_NTASKS makes Lightning follow Slurm. The daemons' step sets it even if the job does not.
    if "SLURM_NTASKS" in os.environ or (nodes > 1 and "SLURM_JOB_ID" in os.environ):
        values = {"PROCID": launch.rank, "NTASKS": launch.size, "NODEID": launch.rank // local_size}
        values |= {"LOCALID": local_rank, "NTASKS_PER_NODE": local_size, "NNODES": nodes}
        os.environ.update({f"SLURM_{name}": str(value) for name, value in values.items()})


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

    cluster_environment: Any

    def __init__(self, method: type[FedAvg | DiLoCo] = FedAvg, **options: Any) -> None:
        # The options that PartyTraining or the method accept go there, and the rest to DDPStrategy.
        party_option_names = {*signature(PartyTraining).parameters, *signature(method).parameters}
        party_options = {name: options.pop(name) for name in party_option_names & {*options}}
        self.training = PartyTraining(method, **party_options)
        super().__init__(**options)
        self.loaded: Path | None = None
        """The parties' folder of the checkpoint from which a ``fit()`` resumes."""
        self.has_ended = False
        """Whether the ``fit()`` has taken the last step of ``max_steps`` or ``max_epochs``."""
        self.evaluated_batches: list[list[float]] = []
        """For each rank, the number of batches of each loader in the latest evaluation."""
        self._has_own_sets = False
        """Whether the parties' validation or test sets may differ."""
        self._confined_metrics = ExitStack()
        show_mpirun_ranks_to_lightning()
        self._tasks = int(os.environ["SLURM_STEP_NUM_TASKS"]) if in_step_of_srun() else 1
        if self._tasks > 1:  # Lightning refuses a plain srun -n.
            nodes = int(os.environ.get("SLURM_STEP_NUM_NODES", "1"))
            os.environ.setdefault("SLURM_NTASKS_PER_NODE", str(self._tasks // nodes))

    def set_world_ranks(self) -> None:
        """Take the tasks of srun for the ranks also under salloc, where Lightning would start its own."""
        is_task = self.num_nodes * self.num_processes == self._tasks > 1  # srun has started all ranks
        if is_task and not self.cluster_environment.creates_processes_externally:
            self.cluster_environment = _SLURM(auto_requeue=False)
        super().set_world_ranks()

    def setup_environment(self) -> None:
        """Start the process groups, of which DDP gets the party's."""
        if (launch := sized_launch()) and self.world_size < launch.size:
            raise ConfigError(
                f"Lightning sees {self.world_size} of the {launch.size} ranks of {launch.by}. Set the "
                "Trainer's num_nodes, and its devices to the ranks on each node."
            )
        super().setup_environment()
        self.has_ended = False
        self._has_own_sets = False
        party_group = self.training.connect(self.root_device)
        self.loaded = None
        self._ddp_kwargs["process_group"] = party_group

    def setup(self, trainer: Any) -> None:
        """Wrap the model, and have the trainer report its steps before any other callback sees them."""
        super().setup(trainer)
        if not any(isinstance(callback, _Rounds) for callback in trainer.callbacks):
            trainer.callbacks.insert(0, _Rounds())
        self._confined_metrics = confine_metrics(self.lightning_module, self._group_with_own_rows)

    def _group_with_own_rows(self) -> Any:
        """Return the party's group, or None if all ranks now work on one data set."""
        trainer = self.lightning_module.trainer
        evaluates = trainer.evaluating or trainer.sanity_checking
        is_own = self._has_own_sets if evaluates else self.training.has_own_data
        return self._ddp_kwargs["process_group"] if is_own and self.training.parties > 1 else None

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """The ranks among which a data set is divided. Under FedAvg, they are those of the party."""
        inside = self._ddp_kwargs.get("process_group")
        if inside is None or not self.training.has_own_data:
            return {"num_replicas": self.world_size, "rank": self.global_rank}
        return {"num_replicas": inside.size(), "rank": inside.rank()}

    def process_dataloader(self, dataloader: Any) -> Any:
        """Divide the parties' own validation and test sets inside each party (collective)."""
        trainer = self.lightning_module.trainer
        sampler = getattr(dataloader, "sampler", None)
        if not (trainer.evaluating or trainer.sanity_checking):
            return dataloader
        if isinstance(sampler, DistributedSampler):
            limit = trainer.limit_test_batches if trainer.testing else trainer.limit_val_batches
            self._divide_own_set(dataloader, sampler, limit if isinstance(limit, int) else None)
        else:
            self._has_own_sets = True
        return dataloader

    def _divide_own_set(self, loader: Any, sampler: Any, batches: int | None) -> None:
        """Divide a set inside the party, unless all parties have that set.

        Rows are repeated only for a module's own collectives, to keep the ranks as even as Lightning's own
        division makes them. This changes ``sampler`` in place, and every rank must call it.

        Args:
            loader: The validation or test loader.
            sampler: Its DistributedSampler, which Lightning has set to divide the set among all ranks.
            batches: The trainer's limit on the number of batches, if any.
        """
        inside = self._ddp_kwargs["process_group"]
        rows = len(sampler.dataset)
        original_division = dict(vars(sampler))
        differ = self.training.differ  # A collective that returns whether a value differs between ranks.
        ranks = inside.size()

        def evenness() -> Evenness:
            """Return whether the sampler now gives all ranks equally many rows, batches, or neither."""
            steps = min(len(loader), batches or len(loader))
            if differ(steps):
                return Evenness.NOTHING
            scored = min(len(sampler), steps * (loader.batch_size or len(sampler)))
            return Evenness.BATCHES if differ(scored) else Evenness.ROWS

        # The candidates for the sampler's total. A total above `rows` repeats rows, and one below drops some.
        per_rank = rows // ranks if sampler.drop_last else ceil(rows / ranks)
        exact_total = min(max(rows, ranks), per_rank * ranks)  # Lightning needs a row on each rank.
        all_per_rank = of_all_ranks(per_rank)
        common_per_rank = min(all_per_rank) if sampler.drop_last else max(all_per_rank)

        # The evenness that the script's own collectives need, and whether they name a process group.
        needed, has_group = max(of_all_ranks(needs_of(self.lightning_module.trainer)))
        # A collective inside a party needs even ranks there, however much the parties differ.
        totals = [] if needed and has_group else [exact_total]
        needed = min(needed, evenness())  # The sampler still has Lightning's own division here.

        # Take the first total that is even enough: the exact one, even in the party, or even on all ranks.
        for total in (*totals, per_rank * ranks, common_per_rank * ranks):
            sampler.num_replicas = ranks
            sampler.rank = inside.rank()
            sampler.total_size = total
            sampler.num_samples = len(range(inside.rank(), total, ranks))
            if evenness() >= needed:
                break

        # If all parties turn out to have the same set, return to dividing it among all ranks.
        # With chain, the loader starts only once it is read, inside party_digest's fixed seed.
        if not differ(rows) and not differ(party_digest(islice(chain(loader), batches), inside)):
            vars(sampler).update(original_division)
            return
        self._has_own_sets = True
        if sampler.total_size > rows:
            message = f"Lightning repeats rows to score this party's {rows} rows on {ranks} ranks."
            size = f"a multiple of {ranks}" if total <= per_rank * ranks else "sets of one size"
            warnings.warn(f"{message} Exact metrics need {size}.", RuntimeWarning, stacklevel=2)

    def _is_in_uneven_step(self, group: Any) -> bool:
        """Return whether this is a step of a loader whose length differs among the ranks of ``group``."""
        module = self.lightning_module
        if module is None or module._current_fx_name not in ("validation_step", "test_step"):
            return False
        loader_index = module.trainer._results.dataloader_idx or 0
        ranks = dist.get_process_group_ranks(group or dist.group.WORLD)
        # The slice is empty for a rank that has fewer loaders.
        lengths = {tuple(self.evaluated_batches[rank][loader_index : loader_index + 1]) for rank in ranks}
        return len(lengths) > 1

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce a logged value over all ranks, except that of a batch which other ranks may not have."""
        if self._is_in_uneven_step(group):
            return tensor
        if isinstance(tensor, Tensor) and reduce_op == "mean" and not tensor.is_floating_point():
            tensor = tensor.float()  # Lightning would round down the mean row count, and divide by that.
        return super().reduce(tensor, group, reduce_op)

    def on_validation_end(self) -> None:
        """Put the party's own model back, after the callbacks, which may swap weights too."""
        self.training.load_own()

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Any:
        """Gather a tensor from the party's ranks while FedAvg trains, and otherwise from all ranks.

        Raises:
            ConfigError: If an evaluation would hang or abort in the attempt.
        """
        trainer = self.lightning_module and self.lightning_module.trainer
        if trainer and trainer.training and self.training.has_own_data and group in (None, dist.group.WORLD):
            group = self._ddp_kwargs["process_group"]
        evaluates = trainer and (trainer.evaluating or trainer.sanity_checking)
        # The gather would hang if some rank lacks this step, and abort if the tensors' sizes differ.
        if evaluates and (self._is_in_uneven_step(group) or len({*of_all_ranks(tensor.numel(), group)}) > 1):
            raise ConfigError(
                "all_gather: the ranks evaluate different numbers of rows. Use "
                "torch.distributed.all_gather_object at the end of the epoch."
            )
        return super().all_gather(tensor, group, sync_grads)

    def merge_if_ended(self) -> None:
        """Merge the models before the last validation and checkpoint (collective)."""
        if self.has_ended:
            self.training.finish(before_checkpoint=bool(self.lightning_module.trainer.checkpoint_callbacks))

    def merge_averages(self) -> None:
        """Give each weight-averaging callback the weighted mean of the parties' averages (collective).

        Averaging is linear and does not affect the training, so earlier calls do not change the final mean.
        """
        # There is nothing to merge outside a training, or if one party has all ranks.
        if self.training.outer is None or self._ddp_kwargs["process_group"].size() == self.world_size:
            return
        for callback in self.lightning_module.trainer.callbacks:
            if (average := getattr(callback, "_average_model", None)) is not None:
                share = self.training.share()
                trained = (param for param in average.parameters() if param.requires_grad)
                for tensor in filter(Tensor.is_floating_point, chain(trained, average.buffers())):
                    weighted = tensor.data.to(self.root_device).double() * share
                    tensor.data.copy_(super().reduce(weighted, reduce_op="sum"))

    def lightning_module_state_dict(self) -> Any:
        """Return the model for a checkpoint: the one just scored, or else the merged one at the end."""
        trainer = self.lightning_module.trainer
        stops = self.has_ended or (trainer.should_stop and trainer.fit_loop._can_stop_early)
        if stops and not trainer.interrupted and self.training.scored is None:
            self.training.finish(before_checkpoint=True)
        if not trainer.interrupted:
            self.merge_averages()
        state_dict = super().lightning_module_state_dict()
        if self.training.scored is not None:
            self.training.scored.put_into(state_dict, self.lightning_module)
        return state_dict

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, *args: Any, **kwargs: Any) -> None:
        """Write the first party's checkpoint, as Lightning does, and then the states of all parties."""
        super().save_checkpoint(checkpoint, filepath, *args, **kwargs)
        if self.training.outer is not None:  # A name with a metric in it may differ between the parties.
            folder = _folder_of(self.broadcast(str(filepath)))
            self.training.save(folder, checkpoint["global_step"], together=True)
        elif self.is_global_zero:
            remove_states(_folder_of(filepath))

    def remove_checkpoint(self, filepath: Any) -> None:
        """Remove a checkpoint with its parties' folder."""
        super().remove_checkpoint(filepath)
        if self.is_global_zero:
            remove_states(_folder_of(filepath))

    def load_checkpoint(self, checkpoint_path: Any, *args: Any, **kwargs: Any) -> Any:
        """Read the first party's checkpoint. The other parties' states follow when the training starts."""
        self.loaded = _folder_of(Path(checkpoint_path).resolve())
        return super().load_checkpoint(checkpoint_path, *args, **kwargs)

    def teardown(self) -> None:
        """Free the federation, and unwrap the model."""
        self._confined_metrics.close()
        self.training.release_model()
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
        party_objects = [*trainer.optimizers, *schedulers, trainer.precision_plugin]
        dataset = getattr(trainer.train_dataloader, "dataset", None)
        self._step = trainer.global_step
        strategy.has_ended = False
        strategy.training.begin(strategy.model, dataset, party_objects, strategy.loaded, self._step)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, index: int) -> None:
        if trainer.global_step > self._step:  # The optimiser has stepped.
            self._step = trainer.global_step
            ends_epoch = trainer.is_last_batch or index + 1 == trainer.num_training_batches
            trainer.strategy.training.after_step(ends_epoch=ends_epoch)
            ends_last_epoch = ends_epoch and trainer.current_epoch + 1 == trainer.max_epochs
            # Lightning's max_steps is -1 if there is no limit.
            trainer.strategy.has_ended = ends_last_epoch or 0 <= trainer.max_steps <= trainer.global_step

    def on_validation_start(self, trainer: Any, module: Any) -> None:
        counts = trainer.num_sanity_val_batches if trainer.sanity_checking else trainer.num_val_batches
        trainer.strategy.evaluated_batches = of_all_ranks(counts)
        trainer.strategy.merge_if_ended()
        trainer.strategy.merge_averages()
        trainer.strategy.training.load_mean()

    def on_test_start(self, trainer: Any, module: Any) -> None:
        trainer.strategy.evaluated_batches = of_all_ranks(trainer.num_test_batches)

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        trainer.strategy.merge_if_ended()

    def on_train_end(self, trainer: Any, module: Any) -> None:
        trainer.strategy.training.finish()
        trainer.strategy.merge_averages()
