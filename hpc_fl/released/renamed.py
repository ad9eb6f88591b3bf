"""Modules and names of earlier releases that have moved or were renamed. The old ones stay importable."""

from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

MOVED: Final[dict[str, dict[str, str]]] = {
    "assemble.pace": {"assemble.scheduler": "make_pace=in_virtual_time buffer_of=buffer_size"},
    "config.pairing": {
        "config.compatibility": "problems_of=check_config problems_of_counts=check_party_counts"
    },
    "privacy.budget": {"released.privacy_budget": ""},
    "privacy.steps": {"privacy.dp_sgd": "", "privacy.per_sample": ""},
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
}
"""For each old module: the modules that hold its contents now, each with its renamed names as OLD=NEW."""

RENAMED: Final[dict[str, str]] = {}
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
