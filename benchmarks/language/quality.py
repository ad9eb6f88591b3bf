"""``benchmarks.language case=quality``: each method's test loss and bytes, compared with the baseline's.

DiLoCo matches a plain torch version of the paper's algorithm to rounding. Unlike the baseline, a party clips
and normalises the gradient of 8 samples instead of 32, and sees only its own topics.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import fmean

from benchmarks import BenchmarkOptions
from benchmarks.accuracy import Runs
from benchmarks.language.settings import BASELINE, CONFIG, EVERY_STEP, METHODS, PARTIES, STEPS, decoder
from hpc_fl.bench.record import Record
from hpc_fl.collectives import dense_bytes
from hpc_fl.core.telemetry.track import track


def run(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Compare each method's test bits per byte and bytes sent, after equal numbers of steps and samples."""
    rounds = opts.number("rounds")
    reached = dict[str, tuple[float, float]]()
    runs = Runs(CONFIG, rounds, PARTIES, opts.numbers("seeds", 0))
    for name in track({name: name for name in (BASELINE, *METHODS)}):
        target, overrides = METHODS.get(name, (None, EVERY_STEP))
        results = runs.each(*decoder(rounds), *overrides)
        sent = results[0]["bytes"]
        bits = fmean(result["bits"] for result in results)
        if name == BASELINE:
            # The baseline runs as one party, so count the bytes that an allreduce in every step would send.
            reached[name] = STEPS * dense_bytes(results[0]["parameters"], PARTIES), bits
            continue
        reached[name] = sent, bits
        if opts["figure"]:
            draw(reached, Path(opts["figure"]))
        title = f"{name}, {rounds} rounds of {STEPS} steps"
        fields = runs.facts(results)
        dense, baseline_bits = reached[BASELINE]
        yield [
            Record.of(f"{title}: bits per byte", bits, BASELINE, baseline_bits, target, unit="", **fields),
            Record.of(f"{title}: bytes", sent, BASELINE, dense, None, unit="B", **fields),
        ]


def draw(reached: Mapping[str, tuple[float, float]], path: Path) -> None:
    """Plot test loss against traffic. ``reached`` maps each method to (bytes per round, bits per byte)."""
    from hpc_fl.engine.report.canvas import STACK, grid, plotting, save_figure

    with plotting():
        figure, places = grid(1, 1, height=4.0)
        axis = places[0][0]
        axis.scatter(*zip(*reached.values(), strict=True), color=STACK[0])
        for number, (name, place) in enumerate(reached.items()):
            offset = (0, 8 if number % 2 else -14)  # Alternate, because some points coincide.
            axis.annotate(name, place, xytext=offset, textcoords="offset points", ha="center")
        axis.set(xscale="log", xlabel="bytes sent by a rank in 30 steps", ylabel="bits per byte, held out")
        axis.margins(x=0.25, y=0.15)
        save_figure(figure, path)
