"""``benchmarks.convergence``: accuracy on the digits with compressed updates, compared with dense ones.

Ten non-IID parties (Dirichlet 0.5) train a small CNN. Each codec uses its default error feedback.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from benchmarks import BenchmarkOptions
from benchmarks.accuracy import Runs
from hpc_fl.bench.record import Record
from hpc_fl.config.load import DIGITS
from hpc_fl.core.telemetry.track import track

MARGIN: Final = 0.5
"""The target: at most this many percentage points below the uncompressed runs."""


WITH_TARGET: Final = ("topk10", "topk1", "onebit")
"""The cases that have a target."""
CASES: Final = {
    "topk10": ("top-k 10%", "{name: topk, ratio: 0.1}"),
    "topk1": ("top-k 1%", "{name: topk, ratio: 0.01}"),
    "onebit": ("1-bit, one scale", "{name: onebit, block: null}"),
    "fp16": ("fp16", "fp16"),
    "bf16": ("bf16", "bf16"),
    "randomk10": ("random-k 10%", "{name: randomk, ratio: 0.1}"),
    "threshold": ("threshold 0.01", "{name: threshold, eps: 0.01}"),
    "signsgd": ("sign x 0.02", "{name: signsgd, scale: 0.02}"),
    "qsgd4": ("QSGD 4 bits", "{name: qsgd, width: 4}"),
    "ternary": ("ternary 5%", "{name: ternary, ratio: 0.05}"),
    "lowrank4": ("low rank 4", "{name: lowrank, rank: 4}"),
    "chain": ("top-k 1%, 4 bits", "{name: chain, sparsifier: {name: topk, ratio: 0.01}, values: qsgd}"),
}
"""Each case's title and its value of ``exchange.codec``."""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield each codec's accuracy after the last round, averaged over the seeds."""
    opts = BenchmarkOptions("convergence", options, config=str(DIGITS))
    runs = Runs(Path(opts["config"]), opts.number("rounds"), opts.number("ranks"), opts.numbers("seeds", 0))
    dense: list[dict[str, Any]] = []
    for name in track({name: name for name in ("uncompressed", *opts.names("codec", CASES))}):
        if name not in CASES:  # The uncompressed runs, which come first and are the baseline.
            dense = runs.each("exchange.codec=identity")
            continue
        case, codec = CASES[name]
        # Compressing each party's update is the hardest case, and does not depend on the number of ranks.
        results = runs.each(f"exchange.codec={codec}", "exchange.collective=allgather")

        # Nothing is sent on one rank.
        dense_bytes = dense[0]["bytes"]
        share = f", {100 * results[0]['bytes'] / dense_bytes:.1f}% bytes" if dense_bytes else ""
        title = f"{case}, {runs.rounds} rounds{share}"
        margin = MARGIN if name in WITH_TARGET else None
        yield [runs.compared(title, results, ("dense", dense), margin)]
