"""``hpc-fl bench language``: long rounds beside training that exchanges after every step.

What a small decoder learns, what slow links leave of the time, and what the smallest payload costs.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from importlib import import_module
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import torch
from torch import nn

from hpc_fl.bench import BenchmarkOptions, kernels
from hpc_fl.bench.accuracy import CONFIGS, Runs
from hpc_fl.bench.collectives.cases import HOROVOD, installed
from hpc_fl.bench.collectives.ranks import SETTINGS
from hpc_fl.bench.processes import run_worker, worker
from hpc_fl.bench.record import Record
from hpc_fl.collectives import dense_bytes
from hpc_fl.compression import Chunks
from hpc_fl.errors import ConfigError
from hpc_fl.flat import FlatModel
from hpc_fl.netlab import namespaces as netns
from hpc_fl.netlab.lab import NetLab
from hpc_fl.optimizers import DiLoCo
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.telemetry.track import track

_PARTIES: Final = 4
_STEPS: Final = 30
"""Of a round."""
_SMALL: Final = (
    "model={name: transformer, width: 32, depth: 1, heads: 4}", "data.length=64", f"training.steps={_STEPS}",
    "training.optimizer.lr=0.02", "checkpoint.every=null", "comm.threads=1",
)  # fmt: skip
_EACH: Final = "every step"
_EVERY_STEP: Final = (
    "parties=1", f"training.batch_size={8 * _PARTIES}", "training.keep_optimizer=true", "strategy=fedavg",
)  # fmt: skip
"""One party with the batches of all in one: what gradients come to that all add up after every step."""
WAYS: Final[Mapping[str, tuple[float, tuple[str, ...]]]] = {
    "diloco": (1.01, ()),
    "diloco in 3 fragments": (1.01, ("strategy.fragments=3", "strategy.delay=2")),
    "diloco with chunks": (
        1.02,
        (
            "strategy={name: diloco, lr: 1, momentum: 0}",
            "exchange={codec: chunks, error_feedback: {local: true}}",
            "training.optimizer.lr=0.01",
        ),
    ),
    "noloco": (1.02, ("strategy=noloco", "exchange.topology=one_peer_exponential")),
}
"""How many bits per byte each may need, beside an exchange after every step; its settings. Learning rates are
the best of 0.01 and 0.02.
"""
_N: Final = 10_000_000
_COMPUTES: Final = 95.0
"""Per cent of the time, at least."""
_LINKS: Final[Mapping[str, dict[str, Any] | None]] = {
    "chunks, 30 steps": {"every": 30, "codec": "chunks", "delay": 2},
    "4 fragments, 120 steps": {"every": 120, "fragments": 4, "delay": 29},
    HOROVOD: None,
}
SECONDS: Final = 0.25
"""Of a step."""
_PARTS: Final = 8


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    got = BenchmarkOptions("language", options)
    cases = got.names("case", _CASES)
    if "link" in cases and (reason := netns.why_not(got["rate"])):
        raise ConfigError(f"case: no virtual cluster: {reason}; leave out link")
    for name in cases:
        yield from _CASES[name](got)


def _quality(got: BenchmarkOptions) -> Iterator[list[Record]]:
    """Held-out bits per byte after equal steps on equally many samples."""
    rounds, reached = got.number("rounds"), dict[str, tuple[float, float]]()
    runs = Runs(CONFIGS / "language.yaml", rounds, _PARTIES, got.numbers("seeds", 0))
    for name in track({name: name for name in (_EACH, *WAYS)}):
        bar, own = WAYS.get(name, (None, _EVERY_STEP))
        found = runs.each(*_SMALL, f"evaluate.every={rounds}", *own)
        sent, bits = found[0]["bytes"], fmean(one["bits"] for one in found)
        if name == _EACH:
            reached[name] = _STEPS * dense_bytes(found[0]["parameters"], _PARTIES), bits
            continue
        reached[name] = sent, bits
        if got["figure"]:
            draw(reached, Path(got["figure"]))
        title, facts = f"{name}, {rounds} rounds of {_STEPS} steps", runs.facts(found)
        dense, wanted = reached[_EACH]
        yield [
            Record.of(f"{title}: bits per byte", bits, _EACH, wanted, bar, unit="", **facts),
            Record.of(f"{title}: bytes", sent, _EACH, dense, None, unit="B", **facts),
        ]


def draw(reached: Mapping[str, tuple[float, float]], path: Path) -> None:
    """``reached``: by way of exchanging, the bytes that a rank sends in a round, and the bits per byte."""
    from hpc_fl.report.canvas import STACK, grid, plotting, write_picture

    with plotting():
        figure, places = grid(1, 1, height=4.0)
        axis = places[0][0]
        axis.scatter(*zip(*reached.values(), strict=True), color=STACK[0])
        for number, (name, place) in enumerate(reached.items()):
            offset = (0, 8 if number % 2 else -14)  # some ways send as much, and learn as much, as others
            axis.annotate(name, place, xytext=offset, textcoords="offset points", ha="center")
        axis.set(xscale="log", xlabel="bytes sent by a rank in 30 steps", ylabel="bits per byte, held out")
        axis.margins(x=0.25, y=0.15)
        write_picture(figure, path)


def _link(got: BenchmarkOptions) -> Iterator[list[Record]]:
    """The share of the time in which four hosts compute."""
    for name in track({name: name for name in _LINKS if installed(name)}):
        with NetLab(_PARTIES, got["rate"], delay=got.number("delay", 0) / 1000, queue=0.2) as lab:
            found = run_worker(computing, _N, _LINKS[name], where=lab, variables=dict(SETTINGS["ring"]))
        title, share = f"{name}, {got['rate']}: time computing", 100 * found["share"]
        facts = {"n": _N, "ranks": _PARTIES, "bytes": round(found["bytes"])}
        if _LINKS[name] is None:
            yield [Record.of(title, share, "wanted", _COMPUTES, None, unit="%", better="higher", **facts)]
        else:
            yield [Record.at_least(title, share, _COMPUTES, "%", **facts)]


def computing(n: int, options: dict[str, Any] | None) -> dict[str, float]:
    """Which ``share`` of its time a rank computes, and the ``bytes`` that it sends, in as many steps as the
    model of n parameters takes to travel once, after as many others. ``options`` of :class:`DiLoCo`, with
    ``codec`` for Chunks; None: Horovod adds up gradients after each step. Every rank must call it.
    """
    with worker(1) as (transport, _):
        part = torch.randn(n // _PARTS) / 100
        if options is None:
            hvd, gradient = import_module("horovod.torch"), part.repeat(_PARTS)
            hvd.init()
            share = _share(1, lambda: hvd.allreduce_(gradient, name="gradient"))
            hvd.shutdown()
            return {"share": share, "bytes": 0}
        flat = FlatModel(nn.ParameterList([nn.Parameter(torch.zeros_like(part)) for _ in range(_PARTS)]))
        codec, ledger = Chunks() if "codec" in options else None, Ledger()
        outer = DiLoCo(flat, transport, **{**options, "codec": codec}, ledger=ledger)

        def step() -> None:
            place = outer.steps % _PARTS
            flat.params[place * len(part) : (place + 1) * len(part)] += part
            outer.step()

        _share(outer.every, step)
        before = ledger.total
        share = _share(outer.every, step)
        return {"share": share, "bytes": ledger.total - before}


def _share(steps: int, exchange: Callable[[], object]) -> float:
    began = time.perf_counter()
    for _ in range(steps):
        time.sleep(SECONDS)
        exchange()
    return steps * SECONDS / (time.perf_counter() - began)


def _encode(got: BenchmarkOptions) -> Iterator[list[Record]]:
    """What the codec ``chunks`` takes, by every instruction set."""
    return kernels.run({"n": got["n"], "only": "chunks"})


_CASES: Final[dict[str, Callable[[BenchmarkOptions], Iterator[list[Record]]]]] = {
    "quality": _quality,
    "link": _link,
    "encode": _encode,
}
