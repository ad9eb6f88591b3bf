"""``benchmarks.panel``: whether compression's defaults are as accurate as in the last release.

The panel has fixed rows, each of which is compared with the release's, and runs that are drawn from seeds,
whose failures are counted.
"""

import os
from collections.abc import Iterator
from typing import Final

from benchmarks import BenchmarkOptions
from benchmarks.compression.tasks import CODECS
from benchmarks.panel.counts import run_draws
from benchmarks.panel.drawn_runs import NO_FEEDBACK, methods_of
from benchmarks.panel.draws import Draw
from benchmarks.panel.rows import ROWS, cases_of, run_rows
from benchmarks.panel.stored import RELEASED, Baseline, Recording
from hpc_fl.bench.record import Record
from hpc_fl.core.telemetry.track import say
from hpc_fl.errors import ConfigError

ROW_CODECS: Final = ("onebit", "qtopk")
DRAW_CODECS: Final = ("fourbit", NO_FEEDBACK, "onebit", "qtopk")
DRAWS: Final = "0-99"


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Train the selected rows and draws, and yield their records."""
    # By default all rows and draws run. If either option is given, the other one defaults to nothing.
    selects_runs = "rows" in options or "draws" in options
    opts = BenchmarkOptions(
        "panel",
        options,
        rows="" if selects_runs else ",".join(ROWS),
        draws="" if selects_runs else DRAWS,
        codecs="",
        baseline=str(RELEASED),
        jobs=str(len(os.sched_getaffinity(0))),
    )
    codecs = opts.names("codecs", dict.fromkeys([*CODECS, NO_FEEDBACK]))
    rows = opts.names("rows", ROWS)
    if rows and NO_FEEDBACK in codecs:
        raise ConfigError(f"codecs: only the draws run {NO_FEEDBACK}. Give draws={DRAWS}, and no rows.")
    cases = cases_of(rows, codecs if "codecs" in options else ROW_CODECS)
    draws = [Draw.of(seed) for seed in _seeds(opts["draws"])]
    methods = {draw: methods_of(draw, codecs if "codecs" in options else DRAW_CODECS) for draw in draws}

    # A baseline that lacks a run is refused before anything trains.
    baseline = Baseline.read(opts["baseline"])
    if not selects_runs and baseline.predates_draws:
        say(f"{baseline.path} was recorded without draws, so only the rows run.")
        methods = {}
    released_scores = baseline.scores(list(cases), opts.numbers("seeds", 0))
    released_outcomes = baseline.outcomes(methods)

    recording = Recording(opts["record"])
    yield from run_rows(cases, opts, baseline.release, released_scores, recording, baseline.false_warnings())
    if methods:
        yield run_draws(methods, opts, baseline.release, released_outcomes, recording)


def _seeds(option: str) -> list[int]:
    """Parse seeds and inclusive ranges of them, such as ``7,100-199``."""
    seeds: list[int] = []
    for word in filter(None, option.split(",")):
        first, dash, last = word.partition("-")
        if not dash:
            last = first
        if not (first.isdecimal() and last.isdecimal() and int(first) <= int(last)):
            raise ConfigError(f"draws: got {word!r}, expected a seed or a range of seeds, such as 100-199")
        seeds += range(int(first), int(last) + 1)
    return seeds
