"""Reading and validating a run folder for reports and comparisons."""

import json
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple, Self, TypeAlias

from pydantic import (
    BaseModel,
    Field,
    NonNegativeInt,
    TypeAdapter,
    ValidationError,
    model_validator,
)

from hpc_fl.checkpoint.migrations import infer_format, migrate_config
from hpc_fl.config.load import parse_yaml
from hpc_fl.core.telemetry.events import CheckpointWritten, Notice, PartyLeftOut, StagesRan
from hpc_fl.core.telemetry.jsonl import EVENTS_FILE, JsonlFile
from hpc_fl.core.telemetry.totals import Monitored, Totals
from hpc_fl.engine.report.history import History, Record
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError, HpcFlError

_Spread: TypeAlias = dict[str, float | None] | None
_Interval: TypeAlias = Annotated[list[float], Field(min_length=2, max_length=2)]
_MOST_EVENTS: Final = 1000


class ScoreFields(BaseModel):
    """The schema of the scores that the reports read. Null stands for NaN."""

    accuracy: float | None = None
    loss: float | None = None
    people: int = 0
    auroc: float | None = None
    auroc_interval: _Interval | None = None
    auroc_by_party: dict[str, float] | None = None
    auroc_interval_by_party: dict[str, _Interval] = {}
    average_precision: float | None = None
    calibration_error: float | None = None
    confusion: dict[str, int] = {}
    estimated: list[str] = []
    sampled: list[str] = []
    positive: str = ""
    by_target: dict[str, "ScoreFields"] = {}
    rmse: float | None = None
    r2: float | None = None
    metrics: _Spread = None
    withheld: str = ""
    withheld_by_party: dict[str, str] = {}


class _Recovery(BaseModel):
    source: str
    lost_rounds: int
    dropped_residuals: list[str]


class _Record(ScoreFields):
    """The schema of the metrics.jsonl fields that the report reads."""

    round: int
    elapsed: float
    world_size: int = 0
    members: list[str] = []
    recovery: _Recovery | None = None
    left_out: list[int] = []
    bytes_sent: dict[str, list[int]] = {}
    bytes_simulated: int = 0
    gossip_method: str = ""
    gossip_step: float | None = None
    gossip_momentum: float | None = None
    seconds: dict[str, float] = {}
    round_seconds: float = 0.0
    train_loss: float | None = None
    validation_accuracy: float | None = None
    validation_loss: float | None = None
    consensus_distance: float | None = None
    party_scores_on: str = ""
    by_party: _Spread = None
    party_test_accuracy: _Spread = None
    party_train_accuracy: _Spread = None
    party_accuracy: _Spread = None
    model_accuracy: _Spread = None
    model_loss: _Spread = None


class _Started(BaseModel):
    name: str = ""
    rounds: int = 0
    parties: int = 0
    parameters: int = 0
    facts: dict[str, Any] = {}


class _Finished(BaseModel):
    reason: str


_SCHEMAS: Final[dict[str | None, TypeAdapter[Any]]] = {
    None: TypeAdapter(_Record),
    "RunStarted": TypeAdapter(_Started),
    "RunFinished": TypeAdapter(_Finished),
    **{kind.__name__: TypeAdapter(kind) for kind in (PartyLeftOut, CheckpointWritten, Notice, StagesRan)},
}
"""The schema of each line by its "event" key, which is None for lines of metrics.jsonl."""


class Edge(NamedTuple):
    """A gossip edge: ``target`` mixes in the model of ``source`` with ``weight``."""

    source: int
    target: int
    weight: float


class DrawnGraph(BaseModel):
    """The contents of topology.json: the gossip graph of a run.

    ``steps`` holds the edges of each step of one period, or of its first steps, and ``ranks`` the rank of
    each node. ``gap`` (the spectral gap) and ``rounds_to_consensus`` are None if undefined. ``period`` is in
    rounds, or None if the steps do not repeat.
    """

    name: str
    size: int
    directed: bool
    gap: float | None
    rounds_to_consensus: float | None
    period: int | None
    steps: Annotated[list[list[Edge]], Field(min_length=1)]
    ranks: list[NonNegativeInt]

    @model_validator(mode="after")
    def _check_nodes(self) -> Self:
        if len(self.ranks) != self.size:
            raise ValueError(f"{self.size} nodes, but the ranks of {len(self.ranks)}")
        if any(not 0 <= node < self.size for step in self.steps for edge in step for node in edge[:2]):
            raise ValueError(f"an edge leads to a node that is not one of 0 to {self.size - 1}")
        return self


class Events:
    """The last events of each class, and the ``counts`` of all by the class's name."""

    def __init__(self, events: Iterable[dict[str, Any]] = ()) -> None:
        self.counts: Counter[str] = Counter()
        self._last: defaultdict[str, deque[tuple[int, dict[str, Any]]]] = defaultdict(
            partial(deque, maxlen=_MOST_EVENTS)
        )
        for number, event in enumerate(events):
            self.counts[event.get("event", "")] += 1
            self._last[event.get("event", "")].append((number, event))

    def of(self, *kinds: str) -> list[dict[str, Any]]:
        """Return the last events of these classes, in their order."""
        # An entry is (its number in the file, the event).
        numbered = sorted(entry for kind in kinds for entry in self._last[kind])
        return [event for _, event in numbered]


class BestRound(NamedTuple):
    """A run's best round.

    Attributes:
        history: The summary of that round's record alone.
        monitored: The score that has chosen the round.
        validation: The keys of the round's scores that come from ``evaluate.holdout``.
    """

    history: History
    monitored: Monitored
    validation: frozenset[str]

    @property
    def chosen_on(self) -> str:
        """The data that have chosen the round: "validation" or "test"."""
        return "validation" if self.monitored.key in self.validation else "test"


@dataclass
class RunRecords:
    """The contents of a run folder, with at least one metrics record, in the order of rounds.

    ``config`` and ``versions`` are the texts of config.yaml and versions.json. They and ``graph`` are None if
    the file is missing. ``records`` may read its file again each time, so prefer :attr:`history`.
    ``best`` is set if a comparison takes the scores of the best round.
    """

    path: Path
    records: Iterable[dict[str, Any]]
    events: Events = field(default_factory=Events)
    config: str | None = None
    versions: str | None = None
    graph: DrawnGraph | None = None
    best: BestRound | None = None

    @property
    def compared(self) -> History:
        """The history whose last scores a comparison takes."""
        return self.history if self.best is None else self.best.history

    @property
    def facts(self) -> dict[str, Any]:
        """The metadata in versions.json, empty if the file is missing or damaged."""
        try:
            return dict(json.loads(self.versions or "{}"))
        except ValueError, TypeError:
            return {}

    @cached_property
    def configuration(self) -> dict[str, Any]:
        """The content of config.yaml in today's format. Raises :class:`ConfigError` if there is none."""
        try:
            tree = parse_yaml(self.config or "", self.path)
        except ConfigError:
            tree = {}
        if not tree:
            raise ConfigError(
                f"{self.path}: its config.yaml is missing or damaged, by which runs are compared"
            )
        return migrate_config(tree, self.path, infer_format(self.facts))

    @property
    def given(self) -> list[str]:
        """The objects ("model", "data") that were passed from Python instead of being configured."""
        given = self.facts.get("given")
        return list(map(str, given)) if isinstance(given, list) else []

    @property
    def party_samples(self) -> str:
        """The samples on which parties were scored, as a label. Earlier releases did not record them."""
        kinds = {"train": "training samples", "test": "test samples"}
        recorded = self.history.last_set.get("party_scores_on", {}).get("party_scores_on", "")
        return kinds.get(recorded, "samples (may be training samples)")

    @property
    def estimated_rounds(self) -> int:
        """The number of rounds that scored an estimate of the mean model."""
        return self.history.counts["estimated"] if self.totals.gossip else 0

    @property
    def last_evaluation(self) -> Record:
        """The record of the last evaluated round, or an empty one."""
        return self.history.last_with.get("loss", {})

    @cached_property
    def history(self) -> History:
        """The summary of all records."""
        return History(self.records)

    @property
    def totals(self) -> Totals:
        """Sums over all rounds."""
        return self.history.totals

    def series(self, key: str, x: str = "round") -> tuple[list[float], list[float]]:
        """Return (x, y) lists for plotting the finite values of ``key``. ``x`` names a field of ``Cost``."""
        series = self.history.series[key]
        return series.column(x), series.column("value")

    def events_of(self, *kinds: str) -> list[dict[str, Any]]:
        """Return the last events whose class name is one of ``kinds``."""
        return self.events.of(*kinds)

    @property
    def started(self) -> dict[str, Any]:
        """The latest RunStarted event, or an empty dictionary."""
        return next(reversed(self.events_of("RunStarted")), {})

    @property
    def state(self) -> str:
        """The reason why the run ended, or "in progress, or killed" if no end was recorded."""
        sessions = self.events_of("RunStarted", "RunFinished")
        ended = sessions and sessions[-1]["event"] == "RunFinished"
        reason = str(sessions[-1]["reason"]) if ended else "in progress, or killed"
        return reason.partition(": epsilon")[0] if self.missing_noise else reason

    @cached_property
    def missing_noise(self) -> str | None:
        """The privacy noise that the release which began the run omitted, so that no epsilon holds."""
        try:
            return RunDir(self.path).missing_noise()
        except ConfigError:  # A report also opens folders whose config.yaml or versions.json is damaged.
            return None

    @property
    def finished(self) -> bool:
        """Whether the run reached its stopping target, or completed its planned rounds without failing."""
        reached = self.state.startswith("completed: ")
        return reached or (self.state != "failed" and self.history.end.round >= self.started.get("rounds", 0))


def read_run(run_dir: Path) -> RunRecords:
    """Read a run folder; files other than metrics.jsonl may be missing.

    Raises HpcFlError when metrics.jsonl is missing or empty, and when a file is damaged.
    """
    folder = RunDir(run_dir)
    metrics = folder.metrics
    if not metrics.is_file():
        raise HpcFlError(f"{metrics} does not exist; give the folder of a run (`hpc-fl train` names it)")
    history = History(validated(metrics))
    if not history.last:
        raise HpcFlError(f"{metrics} holds no finished round yet; report again after the first round")
    config = _text_or_none(folder.trained_config)
    versions = _text_or_none(folder.versions)
    records = JsonlFile(metrics, history.totals.rounds)
    run = RunRecords(run_dir, records, read_events(run_dir), config, versions, _read_graph(folder.topology))
    run.history = history
    return run


def read_events(folder: Path) -> Events:
    """Read a folder's events.jsonl, which may be missing. Raise HpcFlError if it is damaged."""
    path = folder / EVENTS_FILE
    return Events(validated(path) if path.is_file() else ())


def validated(path: Path, schema: TypeAdapter[Any] | None = None) -> Iterator[dict[str, Any]]:
    """Yield a file's records. Raise HpcFlError for one that misfits ``schema``, by default its event's."""
    for number, record in enumerate(JsonlFile(path), start=1):
        try:
            (schema or _SCHEMAS[record.get("event")]).validate_json(json.dumps(record), strict=True)
        except (KeyError, TypeError) as error:
            raise HpcFlError(f"{path}, line {number}: unknown event ({error}); remove that line") from error
        except ValidationError as error:
            raise HpcFlError(
                f"{path}, line {number}: {_first_problem(error)}; fix or remove that line"
            ) from error
        yield record


def _read_graph(path: Path) -> DrawnGraph | None:
    text = _text_or_none(path)
    try:
        return None if text is None else DrawnGraph.model_validate_json(text)
    except ValidationError as error:
        advice = "remove it to report without a drawing"
        raise HpcFlError(
            f"{path} is no description of a topology ({_first_problem(error)}); {advice}"
        ) from error


def _first_problem(error: ValidationError) -> str:
    """Format the first problem of a validation error as one line."""
    wrong = error.errors()[0]
    key = ".".join(map(str, wrong["loc"]))
    return f"{key}: {wrong['msg']}, got {wrong['input']!r}" if key else wrong["msg"]


def _text_or_none(path: Path) -> str | None:
    return path.read_text(encoding="utf-8", errors="replace") if path.is_file() else None
