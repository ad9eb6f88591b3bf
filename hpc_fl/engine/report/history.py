"""A summary of a run's records that is made in one pass, in memory that does not grow with the rounds."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from hpc_fl.core.telemetry.totals import Totals, metric_values, training_bytes

Record = Mapping[str, Any]

SPREAD: Final = ("min", "mean", "max", "std")
TIMES: Final = "times"
"""The key of the series that has each round's ``round_seconds`` and its seconds by phase."""
_PLOTTED: Final = ("accuracy", "loss", "train_loss", "consensus_distance")
_PLOTTED_SPREADS: Final = ("party_accuracy", "model_accuracy", "model_loss")
_SUMMED: Final = ("exchange_seconds", "wait_seconds", "world_size", "bytes_dense", "server_load")
_MOST_ROWS: Final = 2048


class Cost(NamedTuple):
    """A round, and the bytes of all ranks and the seconds up to its end. Simulated time is virtual.

    ``training`` leaves out the bytes of evaluation, and on one rank is what the parties would have sent.
    """

    round: float
    sent: float
    elapsed: float
    training: float = 0.0


def with_costs(records: Iterable[Record]) -> Iterator[tuple[Record, Cost]]:
    """Yield each record with the run's cost so far."""
    sent = training = 0.0
    for record in records:
        sent += sum(map(sum, record.get("bytes_sent", {}).values()))
        training += training_bytes(record)
        seconds = record.get("virtual_seconds", record.get("elapsed", 0.0))
        yield record, Cost(float(record["round"]), sent, float(seconds), training)


class Series:
    """Rows of named numbers. If there are many, a stored row is the mean of ``step`` consecutive ones."""

    def __init__(self) -> None:
        self.step = 1
        self._count = 0
        self._sums: list[Counter[str]] = []

    def __len__(self) -> int:
        return len(self._sums)

    def add(self, row: Mapping[str, Any]) -> None:
        """Append a row. A name that it lacks counts as 0."""
        if self._count == self.step * _MOST_ROWS:
            # The series is full, so each pair of stored rows becomes one.
            for first, second in zip(self._sums[::2], self._sums[1::2], strict=True):
                first.update(second)
            self._sums = self._sums[::2]
            self.step *= 2
        if self._count % self.step == 0:
            self._sums.append(Counter())
        self._sums[-1].update(row)
        self._count += 1

    def column(self, name: str) -> list[float]:
        """Return the values of one name."""
        # The last stored row may be the sum of fewer than ``step`` rows.
        starts = range(0, self._count, self.step)
        return [
            sums[name] / min(self.step, self._count - at) for sums, at in zip(self._sums, starts, strict=True)
        ]


class History:
    """The summary of ``records``.

    Attributes:
        totals: The sums over all rounds, and the last and best scores.
        first: The first record, or an empty one. ``last`` is the last, and ``end`` its cost.
        last_with: The last record that has each key.
        last_set: The last record in which each key's value is neither null, 0 nor empty.
        counts: The number of those records, by key.
        sums: The sums of some further keys over the records.
        series: The plotted values by key, each row with its :class:`Cost`. A score is named ``value``, and a
            spread also has the names of :data:`SPREAD`. Rounds without finite values are skipped.
    """

    def __init__(self, records: Iterable[Record]) -> None:
        self.totals = Totals()
        self.end = Cost(0.0, 0.0, 0.0)
        self.first: Record = {}
        self.last: Record = {}
        self.last_with: dict[str, Record] = {}
        self.last_set: dict[str, Record] = {}
        self.counts: Counter[str] = Counter()
        self.sums = dict.fromkeys(_SUMMED, 0.0)
        self.series: defaultdict[str, Series] = defaultdict(Series)
        for record, cost in with_costs(records):
            self.first = self.first or record
            self.last = record
            self.end = cost
            self._count(record)
            self._extend_series(record, cost._asdict())

    def _count(self, record: Record) -> None:
        self.totals.add(record)
        present = [key for key, value in record.items() if value]
        self.last_with |= dict.fromkeys(record, record)
        self.last_set |= dict.fromkeys(present, record)
        self.counts.update(present)
        for key in _SUMMED:
            self.sums[key] += record.get(key) or 0.0

    def _extend_series(self, record: Record, cost: dict[str, float]) -> None:
        metrics = metric_values(record)
        for key, value in ({key: record.get(key) for key in _PLOTTED} | metrics).items():
            if value is not None and math.isfinite(value):
                self.series[key].add(cost | {"value": value})
        for key in _PLOTTED_SPREADS:
            spread = {name: (record.get(key) or {}).get(name) for name in SPREAD}
            if None not in spread.values():
                self.series[key].add(cost | spread | {"value": spread["mean"]})
        times = {"round": cost["round"], "round_seconds": record.get("round_seconds", 0.0)}
        self.series[TIMES].add(record.get("seconds", {}) | times)
