"""The run that a sweep scales, and its configuration at each point."""

import logging
from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Final, Self

from hpc_fl.bench.processes import synthetic_run
from hpc_fl.bench.scaling.sweep.parties import RunParties
from hpc_fl.config import Config
from hpc_fl.config.data import DIVISION
from hpc_fl.config.load import apply_overrides, parse_override, read_config_file
from hpc_fl.config.modes import Mode
from hpc_fl.config.overrides import overridden, set_key
from hpc_fl.config.section import expand
from hpc_fl.errors import ConfigError

NONE: Final = "none"
DOUBLINGS: Final = 4
"""The prediction ends at 16 times the measured ranks."""
SCHEME_KEYS: Final = ("collective", "levels", "sparse", "dense", "gossip", "error_feedback")
"""The keys of ``exchange`` that suit only some codecs or topologies. A point takes those that it can."""
_FEATURES = 64
_CLASSES = 10
_PARTY_SAMPLES = 64
_UNMEASURED: Final[Mapping[str, Any]] = {
    "evaluate": {"parties": False},
    "checkpoint": {"every": None},
    "telemetry": {"progress": False, "tensorboard": False, "report": False},
    "stop": {},
    "elastic": {},
    "student": None,
    "trace": False,
    "runs": "runs",
    "exchange.warmup": 0,
}
"""The keys of the work outside an ordinary round, with the values that switch that work off."""
_KEPT_EVALUATION: Final = ("holdout", "function")
"""The keys of ``evaluate`` that decide a party's training samples, and whether the run calls the model."""


@dataclass(frozen=True)
class Point:
    """One combination of the sweep's options.

    Attributes:
        scaling: "weak" if ``parties`` counts per rank, or per group of ``parallel.party_ranks`` ranks, and
            "strong" if it is the total.
        ranks: The number of ranks.
        parties: The number of parties.
        params: The built-in model's approximate number of parameters, or 0 for a configured model.
        codec: The name of ``exchange.codec``.
        collective: The value of ``exchange.collective``. "auto" keeps the configured one.
        topology: The name of ``exchange.topology``, or "none".
        link: The link rate of a virtual cluster with one host per rank, or "none" for plain mpirun.
    """

    scaling: str
    ranks: int
    parties: int
    params: int
    codec: str
    collective: str
    topology: str
    link: str


@dataclass(frozen=True)
class SweepWorkload:
    """A run's settings, from which the sweep derives the configuration of each point.

    Attributes:
        tree: The settings as in a YAML file, without ``scheme``.
        parties: The parties that ``train`` would give the run. ``tree`` has their number and partition.
        scheme: The configured values of :data:`SCHEME_KEYS`.
        given: The dotted keys that were set on the command line.
        is_built_in: Whether the run trains the built-in MLP on synthetic data.
        threads: The threads of each rank at every point, unless ``comm.threads`` is set.
    """

    tree: dict[str, Any]
    parties: RunParties
    scheme: dict[str, Any]
    given: frozenset[str]
    is_built_in: bool
    threads: int = 1

    @classmethod
    def load(cls, file: str, settings: Mapping[str, str]) -> Self:
        """Read a configuration file, if any, apply the command line's ``settings``, and open the data.

        Raises:
            ConfigError: If a setting is invalid or has no effect on a round, or the run cannot be scaled.
        """
        is_built_in = not file and not settings.keys() & {"model", "model.name", "data", "data.name"}
        tree = _built_in_run() if is_built_in else {}
        if file:
            tree = read_config_file(Path(file))
        for key in settings:
            # With the final dots, a key matches if it is such a section or lies inside one.
            if any(f"{key}.".startswith(f"{unmeasured}.") for unmeasured in _UNMEASURED):
                raise ConfigError(f"{key}: has no effect, as the sweep times only ordinary rounds; remove it")

        overrides = [parse_override(f"{key}={text}") for key, text in settings.items()]
        tree, origin = overridden(tree, overrides, _validated)
        for warning in origin.warnings:
            logging.getLogger(__name__).warning("%s", warning)
        # Switch off all other work, and set aside the exchange's keys that only some points can take.
        evaluation = tree.get("evaluate") or {}
        for key, value in deepcopy(_UNMEASURED).items():
            set_key(tree, key.split("."), value)
        tree["evaluate"] |= {key: evaluation[key] for key in _KEPT_EVALUATION if key in evaluation}
        scheme = {key: tree["exchange"].pop(key) for key in SCHEME_KEYS if key in tree["exchange"]}
        config = _validated(tree)
        _require_scalable(config)

        # A job gets every key written out, so the data could no longer decide on the parties there.
        parties = RunParties.read(config)
        tree |= {key: value for key, value in parties.config.tree().items() if key in DIVISION}
        return cls(tree, parties, scheme, frozenset(settings), is_built_in)

    @cached_property
    def base(self) -> Config:
        """The configuration before any point changes it."""
        return _validated(self.tree)

    def sets(self, key: str) -> bool:
        """Return whether the command line sets a dotted key, or a key below it."""
        return any(f"{given}.".startswith(f"{key}.") for given in self.given)

    def config(self, point: Point) -> Config:
        """Return the configuration of a point, or raise :class:`ConfigError` if the point cannot run."""
        config, _ = self._resolve(point)
        return config

    def rejected(self, point: Point) -> dict[str, str]:
        """Return the keys of ``scheme`` that a point runs without, each with the reason."""
        _, rejected = self._resolve(point)
        return rejected

    def describe_parties(self, point: Point) -> str:
        """Return a sentence on how a point's parties relate to the user's, or "" for the built-in run."""
        parties = self.parties
        if self.is_built_in:
            return ""
        if point.scaling == "weak":
            cohort = "" if self.base.cohort.name == "all" else ", and all train in every round"
            return (
                f"Weak scaling replaces the run's {parties}: each new party draws "
                f"{parties.mean_samples:,} samples from all data{cohort}."
            )
        if point.parties == self.base.parties:
            return f"Strong scaling has the run's {parties}."
        return (
            f"Strong scaling replaces the run's {parties}: partition {self.config(point).partition.name} "
            f"divides all samples among {point.parties:,}."
        )

    def _resolve(self, point: Point) -> tuple[Config, dict[str, str]]:
        """Return a point's configuration, and the keys of ``scheme`` that it lacks, each with the reason."""
        tree = self._tree_of(point)
        with suppress(ConfigError):
            return _validated(tree | {"exchange": self.scheme | tree["exchange"]}), {}

        # Some key does not suit the point, so the keys are tried one by one.
        config = _validated(tree)
        rejected = {}
        for key, value in self.scheme.items():
            extended = tree | {"exchange": {key: value} | tree["exchange"]}
            try:
                config = _validated(extended)
                tree = extended
            except ConfigError as error:
                rejected[key] = str(error)
        return config, rejected

    def _tree_of(self, point: Point) -> dict[str, Any]:
        """Return a point's settings as in a YAML file, without the keys of ``scheme``."""
        tree = deepcopy(self.tree)
        if point.scaling == "weak":
            # Each added party brings as much work as one of the configured run, whatever the data's size.
            tree |= self.parties.drawn_by(point.parties * point.ranks // self.base.parallel.party_ranks)
        else:
            tree |= self.parties.divided_among(point.parties)
        if point.params:
            # params = (features + 1 + classes) * hidden + classes
            hidden = max(1, round((point.params - _CLASSES) / (_FEATURES + 1 + _CLASSES)))
            set_key(tree, ["model", "hidden"], [hidden])
        set_key(tree, ["comm", "threads"], self.base.comm.threads or self.threads)
        exchange = tree["exchange"]
        for key, name in (("codec", point.codec), ("topology", point.topology)):
            if (expand(exchange.get(key)) or {}).get("name") != name:  # A configured one keeps its options.
                exchange[key] = None if name == NONE else name
        if point.collective != "auto":
            exchange["collective"] = point.collective
        return tree


def _built_in_run() -> dict[str, Any]:
    """Return the settings of an MLP, which each party trains on 64 synthetic samples a round."""
    return synthetic_run(
        16, 4096, _FEATURES, test_samples=500, batch_size=16, executor="loop", name="MLP", device="auto",
        model={"name": "mlp"}, partition={"name": "sample", "size": _PARTY_SAMPLES},
    )  # fmt: skip


def _validated(tree: dict[str, Any]) -> Config:
    return apply_overrides(tree, ())


def _require_scalable(config: Config) -> None:
    if config.data.local:
        raise ConfigError(
            "data.local: the sweep divides one data set among changing numbers of ranks; "
            "set data.local=false, and name data that every rank can read"
        )
    if config.mode not in (Mode.SYNCHRONOUS, Mode.GOSSIP):
        raise ConfigError(
            f"the sweep measures synchronous rounds and gossip, but this run's mode is {config.mode}; "
            "remove the keys that select that mode (docs/reference/compatibility.md)"
        )
