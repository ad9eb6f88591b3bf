"""``benchmarks.language case=link``: the share of time that hosts on slow links spend computing."""

import time
from collections.abc import Callable, Iterator, Mapping
from importlib import import_module
from typing import Any, Final

import torch
from torch import nn

from benchmarks import BenchmarkOptions
from benchmarks.language.settings import PARTIES
from hpc_fl.bench.collectives.cases import HOROVOD, installed
from hpc_fl.bench.collectives.ranks import SETTINGS
from hpc_fl.bench.processes import run_worker, worker
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.compression import Chunks
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.core.telemetry.track import track
from hpc_fl.optimizers import DiLoCo

_N: Final = 10_000_000
_COMPUTE_TARGET: Final = 95.0
"""The smallest acceptable share of time spent computing, in per cent."""
_LINKS: Final[Mapping[str, dict[str, Any] | None]] = {
    "chunks, 30 steps": {"every": 30, "codec": "chunks", "delay": 2},
    "4 fragments, 120 steps": {"every": 120, "fragments": 4, "delay": 29},
    HOROVOD: None,
}
STEP_SECONDS: Final = 0.25
"""The simulated duration of a local step."""
_PARTS: Final = 8


def run(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Measure the share of time that four hosts on slow links spend computing."""
    for name in track({name: name for name in _LINKS if installed(name)}):
        with NetLab(PARTIES, opts["rate"], delay=opts.number("delay", 0) / 1000, queue=0.2) as lab:
            results = run_worker(computing, _N, _LINKS[name], where=lab, variables=dict(SETTINGS["ring"]))
        title = f"{name}, {opts['rate']}: time computing"
        share = 100 * results["share"]
        fields = {"n": _N, "ranks": PARTIES, "bytes": round(results["bytes"])}
        # Horovod is shown for comparison, and has no target.
        if _LINKS[name] is None:
            yield [
                Record.of(title, share, "wanted", _COMPUTE_TARGET, None, unit="%", better="higher", **fields)
            ]
        else:
            yield [Record.at_least(title, share, _COMPUTE_TARGET, "%", **fields)]


def computing(n: int, options: dict[str, Any] | None) -> dict[str, float]:
    """Return the ``share`` of time that this rank computes, and the ``bytes`` that it sends in a round.

    Every rank must call this. One untimed round comes first.

    Args:
        n: The number of parameters.
        options: Arguments of :class:`DiLoCo`, where any ``codec`` selects :class:`Chunks`. None measures
            Horovod's allreduce after every step instead.
    """
    with worker(1) as (transport, _):
        part = torch.randn(n // _PARTS) / 100
        if options is None:
            hvd = import_module("horovod.torch")
            gradient = part.repeat(_PARTS)
            hvd.init()
            share = _compute_fraction(1, lambda: hvd.allreduce_(gradient, name="gradient"))
            hvd.shutdown()
            return {"share": share, "bytes": 0}

        flat = FlatModel(nn.ParameterList([nn.Parameter(torch.zeros_like(part)) for _ in range(_PARTS)]))
        codec = Chunks() if "codec" in options else None
        ledger = Ledger()
        outer = DiLoCo(flat, transport, **{**options, "codec": codec}, ledger=ledger)

        def step() -> None:
            # A cheap stand-in for an optimiser's step: change one part of the parameters, in turn.
            place = outer.steps % _PARTS
            flat.params[place * len(part) : (place + 1) * len(part)] += part
            outer.step()

        _compute_fraction(outer.every, step)  # the untimed round
        before = ledger.total
        share = _compute_fraction(outer.every, step)
        return {"share": share, "bytes": ledger.total - before}


def _compute_fraction(steps: int, exchange: Callable[[], object]) -> float:
    """Alternate a sleep, which stands for computing, with ``exchange``, and return the sleeps' share."""
    began = time.perf_counter()
    for _ in range(steps):
        time.sleep(STEP_SECONDS)
        exchange()
    return steps * STEP_SECONDS / (time.perf_counter() - began)
