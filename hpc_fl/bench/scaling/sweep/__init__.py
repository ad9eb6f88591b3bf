"""``bench scaling case=sweep``: strong and weak scaling of a training run, as a table and one figure.

======================  ================================================================================
:mod:`.workload`        the user's configuration or the built-in one, and its variant for each point
:mod:`.parties`         the parties that ``train`` would give it, and the other parties of a point
:mod:`.points`          the points that the options ask for
:mod:`.measurement`     one point's job, which divides a round's time into four parts
:mod:`.results`         the CSV file, from which an interrupted sweep resumes
:mod:`.curves`          speed-up and efficiency, and the prediction for more ranks
:mod:`.display`         the table and the figure
======================  ================================================================================
"""

from collections.abc import Generator, Iterator, Mapping, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.record import Record
from hpc_fl.bench.scaling.sweep import display
from hpc_fl.bench.scaling.sweep.curves import Curve, RoundTime, curves_of, ranks_in_words
from hpc_fl.bench.scaling.sweep.measurement import measure_point
from hpc_fl.bench.scaling.sweep.points import plan_series
from hpc_fl.bench.scaling.sweep.results import SHOWN, SweepResults, digest_of
from hpc_fl.bench.scaling.sweep.workload import Point as Point
from hpc_fl.bench.scaling.sweep.workload import SweepWorkload
from hpc_fl.cluster.prediction.machine import Machine
from hpc_fl.core.outputs import replaceable
from hpc_fl.core.own_files import require_no_run_file
from hpc_fl.core.telemetry.track import say, track
from hpc_fl.core.telemetry.units import terminal
from hpc_fl.errors import ConfigError


def run(opts: BenchmarkOptions, settings: Mapping[str, str] | None = None) -> Iterator[list[Record]]:
    """Measure the points that the CSV file lacks, yield a record for every point, and show the results.

    Args:
        opts: The sweep's options.
        settings: Configuration keys with their values in YAML, which apply on top of the option ``config``.

    Raises:
        ConfigError: Before anything is measured, if an option is invalid or has no effect.
        HpcFlError: If a point's job fails. The finished points stay in the CSV file.
    """
    table = Path(opts["csv"])
    figures = display.figure_paths(opts["plot"], table)
    predicts = opts.number("predict", 0)
    if not opts.number("measure", 0):
        if idle := [*(settings or ()), *sorted(opts.given - {"csv", "plot", "predict", "measure"})]:
            raise ConfigError(f"{idle[0]}: has no effect with measure=0; remove it")
        _show(_stored_curves(table, predicts=bool(predicts)), table, figures)
        return
    require_no_run_file("csv", table)
    with replaceable(table) as file:
        curves = yield from _measure(opts, settings or {}, file, predicts=bool(predicts))
    _show(curves, table, figures)


def _measure(
    opts: BenchmarkOptions, settings: Mapping[str, str], table: Path, *, predicts: bool
) -> Generator[list[Record], None, list[Curve]]:
    """Measure each point ``turns`` times, yield its record after the last turn, and return the curves.

    A point is one job, and a curve is a series of points that differ in their number of ranks. Each result
    goes to the CSV file ``table`` at once, and a turn that the file already has is skipped.
    """
    results = SweepResults(table)
    began = datetime.now(UTC).isoformat()
    keys = {}  # for each point, the columns that identify its row
    machine = Machine.load(Path(opts["machine"])) if opts["machine"] else None
    rounds = opts.number("rounds", 2)
    accuracy = opts.number("accuracy", 0)
    turns = opts.number("turns")
    workload, series = plan_series(opts, SweepWorkload.load(opts["config"], settings))

    curves = [Curve(label, points[0].scaling) for label, points in series]
    jobs = [(curve, point) for curve, (_, points) in zip(curves, series, strict=True) for point in points]
    # A slow spell of the machine should hit all exchanges of one size alike, and only one of a point's turns.
    # The first turn still goes curve by curve, which is the order of the CSV file's rows.
    interleaved = sorted(jobs, key=lambda job: job[1].ranks)
    steps = {
        f"turn {turn}, {curve.title}, {ranks_in_words(point.ranks)}": (turn, curve, point)
        for turn in range(1, turns + 1)
        for curve, point in (jobs if turn == 1 else interleaved)
    }
    for turn, curve, point in track(steps):
        config = workload.config(point)
        key = asdict(point) | {"rounds": rounds, "accuracy": accuracy, "settings": digest_of(config)}
        if (row := results.find(key)) is None or int(row["turns"]) < turn:
            row = results.add_turn(key, measure_point(point, config, rounds, accuracy, table.parent))
        else:
            say(f"{table} has this measurement already")
        # The row now holds the fastest turn. Add it to its curve, and store what a later plot needs.
        if turn == turns:
            time = curve.add(point, row)
            about = {"label": curve.label, "name": config.name, "party_ranks": config.parallel.party_ranks}
            about["about_parties"] = workload.describe_parties(point)
            row |= {name: str(value) for name, value in about.items()}
            scores = {"speed_up": curve.speed_up(time), "efficiency": curve.efficiency(time)}
            results.add(key, scores | about | {SHOWN: began})
            keys[point] = key
            yield [_record(curve, time, config.comm.threads)]

    if predicts:
        for curve in curves:
            curve.predict(workload, machine)
            # A prediction is stored in the row of the measurement that it continues.
            results.add(keys[curve.anchor.point], {"prediction": curve.stored_prediction()})
    return curves


def _stored_curves(table: Path, *, predicts: bool) -> list[Curve]:
    try:
        curves = curves_of(SweepResults(table, writes=False).last_sweep())
        if predicts:
            for curve in curves:
                curve.load_prediction()
    except (KeyError, ValueError, TypeError) as error:
        raise ConfigError(f"csv: {table} is damaged ({error!r:.80}); copy it again") from error
    if not curves:
        raise ConfigError(f"csv: {table} has no measurements; give the file of a sweep, or remove measure=0")
    return curves


def _show(curves: Sequence[Curve], table: Path, figures: Sequence[Path]) -> None:
    with_accuracy = any(int(curve.anchor.row["accuracy"]) for curve in curves)
    console = terminal(highlight=False, width=250, color_system=None)  # wide enough to cut no label
    console.print("", display.table_of(curves, with_accuracy=with_accuracy))
    console.print(
        *display.facts(curves), *display.advice(curves), f"table: {table}", sep="\n", soft_wrap=True
    )
    if figures:
        display.draw(curves, figures)
        console.print(f"figure: {', '.join(map(str, figures))}", soft_wrap=True)


def _record(curve: Curve, time: RoundTime, threads: int | None) -> Record:
    ideal = time.seconds * curve.efficiency(time)
    baseline = f"perfect scaling from {curve.baseline}"
    fields = {"n": int(time.row["n"]), "ranks": time.point.ranks, "bytes": round(time.nbytes)}
    return Record.of(curve.title, time.seconds, baseline, ideal, None, threads=threads, **fields)
