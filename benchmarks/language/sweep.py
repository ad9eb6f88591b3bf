"""``benchmarks.language case=sweep``: the test loss by optimiser settings and model size."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import fmean
from typing import Final

from benchmarks import BenchmarkOptions
from benchmarks.language.settings import CHUNKS, CONFIG, EVERY_STEP, TUNED_INNER, TUNED_OUTER, decoder
from benchmarks.language.stored import StoredRuns
from hpc_fl.bench.record import Record
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError

BASELINES: Final[Mapping[str, tuple[str, ...]]] = {
    "step": EVERY_STEP,
    "step-lr0.01": (*EVERY_STEP, "training.optimizer.lr=0.01"),
    "step-lr0.04": (*EVERY_STEP, "training.optimizer.lr=0.04"),
    "step-inner": (*EVERY_STEP, *TUNED_INNER),
}
TRIALS: Final[Mapping[str, tuple[str, ...]]] = {
    **BASELINES,
    "diloco": (),
    "diloco-outer": TUNED_OUTER,
    "diloco-inner": TUNED_INNER,
    "diloco-tuned": (*TUNED_OUTER, *TUNED_INNER),
    "chunks": CHUNKS,
    "chunks-inner": (*CHUNKS, *TUNED_INNER),
    "chunks-keep256": (*CHUNKS, "exchange.codec={name: chunks, keep: 256}"),
    "chunks-decay": (*CHUNKS, "exchange.error_feedback={decay: 0.95}"),
}
"""The overrides of each trial. Every method has four trials, so none gets more tuning than the baseline."""


def run(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Compare each trial's mean test bits per byte with that of the best selected baseline of its width.

    The runs use one rank, which changes only the rounding of the losses, and so count no bytes.

    Raises:
        ConfigError: If no baseline or no seed is selected, or a width does not fit the attention heads.
    """
    names = opts.names("trial", TRIALS)
    rounds = opts.number("rounds")
    widths = opts.numbers("width")
    if not (baselines := [name for name in names if name in BASELINES]):
        raise ConfigError(f"trial: got {opts['trial']!r}, which has no baseline; add step")
    if not widths or any(width % 4 for width in widths):
        raise ConfigError(f"width: got {opts['width']!r}, expected multiples of 4, the number of heads")
    if not (seeds := opts.numbers("seeds", 0)):
        raise ConfigError("seeds: got none, expected at least one")

    runs = StoredRuns(CONFIG, rounds, 1, seeds, Path(opts["results"]))
    for width in widths:
        results = {
            name: runs.each(*decoder(rounds, width), *TRIALS[name])
            for name in track({f"width {width}, {name}": name for name in names})
        }
        bits = {name: fmean(result["bits"] for result in by_seed) for name, by_seed in results.items()}
        best = min(baselines, key=bits.__getitem__)
        yield [
            Record.of(
                f"{name}, width {width}, {rounds} rounds: bits per byte",
                bits[name],
                best,
                bits[best],
                None,
                unit="",
                **runs.facts(results[name]),
            )
            for name in names
        ]
