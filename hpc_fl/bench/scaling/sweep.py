"""Whole rounds over ranks, parties, sizes, codecs, collectives and topologies: a line each in one CSV file.

A second start goes on where the first one ended: points that this commit measured on this machine are kept.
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
from hpc_fl.collectives.intranode import host_names
from hpc_fl.comm.measured import slowest
from hpc_fl.config import make_config
from hpc_fl.errors import ConfigError
from hpc_fl.netlab import namespaces as netns
from hpc_fl.netlab.lab import NetLab
from hpc_fl.session import Session
from hpc_fl.telemetry.jsonl import read_jsonl
from hpc_fl.telemetry.spans import PHASES
from hpc_fl.telemetry.track import say, track
from hpc_fl.versions import versions

_NONE: Final = "none"
_FEATURES, _CLASSES = 64, 10
_MOST_ROUNDS: Final = 200
"""After which an accuracy counts as never reached."""


@dataclass(frozen=True)
class Point:
    """``scaling``: whether ``parties`` is each rank's number (weak) or that of all (strong). ``params``:
    of the model, nearly. ``link``: none for mpirun as it is, in a Slurm job over its nodes; else the rate of
    the links of a virtual cluster with a host for each rank.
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
        """Each party has 64 samples of 64 features; the model is an MLP with one hidden layer."""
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
        """What a line of the plots has in common: all but the number of ranks."""
        shown = {**asdict(self), "ranks": "", "params": f"{self.params:.3g}"}
        return " ".join(str(value) for value in shown.values() if value not in ("", _NONE, "auto"))


Row: TypeAlias = Mapping[str, Any]
Rows: TypeAlias = Mapping[Point, Row]
"""What was found, by point."""


class SweepResults:
    """A CSV file with a line for each measurement: what was asked for, machine, commit, and what was found.

    Lines of other machines and commits stay in the file, and answer nothing here. Raises :class:`ConfigError`
    where ``path`` is no such table, or cannot be written.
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
        """The newest line of this machine and commit that answers ``asked``."""
        key = self._line(asked).items()
        return next((row for row in reversed(self._rows) if key <= row.items()), None)

    def add(self, asked: Row, found: Row) -> None:
        """Writes the file with one more line."""
        self._rows.append(self._line(asked, found))
        try:
            with self._path.open("w", newline="", encoding="utf-8") as file:
                writer = csv.DictWriter(file, list(self._rows[-1]), extrasaction="ignore")
                writer.writeheader()
                writer.writerows(self._rows)
        except OSError as error:
            raise ConfigError(f"csv: {self._path} cannot be written ({error.strerror})") from error

    def _line(self, asked: Row, found: Row | None = None) -> dict[str, str]:
        return {key: str(value) for key, value in {**asked, **self._here, **(found or {})}.items()}


def run(got: BenchmarkOptions) -> Iterator[list[Record]]:
    """Every combination of the values that options have is a point."""
    table = SweepResults(Path(got["csv"]))
    more = {"rounds": got.number("rounds", 2), "accuracy": got.number("accuracy", 0)}
    points = _points(got)

    def known() -> Rows:
        found = {point: table.find(asdict(point) | more) for point in points}
        return {point: row for point, row in found.items() if row is not None}

    missing = {f"{point.series}, {point.ranks} ranks": point for point in points if point not in known()}
    if len(missing) < len(points):
        say(f"{got['csv']}: {len(points) - len(missing)} of {len(points)} points are there already")
    for point in track(missing):
        with nullcontext(point.ranks) if point.link == _NONE else NetLab(point.ranks, point.link) as where:
            table.add(asdict(point) | more, run_worker(measure, asdict(point), *more.values(), where=where))
        rows = known()
        first = min((other for other in rows if other.series == point.series), key=lambda other: other.ranks)
        row, yardstick = rows[point], f"as much from each rank as with {first.ranks}"
        facts = {"n": int(row["n"]), "ranks": point.ranks, "bytes": round(float(row["bytes"]))}
        seconds, perfect = float(row["seconds"]), _ideal(first, point, rows)
        yield [Record.of(point.series, seconds, yardstick, perfect, None, **facts)]
    if got["plot"]:
        draw(known(), Path(got["plot"]))


def _points(got: BenchmarkOptions) -> list[Point]:
    """Every combination that can run; the others are told. Raises :class:`ConfigError` where none can."""
    kinds = got.names("scaling", dict.fromkeys(("weak", "strong")))
    numbers = [sorted(got.numbers(name)) for name in ("ranks", "parties", "params")]
    words: list[list[Any]] = [got[name].split(",") for name in ("codec", "collective", "topology", "link")]
    for link in words[-1]:
        netns.bits_per_second(link)  # refuses what is no rate
        if link != _NONE and (reason := netns.why_not(link)):
            raise ConfigError(f"link: {reason}")
    points, refused = [], {}
    for scaling, count, parties, params, *exchange in product(kinds, *numbers, *words):
        point = Point(scaling, count, parties, params, *exchange)
        try:
            make_config(point.config())
            points.append(point)
        except ConfigError as error:
            refused[point.series] = str(error)
    for series, reason in refused.items():
        say(f"left out: {series}: {reason}")
    if not points:
        raise ConfigError("case=sweep: none of these combinations can run, see above")
    return points


def _ideal(first: Point, point: Point, rows: Rows) -> float:
    """Seconds of ``point`` if its ranks did as much each as those of ``first``."""
    fewer = 1.0 if point.scaling == "weak" else first.ranks / point.ranks
    return float(rows[first]["seconds"]) * fewer


def measure(fields: Row, rounds: int, accuracy: int) -> dict[str, Any]:
    """What a :class:`Point` with these ``fields`` takes; every rank must call it.

    Medians over the rounds after the first, and the quickest and slowest: ``bytes`` that a rank sent, on
    average; ``memory``: bytes a parameter that a rank needed above what it had before the run; ``learned``:
    seconds until the model had this ``accuracy``, in percent.
    """
    with worker() as (transport, folder):
        before, config = resident()["VmRSS"], make_config({**Point(**fields).config(), "rounds": rounds})
        session = Session(config, transport, run_dir=folder / "run")
        session.federation.begin()
        for _ in range(rounds):
            session.federation.report(*session.federation.step(), None)
        needed, n = slowest(transport, resident()["VmHWM"] - before), session.federation.model.n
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
    """Of the rounds until the model has it, in percent, on held-out samples; NaN where it never has."""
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
    "memory of a rank [B a parameter]": lambda rows, _, at: float(rows[at]["memory"]),
    "time to the accuracy [s]": lambda rows, _, at: float(rows[at]["learned"]),
}


def draw(rows: Rows, path: Path) -> None:
    """A panel for each of the above against the number of ranks, and one of the phases at the most ranks.
    Raises :class:`ConfigError` where the file cannot be written.
    """
    from hpc_fl.report import canvas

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
            canvas.whole_rounds(axis)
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
        canvas.write_picture(figure, path)
