"""The accuracy that compression costs when a run sets only its topology and its codec.

Parties train on a part of Fashion-MNIST, pooled to 14x14, through :func:`hpc_fl.train`. Each codec is
compared with dense gossip on the same graph, without and with the momentum that lookahead adds, by the mean
model and by the parties' own models. For each seed, all runs share the partition, the initial model and the
batches.
"""

import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache, partial
from itertools import product
from multiprocessing import get_context
from pathlib import Path
from statistics import mean
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import numpy as np
from torch import nn

from hpc_fl.bench.record import Record
from hpc_fl.config import Config, make_config
from hpc_fl.core.telemetry.track import track
from hpc_fl.data import Dataset, fashion_mnist, from_arrays
from hpc_fl.engine.session import train
from hpc_fl.engine.session.result import Result
from hpc_fl.gossip.lookahead import GAIN_SLOPE, LookaheadMixer
from hpc_fl.models import mlp
from hpc_fl.training.evaluation.scores import Scores

TRAIN_SAMPLES: Final = 8192
TEST_SAMPLES: Final = 2000


def _cnn() -> nn.Module:
    convolution = nn.Conv2d(1, 8, 4, stride=2, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Linear(8 * 6 * 6, 10))


class _Model(NamedTuple):
    build: Callable[[], nn.Module]
    training: Mapping[str, Any]


MODELS: Final[Mapping[str, _Model]] = {
    "mlp": _Model(
        partial(mlp, (1, 14, 14), 10),
        {"executor": "vmap", "steps": 40, "batch_size": 16, "optimizer": {"lr": 0.15}},
    ),
    "cnn": _Model(_cnn, {"executor": "loop", "steps": 5, "batch_size": 32, "optimizer": {"lr": 0.2}}),
}
"""Each model and its ``training`` section. Few local steps at a high rate keep a run to seconds."""

PARTITIONS: Final[Mapping[str, Any]] = {
    "dirichlet": {"name": "dirichlet", "alpha": 0.1, "min_samples": 10},
    "iid": "shuffle",
}
DENSE: Final = "dense"
CODECS: Final[Mapping[str, Any]] = {
    "onebit": {"name": "onebit", "block": 64},  # Allreduce then has the codec of gossip.
    "topk5": {"name": "topk", "ratio": 0.05},
    "topk1": {"name": "topk", "ratio": 0.01},
    "qtopk": "qtopk",
}
GAINS: Final = {"dense with 1-bit's momentum": 0.25, "dense with top-k's momentum": 0.45}
"""The gain that lookahead derives from a codec's loss, for the baselines that lose nothing."""
WITH_MOMENTUM: Final = dict(zip(("onebit", "topk5"), GAINS, strict=True))
"""That baseline of each default codec."""
_STATIC: Final = ("ring", "exponential", "hypercube")
ALONE: Final = "none"
ALLREDUCE: Final = "allreduce"
TARGETS: Final[Mapping[str, Mapping[str, float | None]]] = {
    ALONE: {},
    "ring": {"onebit": 1.5, "topk5": 3.0, "topk1": None, "qtopk": 3.0},
    "exponential": {"onebit": 1.5, "topk5": 3.0, "topk1": 7.0},
    "hypercube": {"onebit": 1.5, "topk5": 3.0, "topk1": 7.0},
    "one_peer_exponential": {"onebit": 6.0},
    ALLREDUCE: {"onebit": 1.5},
}
"""The codecs that are run on each graph, and the percentage points that each may lose against dense."""


class Case(NamedTuple):
    """The keys of :data:`MODELS`, :data:`PARTITIONS`, :data:`TARGETS` and :data:`CODECS` of one result."""

    model: str
    partition: str
    graph: str
    codec: str

    def exchange(self) -> dict[str, Any]:
        """Return the ``exchange`` section, which sets only the topology and the codec."""
        if self.graph == ALONE:  # A graph must be connected, so a neighbour moves a party by next to nothing.
            return {"topology": "ring", "gossip": {"radius": 1e-12}}
        topology = {} if self.graph == ALLREDUCE else {"topology": self.graph}
        # Top-k of all elements loses nothing, but selects the lookahead mixer, whose gain _train sets.
        if self.codec in GAINS:
            return topology | {"codec": {"name": "topk", "ratio": 1.0}, "gossip": {"method": "lookahead"}}
        return topology | ({} if self.codec == DENSE else {"codec": CODECS[self.codec]})


class Accuracy(NamedTuple):
    """Test accuracy in per cent: of the mean or global model, and averaged over the parties' own models."""

    mean_model: float
    own_models: float

    @classmethod
    def of(cls, result: Result) -> "Accuracy":
        """Read a classification run's final scores. Without gossip, each party holds the global model."""
        assert result.outcome.scores is not None
        return cls.of_scores(result.outcome.scores)

    @classmethod
    def of_scores(cls, scores: Scores) -> "Accuracy":
        """Read one evaluation."""
        assert scores.accuracy is not None
        own_models = scores.accuracy if scores.model_accuracy is None else scores.model_accuracy["mean"]
        return cls(100 * scores.accuracy, 100 * own_models)


@dataclass(frozen=True)
class Grid:
    """The runs of the benchmark.

    Attributes:
        root: The folder of Fashion-MNIST's files.
        steps: Local steps per round, in place of those in :data:`MODELS`.
    """

    root: Path
    models: Sequence[str]
    partitions: Sequence[str]
    graphs: Sequence[str]
    codecs: Sequence[str]
    seeds: Sequence[int]
    parties: int
    rounds: int
    steps: int | None = None

    def cases(self) -> list[Case]:
        """Return the selected cases, each after its baselines."""
        graphs = [graph for graph in TARGETS if graph in self.graphs]
        baselines = [WITH_MOMENTUM[codec] for codec in self.codecs if codec in WITH_MOMENTUM]
        cases: list[Case] = []
        for model, partition, graph in product(self.models, self.partitions, graphs):
            codecs: list[str] = [DENSE]
            if graph in _STATIC:
                codecs += baselines
            codecs += [codec for codec in self.codecs if codec in TARGETS[graph]]
            cases += [Case(model, partition, graph, codec) for codec in codecs]
        return cases

    def config(self, case: Case, seed: int) -> Config:
        """Return the configuration of one run, or raise :class:`ConfigError`."""
        training = {**MODELS[case.model].training}
        if self.steps:
            training["steps"] = self.steps
        # On one rank, only allgather compresses: it encodes each party's update, as a rank per party would.
        encodes = {"collective": "allgather"} if case.graph == ALLREDUCE and case.codec != DENSE else {}
        exchange = case.exchange() | encodes
        return config_of(case, seed, self.parties, self.rounds, training=training, exchange=exchange)


def config_of(case: Case, seed: int, parties: int, rounds: int, **sections: Any) -> Config:
    """Return the configuration of a silent run that is evaluated once. ``sections`` add or replace keys."""
    settings = {
        "seed": seed,
        "parties": parties,
        "rounds": rounds,
        "partition": PARTITIONS[case.partition],
        "exchange": case.exchange(),
        "evaluate": {"every": rounds},
        "checkpoint": {"every": None},
        "comm": {"threads": 1},
        "telemetry": {"progress": False, "report": False, "tensorboard": False},
    }
    return make_config(settings | sections)


def records_of(grid: Grid, jobs: int) -> Iterator[list[Record]]:
    """Train the grid in ``jobs`` processes, and yield the records of each case as it finishes."""
    cases = grid.cases()
    results = dict[Case, Accuracy]()
    by_seed = dict[Case, list[Accuracy]]()
    for case in cases:
        grid.config(case, 0)  # Refuse an invalid case before any run.

    pool = ProcessPoolExecutor(jobs, get_context("spawn"))
    try:
        pending = {
            f"defaults: {', '.join(case)}": (
                case,
                [pool.submit(_train, grid, case, seed) for seed in grid.seeds],
            )
            for case in cases
        }
        for case, runs in track(pending):
            by_seed[case] = [run.result() for run in runs]
            results[case] = Accuracy(*map(mean, zip(*by_seed[case], strict=True)))
            yield [*compare(case, results), *paired_differences(case, by_seed)]
    finally:
        pool.shutdown(cancel_futures=True)  # Start no further run after an interrupt.


def compare(case: Case, results: Mapping[Case, Accuracy]) -> list[Record]:
    """Compare ``case`` with the dense run on its graph, and its own models with training alone."""
    measured = results[case]
    dense = results[case._replace(codec=DENSE)]
    alone = results.get(case._replace(graph=ALONE, codec=DENSE))
    exchange = "no mixing" if case.graph == ALONE else f"{case.graph}, {case.codec}"
    title = f"{case.model}, {case.partition}, {exchange}"
    target = TARGETS[case.graph].get(case.codec)
    names = ("global model",) if case.graph == ALLREDUCE else ("mean model", "own models")

    records = []
    # Under allreduce there is only one name, so the own models, which equal the global one, are skipped.
    for name, accuracy, baseline in zip(names, measured, dense, strict=False):
        lost = "" if case.codec == DENSE else f", loses {baseline - accuracy:.1f} points"
        allowed = "" if target is None else f" of {target:g}"
        records.append(Record.accuracy(f"{title}: {name}{lost}{allowed}", accuracy, DENSE, baseline, target))
    if alone is not None and case.codec != DENSE and case.graph != ALLREDUCE:
        records.append(
            Record.accuracy(f"{title}: own models", measured.own_models, "no mixing", alone.own_models, 0.0)
        )
    return records


def paired_differences(case: Case, by_seed: Mapping[Case, Sequence[Accuracy]]) -> Iterator[Record]:
    """Yield the mean model's gain over each dense baseline, with its standard error over the seeds."""
    if case.codec != DENSE:
        for name in (DENSE, WITH_MOMENTUM.get(case.codec, "")):
            compressed = [accuracy.mean_model for accuracy in by_seed.get(case, ())]
            baseline = [accuracy.mean_model for accuracy in by_seed.get(case._replace(codec=name), ())]
            if len(baseline) > 1:
                gains = np.subtract(compressed, baseline)
                error = gains.std(ddof=1) / len(gains) ** 0.5
                title = f"{', '.join(case)}: mean model, {gains.mean():+.1f} ± {error:.1f} points"
                yield Record.accuracy(title, mean(compressed), name, mean(baseline), None)


def _train(grid: Grid, case: Case, seed: int) -> Accuracy:
    config = grid.config(case, seed)
    model = MODELS[case.model].build
    data = pooled_fashion(grid.root)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as patches:
        if case.codec in GAINS:  # The gain follows the share that a payload loses, so pretend such a loss.
            gain = LookaheadMixer._gain
            lost = GAINS[case.codec] / GAIN_SLOPE
            patches.enter_context(patch.object(LookaheadMixer, "_gain", lambda mixer, _: gain(mixer, lost)))
        return Accuracy.of(train(config, model=model, dataset=data, run_dir=Path(folder, "run")))


@cache
def pooled_fashion(root: Path) -> Dataset:
    """Load the first samples of Fashion-MNIST, with each 2x2 pixels averaged."""
    whole = fashion_mnist(root)
    x, y = whole.train.rows(np.arange(TRAIN_SAMPLES))
    x_test, y_test = whole.test.rows(np.arange(TEST_SAMPLES))
    x, x_test = (images.reshape(-1, 1, 14, 2, 14, 2).mean((3, 5)) for images in (x, x_test))
    return from_arrays("fashion_mnist_14x14", x, y, x_test, y_test)
