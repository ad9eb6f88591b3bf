"""Totals over the rounds of a run, and the summary table that is printed at its end."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from hpc_fl.core.telemetry.events import RunFinished, RunStarted
from hpc_fl.core.telemetry.units import format_bytes, format_seconds

if TYPE_CHECKING:
    from rich.table import Table

SCORES: Final = {
    "accuracy": "accuracy",
    "f1": "F1",
    "auroc": "AUROC",
    "loss": "loss",
    "bits_per_byte": "bits per byte",
    "validation_accuracy": "validation accuracy",
    "validation_loss": "validation loss",
    "train_loss": "train loss",
    "party_test_accuracy": "parties' test accuracy",
    "party_train_accuracy": "parties' training accuracy",
    "model_accuracy": "accuracy of own models",
    "own_accuracy": "own models' test accuracy",
    "own_loss": "own models' test loss",
    "consensus_distance": "consensus distance",
}
"""Display names of the record keys that measure model quality.

``model_accuracy`` is the mean test accuracy of the parties' own models. The per-party accuracies are means
over parties too.
"""
METRICS: Final = "metrics/"
"""The prefix that turns the name of a user's metric into a key."""
OWN_METRICS: Final = "own_metrics/"
"""That prefix for the parties' own models."""
_SPREADS: Final = ("party_test_accuracy", "party_train_accuracy", "model_accuracy")
EVALUATION_KINDS: Final = ("measuring", "control")
"""The kinds of traffic that serve evaluation, the records and tuning. All others serve training."""
_KIND_NAMES: Final = {
    "measuring": "evaluation and tuning",
    "control": "metrics",
    "shared_memory": "shared memory",
}
"""Display names of the kinds of traffic whose keys do not explain themselves."""
_NOT_COVERED: Final = "all losses and scores, also those on training samples: they have no noise"
"""The values in the summary table that the differential-privacy guarantee does not cover."""
VALIDATION_SCORES: Final = {"validation_accuracy": 1, "validation_loss": -1}
"""The global model's scores on the samples of ``evaluate.holdout``, each with 1 if higher is better."""
_DIRECTIONS: Final = {"accuracy": 1, "loss": -1, "bits_per_byte": -1, **VALIDATION_SCORES}
"""The scores whose best value is tracked: 1 if higher is better, -1 if lower is better."""


def training_bytes(record: Mapping[str, Any]) -> int:
    """Return the bytes that a round's training has sent or, on one rank, that its parties would have sent."""
    sent = record.get("bytes_sent", {})
    real = sum(sum(by_rank) for kind, by_rank in sent.items() if kind not in EVALUATION_KINDS)
    return int(record.get("bytes_simulated", real))


def metric_values(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return the user's metrics in a record by their keys, including those of the parties' own models."""
    groups = {prefix: record.get(prefix.rstrip("/")) or {} for prefix in (METRICS, OWN_METRICS)}
    return {prefix + name: value for prefix, group in groups.items() for name, value in group.items()}


def inexact_keys(record: Mapping[str, Any], kind: str) -> set[str]:
    """Return the keys of a record's scores that are ``kind``, which is "sampled" or "estimated"."""
    keys = set(record.get(kind, ()))
    if "party_accuracy" in keys:
        keys.update(("party_test_accuracy", "party_train_accuracy"))
    return keys | {key for key in metric_values(record) if key.partition("/")[0] in keys}


def describe_gossip(record: Mapping[str, Any]) -> str:
    """Return a record's gossip method, step and momentum as text, which is empty for a run without gossip."""
    step = record.get("gossip_step")
    text = str(record.get("gossip_method", "")) + ("" if step is None else f", step {step:.3g}")
    if momentum := record.get("gossip_momentum"):
        text += f", momentum {momentum:g}"
    return text


class Score(NamedTuple):
    """A value and the round that it belongs to."""

    round: int
    value: float


class Monitored(NamedTuple):
    """The key of the score that judges a run, and its sign: 1 if higher is better, and -1 otherwise."""

    key: str
    sign: int

    @property
    def name(self) -> str:
        """The score's label. A user's metric is marked as one if a built-in score has its name."""
        name = self.key.replace(METRICS, "", 1)
        return f"metric {name}" if name != self.key and name in _DIRECTIONS else name


@dataclass(slots=True)
class Totals:
    """Running totals of metrics.jsonl records.

    ``phase_seconds`` sums each round's maximum over ranks. ``last`` and ``best`` use the keys of
    :data:`SCORES`; NaN and estimates can be the last value but never the best. ``estimated`` holds the keys
    whose last value is an estimate, and ``sampled`` those of which it comes from a sample. If a key is in
    ``ever_sampled``, its best value comes from a sample too.

    ``bytes_sent`` maps each kind of traffic to the bytes sent per rank. Ranks are renumbered when some die,
    so one entry may then hold the bytes of several processes. ``bytes_training`` sums
    :func:`training_bytes`, and ``simulated`` says whether it includes bytes that were not really sent.
    ``exchange_seconds`` is the time of communication without the waiting for slower ranks.
    ``best`` also tracks the ``monitored`` score.
    """

    rounds: int = 0
    bytes_sent: dict[str, list[int]] = field(default_factory=dict)
    phase_seconds: dict[str, float] = field(default_factory=dict)
    round_seconds: float = 0.0
    left_out: int = 0
    last: dict[str, Score] = field(default_factory=dict)
    best: dict[str, Score] = field(default_factory=dict)
    has_epsilon: bool = False
    estimated: set[str] = field(default_factory=set)
    bytes_training: int = 0
    simulated: bool = False
    gossip: str = ""
    sampled: set[str] = field(default_factory=set)
    exchange_seconds: float = 0.0
    monitored: Monitored | None = None
    ever_sampled: set[str] = field(default_factory=set)

    def add(self, record: Mapping[str, Any]) -> None:
        """Add one round's record to the totals. Missing keys are skipped."""
        self.rounds += 1
        for kind, sent in record.get("bytes_sent", {}).items():
            self.bytes_sent[kind] = _sum_by_rank(self.bytes_sent.get(kind, []), sent)
        for phase, seconds in record.get("seconds", {}).items():
            self.phase_seconds[phase] = self.phase_seconds.get(phase, 0.0) + seconds
        self.round_seconds += record.get("round_seconds", 0.0)
        self.exchange_seconds += record.get("exchange_seconds") or 0.0
        self.left_out += len(record.get("left_out", ()))
        self.has_epsilon = record.get("epsilon") is not None
        self.bytes_training += training_bytes(record)
        self.simulated |= "bytes_simulated" in record
        self.gossip = describe_gossip(record) or self.gossip

        if "loss" in record:  # This round has an evaluation.
            self.estimated = inexact_keys(record, "estimated")
            self.sampled = inexact_keys(record, "sampled")
            self.ever_sampled |= self.sampled

        for key in SCORES:
            # A score in _SPREADS is a dictionary of statistics over the parties, of which the mean counts.
            holder, name = (record.get(key) or {}, "mean") if key in _SPREADS else (record, key)
            if name in holder:
                value = holder[name]  # null stands for NaN, as in a file
                self._add_score(key, Score(record["round"], math.nan if value is None else value))
        for key, value in metric_values(record).items():
            self._add_score(key, Score(record["round"], math.nan if value is None else value))

    @property
    def metrics(self) -> list[str]:
        """The keys of the user's metrics in ``last``."""
        return [key for key in self.last if key.startswith((METRICS, OWN_METRICS))]

    def competes(self, key: str) -> bool:
        """Return whether a score's last value is comparable with the earlier ones, so that it can be best."""
        if key in self.estimated:
            return False
        return key in self.sampled or key not in self.ever_sampled

    def _add_score(self, key: str, score: Score) -> None:
        self.last[key] = score
        sign = _DIRECTIONS.get(key)
        if self.monitored is not None and key == self.monitored.key:
            sign = self.monitored.sign
        if sign and self.competes(key):
            best = self.best.get(key)
            if sign * score.value > (sign * best.value if best else -math.inf):
                self.best[key] = score

    @property
    def bytes_by_rank(self) -> list[int]:
        """The bytes sent by each rank, summed over all kinds of traffic."""
        return _sum_by_rank(*self.bytes_sent.values())

    @property
    def bytes_total(self) -> int:
        """The bytes sent by all ranks, summed over all kinds of traffic."""
        return sum(map(sum, self.bytes_sent.values()))

    @property
    def bytes_evaluation(self) -> int:
        """The bytes of :data:`EVALUATION_KINDS` that all ranks have sent."""
        return sum(sum(self.bytes_sent.get(kind, ())) for kind in EVALUATION_KINDS)


def _sum_by_rank(*counts: list[int]) -> list[int]:
    return [sum(rank_counts) for rank_counts in zip_longest(*counts, fillvalue=0)]


def outcome_table(finished: RunFinished, started: RunStarted | None, totals: Totals) -> "Table":
    """Build the summary table of a finished run: scores, traffic and time, omitting empty rows.

    The strings and numbers of ``finished.summary`` follow under their own keys.
    """
    from rich.table import Table
    from rich.text import Text

    first = 1 if started is None else started.first_round  # later than 1 where the run was resumed
    rows = {
        **{name: _score_text(totals, key) for key, name in SCORES.items()},
        **{f"metric {key.replace(METRICS, '', 1)}": _score_text(totals, key) for key in totals.metrics},
        "gossip": totals.gossip,
        **_traffic_rows(totals, "in all" if first == 1 else "since the run was resumed"),
        **_time_rows(totals),
        "left out": f"{totals.left_out:,} updates" if totals.left_out else "",
        "run folder": "" if started is None else str(started.run_dir or ""),
        **{key.replace("_", " "): _cell_text(value) for key, value in finished.summary.items()},
        "outside epsilon": _NOT_COVERED if totals.has_epsilon else "",
    }
    if first == 1:  # The run has printed these scores when it began.
        rows.pop("before training", None)

    name = "" if started is None else f"{started.name}: "
    rounds = _describe_rounds(first, finished.rounds_done)
    title = Text(f"{name}{finished.reason}, {rounds} in {format_seconds(finished.seconds)}")
    table = Table(title=title, title_justify="left", title_style="bold", box=None, show_header=False)
    table.add_column(no_wrap=True)
    table.add_column(overflow="fold")
    for key, value in rows.items():
        if value:
            table.add_row(key, Text(value))
    return table


def _describe_rounds(first: int, last: int) -> str:
    if first > last:
        return "no further round"
    if first > 1:
        return f"rounds {first:,} to {last:,}"
    return f"{last:,} round{'' if last == 1 else 's'}"


def _traffic_rows(totals: Totals, span: str) -> dict[str, str]:
    total = totals.bytes_total
    kinds = {_KIND_NAMES.get(kind, kind): sum(sent) for kind, sent in totals.bytes_sent.items() if any(sent)}
    largest_first = sorted(kinds.items(), key=lambda item: -item[1])
    would_send = ""
    if totals.simulated:
        would_send = f"{format_bytes(totals.bytes_training)} in training, from a rank each"
    return {
        "bytes sent": f"{format_bytes(total)} {span}" if total else "",
        "  by kind": ", ".join(f"{kind} {format_bytes(sent)}" for kind, sent in largest_first),
        "parties would send": would_send,
    }


def _time_rows(totals: Totals) -> dict[str, str]:
    if not totals.rounds:
        return {}
    mean = totals.round_seconds / totals.rounds
    # A rank that waits for a slower one would count the slower rank's training again, as communication.
    phase_seconds = totals.phase_seconds | {"communicate": totals.exchange_seconds}
    # Phases can still overlap, on different ranks or threads. The shares are then those of their sum.
    whole = max(totals.round_seconds, sum(phase_seconds.values())) or 1.0
    # Rounding down keeps the sum within 100.
    percents = {phase: int(100 * seconds / whole) for phase, seconds in phase_seconds.items()}
    return {
        "time in rounds": f"{format_seconds(totals.round_seconds)}, {format_seconds(mean)} a round",
        "  by phase": ", ".join(f"{phase} {percent} %" for phase, percent in percents.items() if percent),
    }


def _score_text(totals: Totals, key: str) -> str:
    last = totals.last.get(key)
    best = totals.best.get(key)
    if last is None:
        return ""

    digits = ".3g" if key == "consensus_distance" else ".4f"
    text = f"{last.value:{digits}} (round {last.round})"
    if key in totals.estimated:
        text += ", estimated"
    elif key in totals.sampled:
        text += ", of a sample"
    if best is None or best == last:
        return text
    of_sample = ", of a sample" if key in totals.ever_sampled else ""
    return f"{text}, best {best.value:.4f} (round {best.round}){of_sample}"


def _cell_text(value: object) -> str:
    """Format a number or string for a table cell. Other values become an empty string."""
    if isinstance(value, float):
        return f"{value:.6g}"
    return str(value) if isinstance(value, (str, int)) else ""
