"""The panel's draws: counts the runs that a codec harms, and compares the counts with the last release's.

A draw is a training setup that is chosen at random from a seed. Against its dense run, a compressed run is
healthy if it is as good, poor if it is clearly worse, and ruined if it is so much worse that it must warn.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from benchmarks import BenchmarkOptions
from benchmarks.compression import process_pool
from benchmarks.compression.tasks import DENSE
from benchmarks.panel.drawn_runs import Method, Outcome, Outcomes, train_draw
from benchmarks.panel.draws import Draw
from benchmarks.panel.stored import Recording
from benchmarks.panel.verdicts import Gap
from hpc_fl.bench.record import Record
from hpc_fl.core.telemetry.track import track

_TRAINED_LOSS: Final = 0.8
"""A draw counts only if its dense run ends below this share of its initial loss."""
_CONVERGED_DISTANCE: Final = 0.05
"""A run is close to its lowest loss if only this share of the way from its initial loss is left."""
_CONVERGED_PERCENT: Final = 100 / 3
_LARGE_SAMPLE: Final = 100
"""The share of converged runs is checked from this many draws on. In fewer, it varies too much."""
_LIMITED: Final = ("ruined", "ruined without a warning", "false warnings")
"""The counts that must not exceed the release's. It is a gain if a ruined run begins to warn."""


class Pair(NamedTuple):
    """A compressed run and the dense run of the same draw."""

    draw: Draw
    compressed: Outcome
    dense: Outcome

    @property
    def gap(self) -> Gap:
        """How far the compressed run trails."""
        return Gap(self.compressed.loss / self.dense.loss, self.dense.accuracy - self.compressed.accuracy)


def run_draws(
    methods: Mapping[Draw, Sequence[Method]],
    opts: BenchmarkOptions,
    release: str,
    released: Outcomes,
    recording: Recording,
) -> list[Record]:
    """Train each draw under its methods, and return the records of :func:`compare_outcomes`."""
    fashion = Path(opts["fashion"])
    outcomes: Outcomes = {}
    with process_pool(opts) as pool:
        pending = {}
        for draw, draw_methods in methods.items():
            futures = {method: pool.submit(train_draw, draw, method, fashion) for method in draw_methods}
            pending[f"draw {draw.seed}"] = draw, futures
        for draw, futures in track(pending):
            outcomes[draw] = {method: future.result() for method, future in futures.items()}
            recording.add_draw(draw, outcomes[draw])
    return compare_outcomes(outcomes, release, released)


def compare_outcomes(outcomes: Outcomes, release: str, released: Outcomes) -> list[Record]:
    """Return each codec's counts and poor runs. ``released`` is empty if nothing is compared."""
    records = [_converged_share(outcomes)]
    methods = dict.fromkeys(method for by_method in outcomes.values() for method in by_method)
    for method in methods:
        pairs = _pairs(outcomes, method)
        if method.codec == DENSE or not pairs:
            continue
        records.append(_worst_run(method, pairs))
        is_recorded = any(method in by_method for by_method in released.values())
        released_counts = _counts(_pairs(released, method)) if is_recorded else {}
        for name, count in _counts(pairs).items():
            title = f"{method.title}, {len(pairs)} draws: {name}"
            records.append(_count_record(title, count, release, released_counts.get(name), name in _LIMITED))
        records += _notable_runs(method, pairs)
    return records


def _pairs(outcomes: Outcomes, method: Method) -> list[Pair]:
    """Return the draws that ran under ``method``, without those that fail to train even when dense."""
    pairs = []
    for draw, by_method in outcomes.items():
        if method not in by_method:
            continue
        dense = by_method[method.dense]
        if dense.loss < _TRAINED_LOSS * dense.initial_loss:
            pairs.append(Pair(draw, by_method[method], dense))
    return pairs


def _counts(pairs: Sequence[Pair]) -> dict[str, int]:
    ruined = [pair.compressed for pair in pairs if pair.gap.is_ruined]
    healthy = [pair.compressed for pair in pairs if pair.gap.is_healthy]
    return {
        "poor": sum(pair.gap.is_poor for pair in pairs),
        "ruined": len(ruined),
        "ruined with a warning": sum(run.warned for run in ruined),
        "ruined without a warning": sum(not run.warned for run in ruined),
        "false warnings": sum(run.warned for run in healthy),
    }


def _count_record(title: str, count: int, release: str, released: int | None, is_limited: bool) -> Record:
    # Counts are often 0, so they have no ratio.
    return Record(
        title,
        n=0,
        ranks=1,
        threads=1,
        seconds=count,
        yardstick=release or "no release",
        yardstick_seconds=released,
        ratio=None,
        bytes=0,
        bar=None,
        holds=count <= released if is_limited and released is not None else None,
        unit="runs",
    )


def _converged_draws(dense_outcomes: Mapping[Draw, Outcome]) -> list[Draw]:
    """Return the draws whose dense run comes close to the lowest loss of its task."""
    converged = []
    for draw, dense in dense_outcomes.items():
        lowest_loss = dense.lowest_loss
        if not lowest_loss:  # That of real data is unknown, so the best draw of the task stands for it.
            lowest_loss = min(other.loss for peer, other in dense_outcomes.items() if peer.task == draw.task)
        if dense.loss - lowest_loss < _CONVERGED_DISTANCE * (dense.initial_loss - lowest_loss):
            converged.append(draw)
    return converged


def _converged_share(outcomes: Outcomes) -> Record:
    dense_outcomes = {draw: by_method[Method(DENSE)] for draw, by_method in outcomes.items()}
    converged = len(_converged_draws(dense_outcomes))
    title = f"dense, {len(outcomes)} draws: close to the lowest loss"
    percent = 100 * converged / len(outcomes)
    if len(outcomes) < _LARGE_SAMPLE:
        return Record.of(title, percent, "wanted", _CONVERGED_PERCENT, None, unit="%", better="higher")
    return Record.at_least(title, percent, _CONVERGED_PERCENT, "%")


def _worst_run(method: Method, pairs: Sequence[Pair]) -> Record:
    worst = max(pairs, key=lambda pair: pair.gap.loss_factor)
    median_factor = median(pair.gap.loss_factor for pair in pairs)
    most_points = max(0.0, *(pair.gap.lost_points for pair in pairs))
    title = (
        f"{method.title}, {len(pairs)} draws: the worst loss, of draw {worst.draw.seed}; the median is "
        f"{median_factor:.2f} times the dense loss, and the largest fall {most_points:.1f} points"
    )
    return _loss_record(title, worst)


def _notable_runs(method: Method, pairs: Sequence[Pair]) -> Iterator[Record]:
    """Yield a record for each run that is poor, or that has warned although it is healthy."""
    for pair in pairs:
        if pair.gap.is_ruined:
            verdict = "ruined"
        elif pair.gap.is_poor:
            verdict = "poor"
        elif pair.gap.is_healthy and pair.compressed.warned:
            verdict = "healthy"
        else:
            continue
        if pair.dense.accuracy:
            verdict += f", {pair.compressed.accuracy - pair.dense.accuracy:+.1f} points"
        verdict += ", warns" if pair.compressed.warned else ", silent"
        yield _loss_record(f"{method.title}, draw {pair.draw.seed}: {verdict} ({pair.draw.describe()})", pair)


def _loss_record(title: str, pair: Pair) -> Record:
    return Record.of(
        title, pair.compressed.loss, "dense", pair.dense.loss, None, unit="loss", ranks=pair.draw.ranks
    )
