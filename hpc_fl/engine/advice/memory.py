"""Predict the peak memory of a run in one process, without holding the whole model."""

from __future__ import annotations

import gc
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from importlib import import_module
from math import ceil
from pathlib import Path
from typing import TYPE_CHECKING, Final

import torch
from rich.table import Table
from torch import Tensor

from hpc_fl.comm.threads.transport import solo
from hpc_fl.config import Config
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.backends import batchable_attention
from hpc_fl.core.flat import buffers_by_rule, personal_names
from hpc_fl.core.flat.segments import real_numel
from hpc_fl.core.telemetry.units import format_bytes, plain_table
from hpc_fl.data.loading.loader import LoadedSource
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.engine.advice.disk import disk_space
from hpc_fl.engine.assemble.data.party_data import make_parties, read_divided
from hpc_fl.engine.assemble.models.fit import build_within_memory, require_whole_fit, single_layers_fit
from hpc_fl.engine.assemble.models.splits.choice import plan_split
from hpc_fl.engine.assemble.models.splits.interface import PlannedSplit, SplitTask
from hpc_fl.engine.assemble.models.splits.party_ranks import require_party_size
from hpc_fl.engine.features.choose import choose_features
from hpc_fl.engine.plan.algorithm import plan_algorithm
from hpc_fl.engine.plan.components import make_components
from hpc_fl.engine.plan.models.devices import main_device, make_workers
from hpc_fl.engine.plan.models.footprint import BEST_ROUND_ROOM, Need, RunBuffers, with_features
from hpc_fl.engine.plan.resolve import with_collective, with_parties
from hpc_fl.engine.plan.training.group_memory import GroupMemory, sample_bytes
from hpc_fl.engine.plan.training.loss import make_loss
from hpc_fl.engine.trials.users_loss import with_users_loss
from hpc_fl.errors import HpcFlError
from hpc_fl.models.activations import evaluation_memory, step_memory
from hpc_fl.models.deferred.heap import trim_heap
from hpc_fl.parallel.capacity import free_bytes, read_counters
from hpc_fl.parallel.memory import tensor_sizes
from hpc_fl.parallel.workers import Workers
from hpc_fl.training.evaluation.measure import BATCH_BYTES
from hpc_fl.training.objectives.objective import mean_loss

if TYPE_CHECKING:
    from hpc_fl.parallel.traced.plan import Plan
    from hpc_fl.parallel.untraced.plan import UntracedPlan

_CPU: Final = torch.device("cpu")


@dataclass(frozen=True)
class Peak:
    """The predicted peak on one device of one rank of a party, in bytes.

    Attributes:
        rank: The rank within the party.
        device: The device.
        model: Weights, gradients, all state and buffers, and activations.
        other: The samples and, on the CPU, the interpreter with its libraries.
    """

    rank: int
    device: torch.device
    model: int
    other: int

    @property
    def total(self) -> int:
        """The whole peak in bytes."""
        return self.model + self.other


class MemoryPlan:
    """The memory that a configuration needs on its busiest ranks.

    The plan assumes the ``loop`` executor. It omits the CUDA context, the buffers of NCCL and MPI, operators'
    workspaces, a data loader's workers, LBFGS's history, the temporaries of a user's strategy, and the
    samples of parties that move. With both ``local`` and ``evaluate``, it omits the activations too.

    Args:
        config: The run's configuration.
        ranks: The number of ranks of the run; by default the fewest possible.

    Raises:
        ConfigError: If the ranks cannot be divided into parties.
        ModelError: If the model cannot take the data, or not even one layer fits.

    Example:
        ``max(peak.total for peak in MemoryPlan(config, ranks=4).peaks)``
    """

    def __init__(self, config: Config, ranks: int | None = None) -> None:
        config, opened = read_divided(config)
        self.ranks = ranks or config.parallel.party_ranks * max(1, 2 * config.comm.servers)
        require_party_size(config, self.ranks)
        features = choose_features(config)
        components = make_components(config, features)
        config = with_collective(config, components, self.ranks)
        self._device = main_device(config, 0)
        self._workers = make_workers(config, 0)

        # This one process stands for all ranks, so it hosts every party and has no servers.
        without_servers = config.model_copy(update={"comm": config.comm.model_copy(update={"servers": 0})})
        self._parties = make_parties(without_servers, opened, solo(), _CPU, components=components)
        self._config = with_parties(config, len(self._parties.sizes))
        sharded = self._workers is not None and self._workers.sharded
        self._built = build_within_memory(
            config,
            self._parties.dataset,
            self._device,
            None,
            components.personal,
            deferred=True,
            sharded=sharded,
        )
        self.fallback = self._built.fallback

        peers = self.ranks // config.parallel.party_ranks
        self._hosts = 1 if config.data.local else max(1, peers - config.comm.servers)
        algorithm = plan_algorithm(self._config, components, peers, self._built.module)
        hosted = ceil_div(self._config.parties, self._hosts)  # On the busiest rank.
        buffers = RunBuffers(self._config, self._built, self._device, hosted, peers, algorithm)
        self.buffers = with_features(buffers, features)

    @property
    def is_split(self) -> bool:
        """Whether the model runs in pipeline stages or shards."""
        return self._workers is not None

    @property
    def elements(self) -> int:
        """The number of trainable parameters and averaged buffers."""
        module = self._built.module
        rules = self._config.training.buffers
        personal = personal_names(self._built.personal, module)
        buffers = dict(module.named_buffers())
        averaged = buffers_by_rule(buffers, rules, self._built.trial.changing, personal)["mean"]
        trained = (param for param in module.parameters() if param.requires_grad)
        return sum(real_numel(tensor) for tensor in (*trained, *averaged.values()))

    @cached_property
    def split(self) -> PlannedSplit:
        """The kind of split, with its warnings and its report."""
        workers = self._workers or Workers.on([self._device])
        task = SplitTask(self._config, self._built, self._parties, workers)
        return plan_split(task, self.buffers.footprint(), world=solo())

    @property
    def stages(self) -> Plan | UntracedPlan:
        """The division of the model into stages."""
        return self.split.plan

    @cached_property
    def peaks(self) -> list[Peak]:
        """The peak of each device of each rank of a party, over training, evaluation and checkpoints."""
        model = self._split_peaks() if self.is_split else {(0, self._device): self._unsplit_peak()}
        loaded = sample_bytes(self._parties.store)
        data = loaded * self.buffers.hosted // self._config.parties + self._other_data_bytes()
        libraries = self._libraries
        return [
            # The samples count only on the main device, and the libraries only on the CPU.
            Peak(rank, device, nbytes, data * (device == self._device) + libraries * (device == _CPU))
            for (rank, device), nbytes in model.items()
        ]

    @property
    def host_peak(self) -> int:
        """The most bytes of host memory that a rank needs, also if it trains on GPUs."""
        if on_cpu := [peak.total for peak in self.peaks if peak.device == _CPU]:
            return max(on_cpu) + self._rollback_bytes
        weights = self._weight_bytes if self.fallback else 0
        footprint = replace(self.buffers, through_host=True).footprint()
        return self._libraries + weights + self._rollback_bytes + round(4 * self.elements * footprint.staged)

    @property
    def _rollback_bytes(self) -> int:
        """The pinned bytes of the rollback, which torch's cache keeps for the whole run."""
        # Only a rank with one party has them, and that need not be the busiest rank.
        fewest = max(1, self._config.parties // self._hosts)
        copies = replace(self.buffers, hosted=fewest).on_host()
        is_float64 = any(param.dtype == torch.float64 for param in self._built.module.parameters())
        return round((8 if is_float64 else 4) * self.elements * copies)

    @cached_property
    def _libraries(self) -> int:
        """The bytes of the interpreter, the libraries and the data source, as measured in this process."""
        _import_as_a_run(self._config)
        weights = self._weight_bytes if self.fallback else 0
        return max(0, _resident() - sample_bytes(self._parties.store) - weights)

    @property
    def _weight_bytes(self) -> int:
        return sum(param.nbytes for param in self._built.module.parameters())

    def _other_data_bytes(self) -> int:
        """Return the bytes of a rank's share of the test set, and of the batches that are read ahead."""
        parties = self._parties
        test = self._parties.test
        sample = sum(tensor.nbytes for tensor in example_of(parties.dataset.train, 1, _CPU).tensors())
        held_out = 0 if test is None or isinstance(test, LoadedSource) else len(test) // self.buffers.ranks
        if not parties.store.on_demand or parties.stores is None:
            return held_out * sample
        options = parties.stores.loader.options
        batch = self._config.training.batch_size or int(parties.sizes.max())
        return (held_out + batch * (1 + options.workers * options.prefetch)) * sample

    def require_fit(self) -> None:
        """Raise ModelError if a rank would not fit even with this machine's devices to itself."""
        if not self.is_split:
            require_whole_fit(self._built.module, self.buffers.footprint(), self._device, solo())
            return
        for rank in range(self._config.parallel.party_ranks):
            self.split.require_fit(rank, solo())

    def buffer_table(self) -> Table:
        """Return the model-sized buffers by purpose. A split model divides them among its devices."""
        n = self.elements
        table = Table("memory", title=f"{n} parameters and averaged buffers", title_justify="left")
        for column in ("a rank", "each of its parties"):
            table.add_column(column, justify="right")
        needs = [need for need in self.buffers.needs() if need.rank or need.party]
        total = Need("in all", sum(need.rank for need in needs), sum(need.party for need in needs))
        for need in (*needs, total):
            cells = (format_bytes(4 * n * count) if count else "" for count in (need.rank, need.party))
            table.add_row(need.what, *cells, end_section=need is needs[-1])
        if on_host := self._rollback_bytes:
            table.add_row("also in host memory, for the rollback", format_bytes(on_host), "")
        return table

    def describe_checkpoints(self) -> str:
        """Return the disk space that the checkpoints and the whole run folder need."""
        space = disk_space(self.buffers)
        line = f"checkpoints: about {format_bytes(space.checkpoint)} each, {space.checkpoints} at once"
        if self._config.exchange.levels == 2:
            line += " (with one rank on each node, because a node's ranks share one residual)"
        if self._config.exchange.codec.name == "auto":
            line += " (without the residuals that exchange.codec=auto adds if it chooses fourbit)"
        parts = {
            "checkpoints": space.checkpoints * space.checkpoint,
            "frozen weights": space.frozen,
            "best round": space.best_rounds * space.best_round,
            "final model": space.final_model,
        }
        listed = ", ".join(f"{name} {format_bytes(nbytes)}" for name, nbytes in parts.items() if nbytes)
        return f"{line}\ndisk space: up to {format_bytes(sum(parts.values()))} ({listed})"

    def describe_host_memory(self) -> str:
        """Return a rank's host memory, and what it means for a Slurm job."""
        text = (
            f"host memory: about {format_bytes(self.host_peak)} a rank, of which the interpreter and its "
            f"libraries take {format_bytes(self._libraries)}. Slurm's --mem must exceed that times the ranks "
            "of a node."
        )
        space = disk_space(self.buffers)
        config = self._config
        is_held = (
            self._device.type == "cuda" and not config.elastic.enabled and config.parallel.party_ranks == 1
        )
        if not (space.best_rounds and is_held):
            return text
        return (
            f"{text} With {format_bytes(BEST_ROUND_ROOM * space.best_round)} more, rank 0 keeps the best "
            f"round ({format_bytes(space.best_round)}) in memory, and no round waits for its write."
        )

    def peak_table(self) -> Table:
        """Return the predicted peaks next to the memory that is free on this machine."""
        table = plain_table("rank", "device", "model and state", "data, libraries", "peak", "free", words=2)
        for peak in self.peaks:
            sizes = peak.model, peak.other, peak.total, free_bytes(peak.device)
            table.add_row(str(peak.rank), str(peak.device), *map(format_bytes, sizes))
        return table

    @property
    def _batch_size(self) -> int:
        largest = int(self._parties.sizes.max())
        return min(self._config.training.batch_size or largest, largest)

    def _forward(self, count: int) -> tuple[object, Tensor | None]:
        """Return what the module returns for ``count`` training samples, and their targets."""
        module = self._built.module
        dtype = self._config.training.autocast
        device = next(module.parameters()).device
        batch = example_of(self._parties.dataset.train, count, device)
        with nullcontext() if dtype is None else torch.autocast(device.type, getattr(torch, dtype)):
            returned = self._built.trial.call(module, batch.inputs, batch.targets)
        return returned.float() if isinstance(returned, Tensor) else returned, batch.targets

    def _evaluation(self, stages: Sequence[frozenset[str]]) -> list[float]:
        """Return the bytes of activations in an evaluation for stages that use the named tensors."""
        with single_layers_fit(self._device):
            per_sample = evaluation_memory(self._built.module.eval(), self._forward, stages)
        self._built.module.train()
        test = self._parties.test
        train_samples = int(self._parties.sizes.sum())
        if test is None:
            samples = train_samples
        else:
            samples = max(len(test), train_samples if self._config.evaluate.parties else 0)
        # The largest batch that evaluation takes. A rank may have fewer samples than that.
        most = max(self._batch_size, BATCH_BYTES // max(1, per_sample.widest))
        return [peak * min(most, samples / self.buffers.ranks) for peak in per_sample.peaks]

    def _split_peaks(self) -> dict[tuple[int, torch.device], int]:
        if not self._config.calls_model:  # Only the user's functions know the activations.
            return self.stages.device_memory()
        return self.stages.device_memory(self._evaluation(self.stages.tensors))

    def _group_bytes(self, step: int) -> int:
        """Return the peak of a vmap group, given that of one party's backward pass, with all ranks here."""
        store = self._parties.store
        config = self._config
        hosted = self.buffers.hosted
        group = GroupMemory(self.buffers, sample_bytes(store) * hosted // config.parties, self.ranks)
        training = ceil(config.expected_updates * hosted / config.parties)
        return min(training, group.planned_size(step)) * group.party_bytes(step)

    def _unsplit_peak(self) -> int:
        module = self._built.module.train()
        dataset = self._parties.dataset
        sizes = tensor_sizes(module)
        if not self._config.calls_model:  # Only the user's functions know the activations.
            return self.buffers.footprint().peak(list(sizes.values()), 0)
        built = with_users_loss(self._config, self._built, dataset, None, resumed=False)
        loss = built.loss or make_loss(self._config, dataset, built.trial)

        def batch_loss(count: int) -> Tensor:
            return mean_loss(self._built.trial.call, loss, *self._forward(count))

        is_vmap = self._config.training.executor == "vmap"
        with single_layers_fit(self._device), batchable_attention(self._device) if is_vmap else nullcontext():
            step = step_memory(module, batch_loss, self._batch_size, self._config.training.accumulate > 1)
        if is_vmap:
            step = self._group_bytes(step)
        return self.buffers.footprint().peak(
            list(sizes.values()), step, *self._evaluation([frozenset(sizes)])
        )


def _import_as_a_run(config: Config) -> None:
    """Import what rank 0 loads for its rounds and its records, and planning does not need."""
    telemetry = config.telemetry
    settings = {
        "hpc_fl.engine.session.entry": True,
        "hpc_fl.engine.report.html": telemetry.report,
        "tensorboard.summary.writer.event_file_writer": telemetry.tensorboard,
        "mlflow": telemetry.mlflow,
        "wandb": telemetry.wandb,
    }
    for module, setting in settings.items():
        if setting is not False:  # None uses a package if it is installed.
            with suppress(ImportError, HpcFlError):
                import_module(module)


def _resident() -> int:
    """Return this process's resident bytes, without the freed memory that the C library retains."""
    gc.collect()
    trim_heap()
    return read_counters(Path("/proc/self/status")).get("VmRSS", 0)
