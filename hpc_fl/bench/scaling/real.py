"""Real jobs of many processes, which train with each scheme and must end with one model on all ranks."""

from collections.abc import Iterator
from hashlib import blake2b
from typing import Any, Final

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.processes import run_worker, run_worker_by_torchrun, synthetic_run, worker
from hpc_fl.bench.record import Record
from hpc_fl.comm.control import allgather_bytes
from hpc_fl.config import make_config
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.core.telemetry.track import track
from hpc_fl.engine.session.entry import train

_EXCHANGES: Final[dict[str, dict[str, Any]]] = {
    "dense": {},
    "onebit": {"codec": "onebit"},
    "topk": {"codec": {"name": "topk", "ratio": 0.01}},
    "gossip": {"topology": "one_peer_exponential"},
}
_LAUNCHERS: Final = {"mpirun": run_worker, "torchrun": run_worker_by_torchrun}


def run(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Yield the number of different final models and the final loss, for each launcher and scheme."""
    ranks = opts.number("processes", 2)
    rounds = opts.number("rounds", 2)
    for launcher in track({name: name for name in opts.names("launchers", _LAUNCHERS)}):
        for name, (models, first, last) in _LAUNCHERS[launcher](train_each, rounds, where=ranks).items():
            title = f"{launcher}, {name}"
            yield [
                Record.at_most(f"{title}: different models among the ranks", models, 1, "", ranks=ranks),
                Record.of(f"{title}: test loss", last, "round 1", first, 1.0, unit="nats", ranks=ranks),
            ]


def train_each(rounds: int) -> dict[str, tuple[int, float, float]]:
    """Return each scheme's number of different models and its first and last loss, on rank 0."""
    results = {}
    with worker(threads=1) as (transport, folder):
        for name, exchange in _EXCHANGES.items():
            tree = synthetic_run(
                transport.size, 40 * transport.size, 64, lr=0.1, executor="loop", rounds=rounds,
                model={"name": "mlp", "hidden": [256]}, exchange=exchange, checkpoint={"every": None},
            )  # fmt: skip
            result = train(make_config(tree), run_dir=folder / name)
            weights = b"".join(tensor.numpy().tobytes() for tensor in result.model.state_dict().values())
            models = len(set(allgather_bytes(transport, blake2b(weights).digest())))
            if transport.rank == 0:
                first, *_, last = read_jsonl(folder / name / "metrics.jsonl")
                results[name] = models, first["loss"], last["loss"]
    return results
