"""Modules and names of earlier releases that have moved or were renamed. The old ones stay importable."""

from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

MOVED: Final[dict[str, dict[str, str]]] = {
    "assemble.before": {"assemble.resume": "Before=ResumeInfo known_before=read_resume_info"},
    "assemble.linked": {"assemble.alignment": "Linked=AlignedTables linked=align_tables"},
    "assemble.pace": {"assemble.scheduler": "buffer_of=buffer_size make_pace=in_virtual_time"},
    "assemble.site": {"assemble.context": "Site=RunContext make_site=make_context"},
    "comm.attendance": {"comm.stall_detector": "Attendance=StallDetector"},
    "comm.tls.parcels": {"comm.tls.serialization": ""},
    "config.pairing": {
        "config.compatibility": ("problems_of=check_config problems_of_counts=check_party_counts")
    },
    "counter": {"rng": ""},
    "data.recipe": {"data.preprocessing": "Recipe=Preprocessor"},
    "data.tables.separated": {
        "data.tables.delimited": "open_separated=open_delimited read_separated=read_delimited"
    },
    "data.tables.words": {"data.tables.type_inference": ""},
    "data.told": {"data.column_summary": "Told=ColumnSummary"},
    "exchange.common": {"exchange.shared_indices": "CommonElements=SharedIndices"},
    "exchange.elements": {
        "exchange.personal_sparsity": ("OwnElements=PersonalSparsifier Unsent=LocalResidualSparsifier")
    },
    "formats": {"migrations": "Checkpoint=MigratableSnapshot Step=Migration"},
    "models.small_weights": {"models.int8": "make_small=quantize_int8"},
    "parallel.shards": {"parallel.tensor_parallel": "Apart=ShardedValue"},
    "privacy.budget": {"released.privacy_budget": ""},
    "privacy.integers": {"privacy.fixed_point": "Integers=FixedPoint"},
    "privacy.intersection": {"privacy.psi": "common=intersect"},
    "privacy.schemes": {"privacy.homomorphic": "Scheme=HomomorphicScheme"},
    "privacy.steps": {"privacy.dp_sgd": "", "privacy.per_sample": ""},
    "resilience.behind": {"resilience.rejoin": "read_behind=read_for_rejoin"},
    "resilience.survival": {"resilience.elastic": "survive=run_elastic"},
    "rounds.agreed": {"rounds.global_model": "AgreedRounds=GlobalModelRounds"},
    "rounds.ahead": {"rounds.asynchronous.overlap": "Ahead=OverlapScheduler"},
    "rounds.apart": {"rounds.asynchronous.push_pull": "Apart=PushPullExecutor Legs=Pulls"},
    "rounds.aside": {"rounds.asynchronous.background": "Aside=BackgroundTrainer Done=BackgroundResult"},
    "rounds.balance": {"rounds.callbacks.balancing": "Balance=LoadBalancing Placement=PartyPlacement"},
    "rounds.clock": {"rounds.deadline": "Clock=RoundDeadline"},
    "rounds.distil": {"rounds.callbacks.distillation": "Distiller=Distillation"},
    "rounds.goal": {"rounds.callbacks.early_stopping": "Goal=EarlyStopping"},
    "rounds.kept": {"rounds.rollback": "Kept=PartyStateRollback"},
    "rounds.live": {"rounds.asynchronous.realtime": "Live=RealTimeScheduler"},
    "rounds.pace": {
        "rounds.asynchronous.virtual_time": (
            "Asynchronous=VirtualAsynchronous Bounded=VirtualSSP Pace=ArrivalScheduler "
            "Synchronous=VirtualSynchronous Times=Durations Version=Arrivals"
        )
    },
    "rounds.prune": {"rounds.callbacks.pruning": ""},
    "rounds.pupil": {"rounds.student": "Pupil=StudentTrainer"},
    "strategies.earlier": {"strategies.legacy": ""},
    "training.chances": {"training.binary_metrics": "area=auroc"},
}
"""For each old module: the modules that hold its contents now, each with its renamed names as OLD=NEW."""

RENAMED: Final[dict[str, str]] = {
    "assemble": "Site=RunContext make_site=make_context",
    "assemble.apply": "Scores=Predictions",
    "backends.chunks": "Chunks=ChunkKernels",
    "backends.sparse": "Sparse=SparseKernels",
    "batch.allocation": "Request=AllocationRequest",
    "batch.defaults": "Site=ClusterDefaults",
    "batch.slurm": "Job=SlurmJob",
    "batch.sweep": "Task=SweepTask",
    "bench.kernels.cases": "Machine=KernelTarget",
    "bench.scaling.sweep": "Table=SweepResults",
    "collectives.agreement": "Facts=CallSignature",
    "collectives.compressed": "Call=CollectiveCall",
    "collectives.sparse.scheme": "Scheme=SparseScheme",
    "collectives.sparse.split": "Split=SplitScheme",
    "collectives.world": "World=ClusterModel",
    "compression.specs": "Selection=SparsitySpec",
    "config.training": "Cocoa=CocoaSection Towers=TowersSection",
    "data": "Recipe=Preprocessor",
    "data.tables": "read_separated=read_delimited",
    "exchange": "Mixed=ExchangeResult",
    "exchange.exchange": "Exchanging=PendingExchange Mixed=ExchangeResult",
    "exchange.outbox": "Facts=RoundTotals",
    "gossip.columns": "Columns=SegmentMixer",
    "gossip.encoded": "Arrivals=IncomingPayloads",
    "horovod.combine": "Options=ReduceOptions",
    "horovod.request": "Request=CollectiveRequest",
    "horovod.world": "World=HorovodWorld",
    "models": "Ensemble=EnsembleModule",
    "models.ensemble": "Ensemble=EnsembleModule",
    "prediction.forecast": "Round=RoundForecast",
    "prediction.job": "Job=Workload",
    "prediction.simulate": "Outcome=SimulationResult",
    "privacy.masks": "Stream=KeyStream",
    "rounds.vertical": "Apart=LocalColumns",
    "state": (
        "part_of=substate part_of_parties=party_substates parties_together=flatten_party_states "
        "together=flatten_state"
    ),
    "strategies": "Local=LocalWorkResult",
    "strategies.decentralised": "Local=LocalWorkResult",
    "strategies.specs": "Spec=StrategySpec",
    "strategies.streams": "Local=PartyModel",
    "training.context": "serving=with_round",
}
"""For each module that has not moved: its renamed names as OLD=NEW."""


class MovedModules:
    """An import finder and loader for the old paths in ``MOVED``. New modules are imported on first use."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not fullname.startswith("hpc_fl.") or fullname.removeprefix("hpc_fl.") not in MOVED:
            return None
        return ModuleSpec(fullname, self)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Make the module forward attribute lookups to its successors."""
        successors = MOVED[module.__name__.removeprefix("hpc_fl.")]

        def find(name: str) -> Any:
            for path, renamed in () if name.startswith("__") else successors.items():
                current = dict(pair.split("=") for pair in renamed.split()).get(name, name)
                if hasattr(successor := import_module(f"hpc_fl.{path}"), current):
                    return getattr(successor, current)
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

        vars(module)["__getattr__"] = find
