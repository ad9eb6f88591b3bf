"""Accuracy and bytes of allreduce and ring gossip, each dense, with top-k 5% and with 1-bit.

Non-IID parties train an MLP on the digits. Each party has its own rank, so the bytes are really sent.
"""

import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any, Final

from benchmarks.gossip.defaults import ALLREDUCE, DENSE, Accuracy, Case, compare, config_of
from hpc_fl.bench.processes import run_worker
from hpc_fl.bench.record import Record
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.core.telemetry.track import say
from hpc_fl.engine.session import train

CASES: Final = tuple(
    Case("mlp", "dirichlet", graph, codec)
    for graph, codec in product((ALLREDUCE, "ring"), (DENSE, "topk5", "onebit"))
)
BYTES_TARGETS: Final = {("ring", "onebit"): 0.05}
"""By graph and codec, the largest acceptable share of the bytes of the dense run on the same graph."""
_SETTINGS: Final[Mapping[str, Any]] = {
    "data": "digits",
    "model": {"name": "mlp", "hidden": [256]},
    "training": {"steps": 20, "batch_size": 16, "executor": "loop", "optimizer": {"lr": 0.3}},
}
_NOT_TRAINING: Final = ("measuring", "control")


def records_of(seeds: Sequence[int], parties: int, rounds: int) -> Iterator[list[Record]]:
    """Train all cases, yield their records, and then print them as one table."""
    say(f"table: {len(CASES) * len(seeds)} runs on {parties} ranks")
    with tempfile.TemporaryDirectory() as folder:
        measured = run_worker(measure, seeds, parties, rounds, folder, where=parties)
    # Each row has the mean model's accuracy, the own models' accuracy, and a party's bytes in a round.
    accuracies = {case: Accuracy(*row[:2]) for case, row in zip(CASES, measured, strict=True)}
    sent = {case: row[2] for case, row in zip(CASES, measured, strict=True)}

    lines = ["", f"{'exchange':10}{'codec':8}{'mean model':>12}{'own models':>12}{'bytes/party/round':>19}"]
    for case in CASES:
        title = f"{case.graph}, {case.codec}: bytes of a party's round"
        dense = sent[case._replace(codec=DENSE)]
        target = BYTES_TARGETS.get((case.graph, case.codec))
        fields = {"unit": "kB", "bytes": round(sent[case])}
        size = Record.of(title, sent[case] / 1e3, DENSE, dense / 1e3, target, **fields)
        yield [replace(record, ranks=parties) for record in (*compare(case, accuracies), size)]
        mean_model, own_models = accuracies[case]
        lines.append(
            f"{case.graph:10}{case.codec:8}{mean_model:11.1f}%{own_models:11.1f}%{sent[case]:19,.0f}"
        )
    print("\n".join(lines), flush=True)


def measure(seeds: Sequence[int], parties: int, rounds: int, folder: str) -> list[list[float]]:
    """Return each case's two accuracies and its bytes, averaged over the seeds. Every rank must call this."""
    means = []
    for case in CASES:
        runs = []
        for seed in seeds:
            run_dir = Path(folder, f"{case.graph}-{case.codec}-{seed}")
            result = train(config_of(case, seed, parties, rounds, **_SETTINGS), run_dir=run_dir)
            runs.append([*Accuracy.of(result), _training_bytes(run_dir) / parties])
        means.append([mean(values) for values in zip(*runs, strict=True)])
    return means


def _training_bytes(run_dir: Path) -> float:
    """Return the mean bytes of all ranks in a round, without the first, which also sets up the exchange."""
    rounds = [record["bytes_sent"] for record in read_jsonl(run_dir / "metrics.jsonl")[1:]]
    return float(mean(sum(sum(sent[kind]) for kind in sent if kind not in _NOT_TRAINING) for sent in rounds))
