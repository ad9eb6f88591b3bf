"""The processor time of a round with one local step, in which passes over the model weigh most.

Each of two ranks hosts one party with an MLP of 10 million parameters. The baseline is one step of plain
torch on a copy of the model, which alternates with the rounds in the same process.
"""

import copy
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch.nn import functional as F  # noqa: N812

from hpc_fl.bench.processes import run_worker, synthetic_run, worker
from hpc_fl.bench.record import Record, interleave
from hpc_fl.config import make_config
from hpc_fl.core.telemetry.track import track
from hpc_fl.engine.session import Session

RANKS: Final = 2
BATCH_SIZE: Final = 8
HIDDEN: Final = (2560, 2880)
EXCHANGES: Final[Mapping[str, tuple[Mapping[str, Any], float]]] = {
    "allreduce": ({"dense": {"algorithm": "ring"}}, 2.6),
    "gossip": ({"topology": "ring"}, 2.7),
}
"""Each case's ``exchange`` section, and the largest acceptable ratio of a round to the plain step.

The allreduce is fixed, because the algorithms among which ``auto`` chooses differ in processor time.
"""


def records_of(rounds: int) -> Iterator[list[Record]]:
    """Time ``rounds`` rounds of each case in new processes, and yield its record."""
    for name in track({f"step: {name}": name for name in EXCHANGES}):
        yield [Record(**run_worker(measure, name, rounds, HIDDEN, where=RANKS))]


def measure(name: str, rounds: int, hidden: list[int]) -> dict[str, Any]:
    """Time a case, and return the record of the mean over the ranks as a dict. Every rank must call this."""
    exchange, target = EXCHANGES[name]
    with worker(threads=1) as (transport, folder):
        ranks = transport.size
        model = {"name": "mlp", "hidden": hidden}
        settings = synthetic_run(
            ranks,
            ranks * BATCH_SIZE,
            1024,
            batch_size=BATCH_SIZE,
            executor="loop",
            model=model,
            exchange=exchange,
        )
        session = Session(make_config(settings), transport, run_dir=folder / "run")
        federation = session.federation
        store = session.parties.store
        module = copy.deepcopy(federation.model.module)
        x, y = store[store.party_ids[0]]
        optimizer = torch.optim.SGD(module.parameters(), settings["training"]["optimizer"]["lr"])

        def round_() -> None:
            federation.report(*federation.train_round(), None)

        def step() -> None:
            F.cross_entropy(module(x), y).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            optimizer.zero_grad()

        def processor_time(work: Callable[[], None]) -> float:
            transport.barrier()  # A rank that waits for another polls, which counts as processor time.
            start = time.process_time()
            work()
            return time.process_time() - start

        federation.begin()
        subjects = (partial(processor_time, work) for work in (round_, step))
        seconds = np.array(interleave(*subjects, times=rounds, warmup=3))
        transport.allreduce(seconds)
        round_seconds, step_seconds = (seconds / ranks).tolist()
        title = f"processor time of a round with one step, {name}"
        return asdict(
            Record.of(
                title,
                round_seconds,
                "plain torch step",
                step_seconds,
                target,
                n=federation.model.n,
                ranks=ranks,
            )
        )
