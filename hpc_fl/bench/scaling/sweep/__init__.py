"""``bench scaling case=sweep``: strong and weak scaling of a training run, as a table and one figure.

======================  ================================================================================
:mod:`.workload`        the user's configuration or the built-in one, and its variant for each point
:mod:`.points`          the points that the options ask for
:mod:`.measurement`     one point's job, which divides a round's time into four parts
:mod:`.results`         the CSV file, from which an interrupted sweep resumes
:mod:`.curves`          speed-up and efficiency, and the prediction for more ranks
:mod:`.display`         the table and the figure
======================  ================================================================================
"""

from collections.abc import Iterator, Mapping
from dataclasses import asdict
from pathlib import Path

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.record import Record
from hpc_fl.bench.scaling.sweep import display
from hpc_fl.bench.scaling.sweep.curves import Curve, RoundTime, ranks_in_words
from hpc_fl.bench.scaling.sweep.measurement import measure_point
from hpc_fl.bench.scaling.sweep.points import plan_series
from hpc_fl.bench.scaling.sweep.results import SweepResults, digest_of
from hpc_fl.bench.scaling.sweep.workload import Point as Point
from hpc_fl.bench.scaling.sweep.workload import SweepWorkload
from hpc_fl.cluster.prediction.machine import Machine
from hpc_fl.core.telemetry.track import say, track
from hpc_fl.core.telemetry.units import terminal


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
    results, figure = SweepResults(table), display.figure_path(opts["plot"], table)
    machine = Machine.load(Path(opts["machine"])) if opts["machine"] else None
    rounds, accuracy, turns = opts.number("rounds", 2), opts.number("accuracy", 0), opts.number("turns")
    workload, series = plan_series(opts, SweepWorkload.load(opts["config"], settings or {}))

    curves = [Curve(label, points[0].scaling) for label, points in series]
    # A point's turns are far apart, so that a slow spell of the machine does not hit all of them.
    steps = {
        f"turn {turn}, {curve.title}, {ranks_in_words(point.ranks)}": (turn, curve, point)
        for turn in range(1, turns + 1)
        for curve, (_, points) in zip(curves, series, strict=True)
        for point in points
    }
    for turn, curve, point in track(steps):
        config = workload.config(point)
        key = asdict(point) | {"rounds": rounds, "accuracy": accuracy, "settings": digest_of(config)}
        if (row := results.find(key)) is None or int(row["turns"]) < turn:
            row = results.add_turn(key, measure_point(point, config, rounds, accuracy, table.parent))
        else:
            say(f"{table} has this measurement already")
        if turn == turns:
            time = curve.add(point, row)
            results.add(key, {"speed_up": curve.speed_up(time), "efficiency": curve.efficiency(time)})
            yield [_record(curve, time, config.comm.threads)]

    for curve in curves:
        curve.predict(workload, machine)
    console = terminal(highlight=False, width=250, color_system=None)  # wide enough to cut no label
    console.print("", display.table_of(curves, with_accuracy=accuracy > 0))
    console.print(*display.notes(curves), f"table: {table}", sep="\n", soft_wrap=True)
    if figure is not None:
        display.draw(curves, workload.base, figure)
        console.print(f"figure: {figure}", soft_wrap=True)


def _record(curve: Curve, time: RoundTime, threads: int | None) -> Record:
    ideal, baseline = time.seconds * curve.efficiency(time), f"perfect scaling from {curve.baseline}"
    fields = {"n": int(time.row["n"]), "ranks": time.point.ranks, "bytes": round(time.nbytes)}
    return Record.of(curve.title, time.seconds, baseline, ideal, None, threads=threads, **fields)
