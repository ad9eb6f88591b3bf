"""Compatibility with earlier releases: old names and module paths resolve to their current objects.

An import hook adds the old names when a package is loaded. Their targets are imported on first use.
"""

import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import wraps
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from inspect import signature
from types import ModuleType
from typing import Any, Final

from hpc_fl.released.paths import PATHS, FormerPaths, current_path
from hpc_fl.released.renamed import RENAMED, MovedModules

_NAMES: Final[dict[str, dict[str, str]]] = {
    "hpc_fl.engine.assemble.parts": {"engine.assemble.models.model": "CASTS make_model"},
    "hpc_fl.bench": {"cluster.netlab.lab": "NetLab"},
    "hpc_fl.build": {
        "engine.assemble": "COHORTS EXCHANGES make_codec make_dataset make_partition pick_device",
        "engine.assemble.parts": "make_decentralised make_strategy",
        "engine.assemble.training.work": "make_loss",
        "collectives.reduction": "REDUCTIONS",
        "compression.registry": "CODECS",
        "gossip": "MIXERS",
        "released.build": (
            "DATASETS GOSSIP MODELS PARTITIONS STRATEGIES TOPOLOGIES Parties Site make_cohort "
            "make_exchange make_executor make_gossip make_model make_parties make_rounds make_schedule "
            "make_work settle_codec"
        ),
    },
    "hpc_fl.collectives": {
        "collectives.collective": "ReducedHandle=Running",
        "collectives.lowrank": "lowrank_bytes",
        "collectives.sparse": "Sparse=SparseSum",
        "gossip": (
            "Averaged DenseMixer DirectMixer HierarchicalMixer Mixer MixingHandle NeighborAllreduce "
            "NeighborWindow PairwiseAverager PairwiseMixer Placement PushSumWindow gossip_bytes mixing "
            "neighbor_allgather neighbor_allreduce"
        ),
        "released.forms": "ChocoMixer SqueezeMixer twolevel_bytes",
        "core.state": "NodeStates=PartyStates",
    },
    "hpc_fl.collectives.compressed": {
        "collectives.call": "shares_of sum_overflow_error too_large=sum_overflow_error"
    },
    "hpc_fl.collectives.dense": {"collectives": "DenseAllreduce dense_bytes"},
    "hpc_fl.collectives.dense.ring": {"collectives.dense.halves": "Halves"},
    "hpc_fl.collectives.sharded": {"collectives.ownership": "Ownership=ShardOwnership"},
    "hpc_fl.comm": {"comm.threads.transport": "InProcessTransport run_ranks solo"},
    "hpc_fl.comm.staging": {"comm.buffers": "on_device=is_device_buffer"},
    "hpc_fl.config.run": {
        "config.cohort": "All Cohort FixedRounds Lazy=LazySection Norm Poisson=PoissonSection PowerOfChoice",
        "config.schema": (
            "Checkpoint=CheckpointSection Comm Device Evaluate Parallel Stop StudentSection Telemetry"
        ),
        "config.timing": "Attack Pace Simulate Ssp",
    },
    "hpc_fl.config.section": {"core.limits": "Count Fraction NotNegative Positive Share"},
    "hpc_fl.data": {
        "data.splits.label_distribution": "draw label_matrix table",
        "data.builtin.synthetic": "SyntheticSource=_Synthetic",
        "tables": (
            "LinkedTable=VerticalTable Preprocessor RawSiteTables Recipe=Preprocessor "
            "Unprepared=RawSiteTables "
            "VerticalTable files fit_preprocessing npz together=fit_preprocessing unlabelled"
        ),
    },
    "hpc_fl.ddp.state": {"ddp.entry": "compress"},
    "hpc_fl.optimizers.diloco.island": {"optimizers.dtensors": "fsdp_units"},
    "hpc_fl.optimizers.diloco.local_work": {"optimizers.diloco.step_watch": "StepWatch"},
    "hpc_fl.optimizers.parties.streams": {"optimizers.parties.gossip_streams": "GossipStreams"},
    "hpc_fl.comm.launch.mpirun": {"comm.launch.variables": "portable_variables"},
    "hpc_fl.engine.assemble.data.resume": {"engine.assemble.data.resume_info": "NEW_RUN"},
    "hpc_fl.engine.assemble.vertical": {"sites.data.alignment": "SCORES"},
    "hpc_fl.sites.policy.agreement": {"released.agreement": "agree_on_run"},
    "hpc_fl.config.load": {"config.overrides": "set_key"},
    "hpc_fl.training.optim": {"training.lr_schedule": "warmup_cosine"},
    "hpc_fl.data.people": {"tables.person_codes": "person_codes"},
    "hpc_fl.tables.site_files": {"data.paths": "matching_files"},
    "hpc_fl.sites.data.site_checks": {
        "engine.assemble.data.local_parties": "has_warnings",
        "privacy.packages": "can_compare",
    },
    "hpc_fl.tables.readers.names": {"tables.readers.selection": "choose=select_columns"},
    "hpc_fl.tables.readers.table": {"tables.readers.parquet": "open_parquet read_parquet"},
    "hpc_fl.tables.readers.workbook": {"released.forms": "as_csv"},
    "hpc_fl.parallel.traced.plan": {"parallel.traced.planner": "BALANCES make_plan"},
    "hpc_fl.checkpoint.files": {"released.forms": "read_tensors"},
    "hpc_fl.engine.rounds": {
        "released.forms": "part",
        "engine.rounds.deadline": "Clock=RoundDeadline",
        "engine.rounds.global_model": "AgreedRounds=GlobalModelRounds",
    },
    "hpc_fl.strategies": {
        "core.state": "PartyStates State",
        "strategies.decentralised": "Gossip=Decentralised MASS",
        "strategies.dual": "Dual",
        "strategies.specs": "SPECS",
        "strategies.strategy": "Averaging",
        "strategies.streams": "Streams",
    },
    "hpc_fl.core.telemetry": {
        "released.forms": "Totals",
        "core.telemetry.events": (
            "CheckpointWritten Event Notice PartyLeftOut Recorder RoundFinished RunFinished RunStarted Sink"
        ),
        "core.telemetry.jsonl": "EVENTS_FILE JsonlSink",
        "core.telemetry.progress": "ProgressSink",
        "core.telemetry.spans": "PHASES Trace",
        "core.telemetry.tensorboard": "TensorBoardSink",
    },
    "hpc_fl.gossip.topology": {
        "released.forms": "endless",
        "gossip.topology.graph": "Edge",
        "gossip.topology.topology": "periodic",
    },
    "hpc_fl.training.executor": {"strategies.legacy": "Correction"},
}
"""For each package: the modules that now hold its old names, written OLD=NEW if the name has changed."""

_FILES: Final[dict[str, str]] = {
    "hpc_fl.bench": "netlab",
    "hpc_fl.build": "exchange gossip parts rounds",
    "hpc_fl.collectives": (
        "auto choco doubling front_door gossip_dense gossip_direct halves hierarchical link mixer mixing "
        "neighbor onesided pairwise pairwise_mixer ring routes shards squeeze summed twolevel warmup"
    ),
    "hpc_fl.comm": "inprocess",
    "hpc_fl.compression": "decode half identity onebit signsgd ternary threshold topk",
    "hpc_fl.data": "breast_cancer cifar10 digits function mnist npz placement",
    "hpc_fl.exchange": "encoders",
    "hpc_fl.models": "logistic",
    "hpc_fl.resilience": "snapshot",
    "hpc_fl.strategies": "fedadagrad fedadam fedyogi",
    "hpc_fl.telemetry": "recorder trace",
    "hpc_fl.topology": "dynamic static",
}
"""For each package, by its former path: its removed modules, whose names are now in the package itself."""

_SHADOWED: Final[dict[str, str]] = {
    "hpc_fl.data": "files synthetic text",
    "hpc_fl.gossip": "neighbor_allreduce",
    "hpc_fl.parallel": "split",
}
"""For each package: its moved modules that have the name of one of its functions."""

_STAR_IMPORTED: Final[dict[str, str]] = {"hpc_fl.collectives": "TwoLevel TwoLevels"}
"""For each package: the old names that ``import *`` still yields. The API reference does not list them."""

_MOVED_MEMBERS: Final[dict[str, dict[str, str]]] = {}
"""For each package: the current paths of its members that have moved, by their former names."""
for _old, _new in PATHS.items():
    _package, _, _member = f"hpc_fl.{_old}".rpartition(".")
    _MOVED_MEMBERS.setdefault(current_path(_package), {})[_member] = f"hpc_fl.{_new}"

_FORMER_FILES: Final = {
    current_path(old): [f"{old}.{file}" for file in files.split()] for old, files in _FILES.items()
}

_OBSOLETE_ARGUMENTS: Final[dict[str, dict[str, str]]] = {
    "hpc_fl.comm.horovod.transport": {"HorovodTransport": "direct_device"},
    "hpc_fl.comm.mpi.transport": {"MpiTransport": "direct_device"},
    "hpc_fl.comm.staging": {"StagedTransport": "is_device nonblocking_only pin"},
}
"""By module and class: constructor keywords that are accepted and have no effect. These chose the path of
device buffers, which the transports now find by themselves.
"""

_ONCE_SITE: Final[dict[str, str]] = {
    "hpc_fl.engine.assemble.rounds": "make_rounds",
    "hpc_fl.engine.federation": "Federation.__init__",
    "hpc_fl.engine.session.files": "write_beginning",
}
"""By module: the function whose argument ``context`` was released as ``site``."""

_FORMER_METHODS: Final[dict[str, dict[str, dict[str, str]]]] = {
    "hpc_fl.engine.assemble.description": {"RunContext": {"facts": "describe_run", "remarks": "run_notices"}},
}
"""For each module and class: the former methods that are now functions of that module."""


def restore(package: ModuleType) -> None:
    """Add the old names, removed modules and obsolete keywords to a package that has just been loaded."""
    name = package.__name__
    original_getattr = getattr(package, "__getattr__", None)
    removed_modules = {file.rpartition(".")[2]: file for file in _FORMER_FILES.get(name, ())}
    moved = _MOVED_MEMBERS.get(name, {})
    path = name.removeprefix("hpc_fl.")

    # For each old name: the module that holds the object now, and its name there.
    old_names: dict[str, tuple[str, str]] = {}
    for home, entries in [*_NAMES.get(name, {}).items(), (path, RENAMED.get(path, ""))]:
        pairs = (entry.partition("=") for entry in entries.split())
        old_names |= {old: (home, new or old) for old, _, new in pairs}

    def find(wanted: str) -> Any:
        # Python calls this, as the package's __getattr__, only for a name that the package does not have.
        if wanted in old_names:
            place, new = old_names[wanted]
            return getattr(import_module(f"hpc_fl.{place}"), new)
        if original_getattr is not None:
            with suppress(AttributeError):
                return original_getattr(wanted)
        if wanted in removed_modules:
            return sys.modules[removed_modules[wanted]]
        if wanted in moved:
            return import_module(moved[wanted])
        raise AttributeError(f"module {name!r} has no attribute {wanted!r}")

    vars(package)["__getattr__"] = find
    if name in _STAR_IMPORTED:
        package.__all__.extend(_STAR_IMPORTED[name].split())
        vars(package).update({old: find(old) for old in _STAR_IMPORTED[name].split()})

    # A real import would replace the package's attribute of the same name, such as data.digits.
    for file in removed_modules.values():
        sys.modules[file] = _file(file, name)
    for member in _SHADOWED.get(name, "").split():
        sys.modules[f"{name}.{member}"] = _file(f"{name}.{member}", moved[member])

    # Make the package's classes and functions accept their former keywords and methods.
    for class_name, keywords in _OBSOLETE_ARGUMENTS.get(name, {}).items():
        _accept_keywords(getattr(package, class_name), keywords.split())
    for class_name, methods in _FORMER_METHODS.get(name, {}).items():
        for method, function in methods.items():
            setattr(getattr(package, class_name), method, getattr(package, function))
    if name in _ONCE_SITE:
        class_name, _, function = _ONCE_SITE[name].rpartition(".")
        owner = getattr(package, class_name) if class_name else package
        setattr(owner, function, _accepting_site(getattr(owner, function)))


def _accepting_site(function: Any) -> Any:
    """Return ``function`` with ``site`` as another name for its argument ``context``."""

    @wraps(function)
    def accepting(*args: Any, **kwargs: Any) -> Any:
        return function(
            *args, **{"context" if key == "site" else key: value for key, value in kwargs.items()}
        )

    current_signature = signature(function)
    parameters = [
        parameter.replace(name="site") if parameter.name == "context" else parameter
        for parameter in current_signature.parameters.values()
    ]
    vars(accepting)["__signature__"] = current_signature.replace(parameters=parameters)
    return accepting


def _accept_keywords(cls: Any, keywords: Sequence[str]) -> None:
    """Make the constructor of ``cls`` accept and drop ``keywords``."""
    init = cls.__init__

    @wraps(init)
    def accepting(*args: Any, **kwargs: Any) -> None:
        init(*args, **{key: value for key, value in kwargs.items() if key not in keywords})

    cls.__init__ = accepting


def _file(name: str, home: str) -> ModuleType:
    """Return a placeholder module that forwards attribute lookups to the module ``home``."""

    def find(wanted: str) -> Any:
        if wanted.startswith("__"):
            raise AttributeError(f"module {name!r} has no attribute {wanted!r}")
        return getattr(import_module(home), wanted)

    module = ModuleType(name, f"Moved into {home}.")
    module.__spec__ = ModuleSpec(name, None)
    vars(module)["__getattr__"] = find
    return module


class _Loader(SourceFileLoader):
    """Loads a module and then adds its old names."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        restore(module)


class _Finder:
    """Gives the modules in the tables above the loader that adds their old names."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        renamed = fullname.startswith("hpc_fl.") and fullname.removeprefix("hpc_fl.") in RENAMED
        tables = _NAMES, _FORMER_FILES, _MOVED_MEMBERS, _OBSOLETE_ARGUMENTS, _ONCE_SITE, _FORMER_METHODS
        if not renamed and all(fullname not in table for table in tables):
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(fullname, spec.loader.path)
        return spec


# The three finders must come before Python's own, which would load a module without its old names.
# An import in another thread may be iterating over the list, so it is replaced and not changed.
sys.meta_path = [_Finder(), MovedModules(), FormerPaths(), *sys.meta_path]
# No finder sees these two modules: hpc_fl.build has no file, and hpc_fl is already being imported.
sys.modules["hpc_fl.build"] = _build = ModuleType("hpc_fl.build", "A package that is gone.")
vars(sys.modules["hpc_fl"])["build"] = _build
restore(_build)
restore(sys.modules["hpc_fl"])
