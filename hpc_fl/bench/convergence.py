"""``hpc-fl bench convergence``: what the digits example reaches when updates travel compressed, beside the
same runs uncompressed, by runs of the real command.

10 parties with different digits (Dirichlet 0.5), a small CNN; each codec with its default error feedback.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.accuracy import Runs
from hpc_fl.bench.record import Record
from hpc_fl.config.load import DIGITS
from hpc_fl.telemetry.track import track

POINTS: Final = 0.5
"""How far below the uncompressed runs, in per cent of the held-out samples, is good enough."""


BARRED: Final = ("topk10", "topk1", "onebit")
"""The cases that the bar is for."""
CASES: Final = {
    "topk10": ("top-k 10%", "{name: topk, ratio: 0.1}"),
    "topk1": ("top-k 1%", "{name: topk, ratio: 0.01}"),
    "onebit": ("1-bit", "onebit"),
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
"""By name: the title, and the key ``exchange.codec``."""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Accuracies are those after the last round, as means over the seeds."""
    got = BenchmarkOptions("convergence", options, config=str(DIGITS))
    runs = Runs(Path(got["config"]), got.number("rounds"), got.number("ranks"), got.numbers("seeds", 0))
    dense: list[dict[str, Any]] = []
    for name in track({name: name for name in ("uncompressed", *got.names("codec", CASES))}):
        if name not in CASES:
            dense = runs.each("exchange.codec=identity")
            continue
        case, codec = CASES[name]
        # Each party's own payload: the hardest way, and the same on any number of ranks.
        found = runs.each(f"exchange.codec={codec}", "exchange.collective=allgather")
        # Nothing is sent on one rank.
        plain = dense[0]["bytes"]
        share = f", {100 * found[0]['bytes'] / plain:.1f}% bytes" if plain else ""
        title = f"{case}, {runs.rounds} rounds{share}"
        yield [runs.compared(title, found, ("dense", dense), POINTS if name in BARRED else None)]
