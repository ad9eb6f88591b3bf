"""A series' speed-up and efficiency, and its continuation to more ranks by the cost model."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any, Final

from hpc_fl.bench.scaling.sweep.results import Row
from hpc_fl.bench.scaling.sweep.workload import DOUBLINGS, NONE, Point, SweepWorkload
from hpc_fl.cluster.prediction import forecast
from hpc_fl.cluster.prediction.job import workload_of
from hpc_fl.cluster.prediction.machine import ASSUMED, Machine
from hpc_fl.cluster.prediction.round_clock import PARTS
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.errors import ConfigError

MEASURED: Final = "measured"
SHARED_CORES: Final = "measured on shared cores"
PREDICTED: Final = "predicted"


@dataclass(frozen=True)
class RoundTime:
    """A round on one number of ranks.

    Attributes:
        point: The job.
        parts: The seconds of each of :data:`PARTS`.
        nbytes: The bytes that a rank sends.
        source: :data:`MEASURED`, :data:`SHARED_CORES` or :data:`PREDICTED`.
        row: The measurement, or for a prediction the measurement that it continues.
    """

    point: Point
    parts: tuple[float, ...]
    nbytes: float
    source: str
    row: Row

    @property
    def seconds(self) -> float:
        return sum(self.parts)

    @property
    def extremes(self) -> tuple[float, float]:
        """The seconds of the quickest and of the slowest measured round."""
        quickest, slowest = (float(self.row.get(key) or self.seconds) for key in ("quickest", "slowest"))
        return quickest, slowest


@dataclass
class Curve:
    """The rounds of one series, by ascending number of ranks.

    Attributes:
        label: The name of the series' exchange.
        scaling: "strong" or "weak".
        measured: The measured rounds. The first is the baseline of speed-up and efficiency.
        predicted: The rounds on more ranks.
        note: A sentence on what the prediction assumes, or on why there is none.
        advice: A sentence on how to change the prediction.
    """

    label: str
    scaling: str
    measured: list[RoundTime] = field(default_factory=list)
    predicted: list[RoundTime] = field(default_factory=list)
    note: str = ""
    advice: str = ""

    @property
    def title(self) -> str:
        return f"{self.scaling} scaling: {self.label}"

    @property
    def baseline(self) -> str:
        """The size of the smallest job, in words."""
        return ranks_in_words(self.measured[0].point.ranks)

    @property
    def anchor(self) -> RoundTime:
        """The largest job whose ranks had their own cores, or else the smallest job."""
        return next((time for time in reversed(self.measured) if time.source == MEASURED), self.measured[0])

    def add(self, point: Point, row: Row) -> RoundTime:
        """Append a measurement, and return its round."""
        # The hosts of a virtual cluster are one machine.
        together = _ranks_per_node(point, row) if point.link == NONE else point.ranks
        # ``places`` is the number of ranks that a node has cores for. If it is unknown, all are taken to fit.
        source = MEASURED if together <= (_links(row).places or together) else SHARED_CORES
        parts = tuple(float(row[part]) for part in PARTS)
        self.measured.append(RoundTime(point, parts, float(row["bytes"]), source, row))
        return self.measured[-1]

    def speed_up(self, time: RoundTime) -> float:
        """Return the work per second against the smallest job's. Weak scaling adds work with each rank."""
        first = self.measured[0]
        work = time.point.ranks / first.point.ranks if self.scaling == "weak" else 1.0
        return work * first.seconds / time.seconds

    def efficiency(self, time: RoundTime) -> float:
        """Return the speed-up as a fraction of the ideal one."""
        return self.speed_up(time) * self.measured[0].point.ranks / time.point.ranks

    def predict(self, workload: SweepWorkload, machine: Machine | None) -> None:
        """Set ``predicted`` and ``note``. Without a ``machine``, use the links that the job measured."""
        anchor = self.anchor
        machine = machine or _links(anchor.row)
        machine = machine.model_copy(update={"kernels": ASSUMED.kernels | machine.kernels, "places": None})
        try:
            if anchor.source == SHARED_CORES:
                raise ConfigError("even the smallest job has more threads than cores")
            self.predicted = list(_continued(anchor, self.measured[-1].point.ranks, workload, machine))
        except ConfigError as error:
            self.note = f"No prediction for {self.label}: {error}"
            return

        nodes = ranks_in_words(_ranks_per_node(anchor.point, anchor.row))
        bandwidth = machine.between.bandwidth
        link = f"the {bandwidth.source} link between them"
        if bandwidth.source == "assumed":
            link = f"an assumed link of {8e-9 * bandwidth.value:g} Gbit/s"
            self.advice = "To predict for your own links, pass machine=FILE of hpc-fl probe."
        self.note = f"The prediction adds nodes of {nodes}, with {link}."

    def stored_prediction(self) -> str:
        """Return the prediction as JSON, with which a CSV file can be drawn without the configuration."""
        rounds = [[time.point.ranks, time.parts, time.nbytes] for time in self.predicted]
        return json.dumps([self.note, rounds])

    def load_prediction(self) -> None:
        """Take ``predicted`` and ``note`` from the CSV file, if it has them."""
        anchor = self.anchor
        self.note, rounds = json.loads(anchor.row.get("prediction") or '["", []]')
        self.predicted = [
            RoundTime(replace(anchor.point, ranks=ranks), tuple(parts), nbytes, PREDICTED, anchor.row)
            for ranks, parts, nbytes in rounds
        ]


def curves_of(rows: Sequence[Row]) -> list[Curve]:
    """Return the measured curves of a sweep's rows in its CSV file."""
    curves: dict[Point, Curve] = {}
    for row in sorted(rows, key=lambda row: int(row["ranks"])):
        values: dict[str, Any] = {column.name: row[column.name] for column in fields(Point)}
        values |= {name: int(values[name]) for name in ("ranks", "parties", "params")}
        point = Point(**values)
        graph = "allreduce" if point.topology == NONE else f"gossip ({point.topology})"
        new = Curve(row.get("label") or f"{graph}, {point.codec}", point.scaling)
        curves.setdefault(replace(point, ranks=0), new).add(point, row)
    return list(curves.values())


def ranks_in_words(ranks: int) -> str:
    """Return "1 rank" or "1,024 ranks"."""
    noun = "rank" if ranks == 1 else "ranks"
    return f"{ranks:,} {noun}"


def _links(row: Row) -> Machine:
    return Machine.model_validate_json(row["links"])


def _ranks_per_node(point: Point, row: Row) -> int:
    return ceil_div(point.ranks, int(row["hosts"]))


def _continued(
    anchor: RoundTime, most_ranks: int, workload: SweepWorkload, machine: Machine
) -> Iterator[RoundTime]:
    """Yield the rounds at doubling numbers of ranks, until more ranks would only be idle.

    The measured work of a party is kept. The cost model gives the network's time, and the growth of the
    exchange's kernels.
    """
    computing, encoding, _, waiting = anchor.parts
    party_encoding = min(float(anchor.row["encode"]), encoding)  # It precedes the exchange, for each party.
    # The model's view of the measured job. Each prediction scales the measurement by its ratio to this.
    modelled, mean_load, most_load = _model(anchor, anchor.point, workload, machine)
    for doubling in range(1, DOUBLINGS + 1):
        ranks = anchor.point.ranks << doubling
        point = replace(anchor.point, ranks=ranks)
        exchange, mean, most = _model(anchor, point, workload, machine)
        # Stop once there are more ranks than parties, but go at least to twice the largest measured job.
        if mean < 1 and ranks > 2 * most_ranks:
            return

        # The exchange's own kernels grow as the model says. If it has none at the anchor, they are added.
        kernels = encoding - party_encoding
        if modelled.encode:
            kernels = kernels * exchange.encode / modelled.encode
        else:
            kernels = kernels + exchange.encode
        # The mean rank waits until the rank with the most work has finished.
        busy = (computing + party_encoding) * mean / mean_load
        slowest = (computing + party_encoding + waiting) * most / most_load
        # The four parts of a round: computing, encoding, the network, and waiting.
        parts = (
            computing * mean / mean_load,
            party_encoding * mean / mean_load + kernels,
            exchange.exchange,
            max(0.0, slowest - busy),
        )
        yield RoundTime(point, parts, exchange.nbytes, PREDICTED, anchor.row)


def _model(
    anchor: RoundTime, point: Point, workload: SweepWorkload, machine: Machine
) -> tuple[forecast.RoundForecast, float, float]:
    """Return the cost model's round, and the work of the mean and of the busiest rank, in mean parties."""
    config = workload.config(point)
    per_node = _ranks_per_node(anchor.point, anchor.row)
    # The ranks that share a model and a node act as one rank, which sends their part of the model.
    group = config.parallel.party_ranks
    together = min(group, per_node)
    replicas = point.ranks // group
    n = int(anchor.row["n"]) * together // group
    # With a number of steps and of parameters, the cost model builds neither the data nor the model.
    changes = {
        "parallel": config.parallel.model_copy(update={"party_ranks": 1}),
        "training": config.training.model_copy(update={"steps": 1}),
    }
    needs_shapes = point.codec == "lowrank"
    job = workload_of(config.model_copy(update=changes), None if needs_shapes else n)
    # The last argument is the number of nodes.
    round_ = next(forecast.rounds(machine, job, replicas, min(replicas, ceil_div(point.ranks, per_node))))

    busiest: float = ceil_div(job.cohort, replicas)  # Weak scaling has equal parties, which all train.
    if point.scaling == "strong" and (shares := anchor.row.get("busiest")):
        doubling = (point.ranks // anchor.point.ranks).bit_length() - 1
        # ``shares`` has the busiest rank's share of all work, for each doubling of the measured ranks.
        busiest = job.cohort * json.loads(shares)[doubling]
    elif point.scaling == "strong":  # The row is from an earlier release.
        busiest = max(busiest, job.cohort * float(anchor.row["largest_party"]))
    return replace(round_, nbytes=round_.nbytes / together), job.cohort / replicas, busiest
