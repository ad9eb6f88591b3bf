"""A sweep of round times over ranks, parties, sizes, codecs, collectives and topologies, saved as CSV.

The sweep is resumable: it skips the points that this commit has already measured on this machine.
"""

import csv
import platform
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from itertools import cycle, product
from math import nan
from pathlib import Path
from statistics import median
from typing import Any, Final, TypeAlias

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.processes import resident, run_worker, synthetic_run, worker
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.cluster.prediction import forecast
from hpc_fl.cluster.prediction.job import workload_of
from hpc_fl.cluster.prediction.machine import ASSUMED, Machine
from hpc_fl.collectives.intranode import host_names
from hpc_fl.comm.measurement_cache import max_over_ranks
from hpc_fl.config import make_config
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.core.telemetry.spans import PHASES
from hpc_fl.core.telemetry.track import say, track
from hpc_fl.core.versions import versions
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError

_NONE: Final = "none"
_FEATURES, _CLASSES = 64, 10
_MOST_ROUNDS: Final = 200
"""The number of rounds after which an accuracy counts as not reached."""


@dataclass(frozen=True)
class Point:
    """One combination of the sweep's options.

    Attributes:
        scaling: "weak" if ``parties`` counts per rank, "strong" if it is the total.
        ranks: The number of ranks.
        parties: The number of parties.
        params: The model's approximate number of parameters.
        codec: The value of ``exchange.codec``.
        collective: The value of ``exchange.collective``.
        topology: The value of ``exchange.topology``, or "none".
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

    def config(self) -> dict[str, Any]:
        """Return the settings: an MLP with one hidden layer, and 64 samples of 64 features per party."""
        parties = self.parties * (self.ranks if self.scaling == "weak" else 1)
        hidden = max(1, round((self.params - _CLASSES) / (_FEATURES + 1 + _CLASSES)))
        topology = None if self.topology == _NONE else self.topology
        return synthetic_run(
            parties, 64 * parties, _FEATURES, test_samples=500, batch_size=16, executor="loop",
            model={"name": "mlp", "hidden": [hidden]},
            exchange={"codec": self.codec, "collective": self.collective, "topology": topology},
            evaluate={"every": 1_000_000, "parties": False},
            checkpoint={"every": None},
        )  # fmt: skip

    @property
    def series(self) -> str:
        """The label of this point's curve, made of all its fields except the number of ranks."""
        shown = {**asdict(self), "ranks": "", "params": f"{self.params:.3g}"}
        return " ".join(str(value) for value in shown.values() if value not in ("", _NONE, "auto"))


Row: TypeAlias = Mapping[str, Any]
Rows: TypeAlias = Mapping[Point, Row]
"""The results, by point."""


class SweepResults:
    """The sweep's CSV file, with one row of parameters, machine, commit and results per measurement.

    Rows from other machines or commits stay in the file, but :meth:`find` ignores them. Raises
    :class:`ConfigError` if ``path`` holds a different table or cannot be written.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._here = {"machine": platform.node(), "commit": str(versions()["commit"])}
        self._rows: list[dict[str, str]] = []
        if path.exists():
            with path.open(newline="", encoding="utf-8") as file:
                self._rows = list(csv.DictReader(file))
            if not self._here.keys() <= (self._rows or [self._here])[0].keys():
                raise ConfigError(f"csv: {path} is another table; give a new file")

    def find(self, asked: Row) -> Row | None:
        """Return the newest row from this machine and commit that matches ``asked``, or None."""
        key = self._line(asked).items()
        return next((row for row in reversed(self._rows) if key <= row.items()), None)

    def add(self, asked: Row, results: Row) -> None:
        """Append a row with the parameters ``asked`` and their ``results``, and rewrite the file."""
        self._rows.append(self._line(asked, results))
        try:
            with self._path.open("w", newline="", encoding="utf-8") as file:
                writer = csv.DictWriter(file, list(self._rows[-1]), extrasaction="ignore")
                writer.writeheader()
                writer.writerows(self._rows)
        except OSError as error:
            raise ConfigError(f"csv: {self._path} cannot be written ({error.strerror})") from error

    def _line(self, asked: Row, results: Row | None = None) -> dict[str, str]:
        return {key: str(value) for key, value in {**asked, **self._here, **(results or {})}.items()}


def run(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Measure each combination of the options that the CSV file lacks, and yield its record."""
    table = SweepResults(Path(opts["csv"]))
    more = {"rounds": opts.number("rounds", 2), "accuracy": opts.number("accuracy", 0)}
    points, machine = _points(opts), Machine.load(Path(opts["machine"])) if opts["machine"] else None

    def known() -> Rows:
        results = {point: table.find(asdict(point) | more) for point in points}
        return {point: row for point, row in results.items() if row is not None}

    missing = {f"{point.series}, {point.ranks} ranks": point for point in points if point not in known()}
    if len(missing) < len(points):
        say(f"{opts['csv']}: {len(points) - len(missing)} of {len(points)} points are there already")
    for point in track(missing):
        with nullcontext(point.ranks) if point.link == _NONE else NetLab(point.ranks, point.link) as where:
            table.add(asdict(point) | more, run_worker(measure, asdict(point), *more.values(), where=where))
        rows = known()
        first = min((other for other in rows if other.series == point.series), key=lambda other: other.ranks)
        row, baseline = rows[point], f"perfect scaling from {first.ranks} ranks"
        fields = {"n": int(row["n"]), "ranks": point.ranks, "bytes": round(float(row["bytes"]))}
        seconds, perfect = float(row["seconds"]), _ideal(first, point, rows)
        yield [Record.of(point.series, seconds, baseline, perfect, None, **fields)]
    if opts["plot"]:
        draw(known(), Path(opts["plot"]), machine)


def _points(opts: BenchmarkOptions) -> list[Point]:
    """Return the valid combinations and report the others. Raises :class:`ConfigError` if none is valid."""
    kinds = opts.names("scaling", dict.fromkeys(("weak", "strong")))
    ranks, per_rank, sizes = (sorted(opts.numbers(name)) for name in ("ranks", "parties", "params"))
    counts = {"weak": per_rank, "strong": sorted(opts.numbers("total")) if opts["total"] else per_rank}
    words: list[list[Any]] = [opts[name].split(",") for name in ("codec", "collective", "topology", "link")]
    for link in words[-1]:
        netns.bits_per_second(link)  # Raises for an invalid rate.
        if link != _NONE and (reason := netns.unavailable_reason(link)):
            raise ConfigError(f"link: {reason}")
    points, refused = [], {}
    for point in (
        Point(kind, *rest) for kind in kinds for rest in product(ranks, counts[kind], sizes, *words)
    ):
        try:
            make_config(point.config())
            points.append(point)
        except ConfigError as error:
            refused[point.series] = str(error)
    for series, reason in refused.items():
        say(f"skipped: {series}: {reason}")
    if not points:
        raise ConfigError("case=sweep: none of these combinations can run, see above")
    return points


def _ideal(first: Point, point: Point, rows: Rows) -> float:
    """Return the round time that ``point`` would have with perfect scaling from ``first``."""
    fewer = 1.0 if point.scaling == "weak" else first.ranks / point.ranks
    return float(rows[first]["seconds"]) * fewer


def predicted_seconds(machine: Machine, first: Point, point: Point, rows: Rows) -> float:
    """Return the cost model's time of a round, with the time of a local step that ``first`` has measured."""
    small, job = (workload_of(make_config(one.config()), int(rows[one]["n"])) for one in (first, point))
    step = float(rows[first]["train"]) / (-(-small.cohort // first.ranks) * small.steps)
    known = machine.model_copy(update={"kernels": ASSUMED.kernels | machine.kernels}).with_link(
        None, None, step
    )
    return next(forecast.rounds(known, job, point.ranks, int(rows[point]["hosts"]))).seconds


def measure(fields: Row, rounds: int, accuracy: int) -> dict[str, Any]:
    """Train the :class:`Point` with these ``fields``, and return its CSV results. Every rank must call this.

    Times and ``bytes`` (the mean per rank) are medians over the rounds after the first. ``memory`` is a
    rank's
    extra bytes per parameter, and ``learned`` the seconds to reach ``accuracy`` per cent. Only rank 0 gets
    them.
    """
    with worker() as (transport, folder):
        before, config = resident()["VmRSS"], make_config({**Point(**fields).config(), "rounds": rounds})
        session = Session(config, transport, run_dir=folder / "run")
        session.federation.begin()
        for _ in range(rounds):
            session.federation.report(*session.federation.step(), None)
        needed, n = max_over_ranks(transport, resident()["VmHWM"] - before), session.federation.model.n
        hosts = len(set(host_names(transport)))
        again = Session(config, transport, run_dir=folder / "again") if accuracy else None
        learned = nan if again is None else _seconds_to(accuracy, again)
        if transport.rank:
            return {}
        records = read_jsonl(folder / "run" / "metrics.jsonl")[1:]
    seconds = [record["round_seconds"] for record in records]
    return {
        "hosts": hosts,
        "n": n,
        "seconds": median(seconds),
        "quickest": min(seconds),
        "slowest": max(seconds),
        "bytes": median(record["bytes_total"] for record in records) / transport.size,
        "memory": needed / n,
        "learned": learned,
        **{phase: median(record["seconds"][phase] for record in records) for phase in PHASES},
    }


def _seconds_to(accuracy: int, session: Session) -> float:
    """Return the training seconds until the test accuracy reaches ``accuracy`` per cent, or NaN."""
    spent = 0.0
    for _ in range(_MOST_ROUNDS):
        began = time.perf_counter()
        session.federation.step()
        spent += time.perf_counter() - began
        if 100 * (session.federation.rounds.evaluate().accuracy or 0.0) >= accuracy:
            return spent
    return nan


_PANELS: Final[Mapping[str, Callable[[Rows, Point, Point], float]]] = {
    "time of a round [s]": lambda rows, _, at: float(rows[at]["seconds"]),
    "efficiency [%]": lambda rows, first, at: 100 * _ideal(first, at, rows) / float(rows[at]["seconds"]),
    "sent by a rank in a round [MB]": lambda rows, _, at: float(rows[at]["bytes"]) / 1e6,
    "memory of a rank [B per parameter]": lambda rows, _, at: float(rows[at]["memory"]),
    "time to the accuracy [s]": lambda rows, _, at: float(rows[at]["learned"]),
}


def draw(rows: Rows, path: Path, machine: Machine | None = None) -> None:
    """Plot time, efficiency, bytes and memory against the rank count, and the phases at the most ranks.

    With a ``machine``, the times are also predicted. Raises ConfigError if the file cannot be written.
    """
    from hpc_fl.engine.report import canvas

    lines: dict[str, list[Point]] = {}
    for point in sorted(rows, key=lambda point: point.ranks):
        lines.setdefault(point.series, []).append(point)
    with canvas.plotting():
        figure, places = canvas.grid(4, 2, height=13.0)
        *axes, legend, phases, rest = (axis for row in places for axis in row)
        for axis, (title, value) in zip(axes, _PANELS.items(), strict=False):
            for (name, points), colour in zip(lines.items(), cycle(canvas.STACK), strict=False):
                values = [value(rows, points[0], point) for point in points]
                canvas.curve(axis, [point.ranks for point in points], values, color=colour, label=name)
            axis.set(xlabel="ranks", ylabel=title, ylim=(0, None))
            canvas.integer_ticks(axis)
        for (name, points), colour in zip(lines.items(), cycle(canvas.STACK), strict=False):
            if machine is not None:
                values = [predicted_seconds(machine, points[0], point, rows) for point in points]
                style: dict[str, Any] = {"color": colour, "marker": "x", "label": f"{name}, predicted"}
                canvas.curve(axes[0], [point.ranks for point in points], values, ":", **style)
                axes[0].set_ylim(0, max(axes[0].get_ylim()[1], 1.05 * max(values)))
        last = {name: rows[points[-1]] for name, points in lines.items()}
        ends = [0.0] * len(last)
        for phase, colour in zip(PHASES, canvas.STACK, strict=False):
            parts = [float(row[phase]) for row in last.values()]
            phases.barh(list(last), parts, left=ends, color=colour, label=phase)
            ends = [end + part for end, part in zip(ends, parts, strict=True)]
        phases.set(xlabel="seconds of a round by phase, at the most ranks")
        canvas.legend_beside(phases)
        for axis in (legend, rest):
            axis.axis("off")
        legend.legend(*axes[0].get_legend_handles_labels(), loc="center")
        canvas.save_figure(figure, path)
