"""``hpc-fl bench language``: DiLoCo-style training, compared with an allreduce after every step.

The cases measure a small decoder's test loss, the share of time spent computing on slow links, and the
encoding time of the ``chunks`` codec.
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
"""Local steps per round."""
_SMALL: Final = (
    "model={name: transformer, width: 32, depth: 1, heads: 4}", "data.length=64", f"training.steps={_STEPS}",
    "training.optimizer.lr=0.02", "checkpoint.every=null", "comm.threads=1",
)  # fmt: skip
_EACH: Final = "every step"
_EVERY_STEP: Final = (
    "parties=1", f"training.batch_size={8 * _PARTIES}", "training.keep_optimizer=true", "strategy=fedavg",
)  # fmt: skip
"""The baseline: one party with all parties' batches, which equals averaging gradients after every step."""
METHODS: Final[Mapping[str, tuple[float, tuple[str, ...]]]] = {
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
"""Each method's target ratio of bits per byte, and its settings. Each uses the better lr of 0.01 and 0.02."""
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


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of the selected cases."""
    opts = BenchmarkOptions("language", options)
    cases = opts.names("case", _CASES)
    if "link" in cases and (reason := netns.unavailable_reason(opts["rate"])):
        raise ConfigError(f"case: no virtual cluster: {reason}; leave out link")
    for name in cases:
        yield from _CASES[name](opts)


def _quality(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Compare each method's test bits per byte and bytes sent, after equal numbers of steps and samples."""
    rounds, reached = opts.number("rounds"), dict[str, tuple[float, float]]()
    runs = Runs(CONFIGS / "language.yaml", rounds, _PARTIES, opts.numbers("seeds", 0))
    for name in track({name: name for name in (_EACH, *METHODS)}):
        target, own = METHODS.get(name, (None, _EVERY_STEP))
        results = runs.each(*_SMALL, f"evaluate.every={rounds}", *own)
        sent, bits = results[0]["bytes"], fmean(one["bits"] for one in results)
        if name == _EACH:
            reached[name] = _STEPS * dense_bytes(results[0]["parameters"], _PARTIES), bits
            continue
        reached[name] = sent, bits
        if opts["figure"]:
            draw(reached, Path(opts["figure"]))
        title, fields = f"{name}, {rounds} rounds of {_STEPS} steps", runs.facts(results)
        dense, wanted = reached[_EACH]
        yield [
            Record.of(f"{title}: bits per byte", bits, _EACH, wanted, target, unit="", **fields),
            Record.of(f"{title}: bytes", sent, _EACH, dense, None, unit="B", **fields),
        ]


def draw(reached: Mapping[str, tuple[float, float]], path: Path) -> None:
    """Plot test loss against traffic. ``reached`` maps each method to (bytes per round, bits per byte)."""
    from hpc_fl.report.canvas import STACK, grid, plotting, save_figure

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


def _link(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Measure the share of time that four hosts on slow links spend computing."""
    for name in track({name: name for name in _LINKS if installed(name)}):
        with NetLab(_PARTIES, opts["rate"], delay=opts.number("delay", 0) / 1000, queue=0.2) as lab:
            results = run_worker(computing, _N, _LINKS[name], where=lab, variables=dict(SETTINGS["ring"]))
        title, share = f"{name}, {opts['rate']}: time computing", 100 * results["share"]
        fields = {"n": _N, "ranks": _PARTIES, "bytes": round(results["bytes"])}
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
            hvd, gradient = import_module("horovod.torch"), part.repeat(_PARTS)
            hvd.init()
            share = _compute_fraction(1, lambda: hvd.allreduce_(gradient, name="gradient"))
            hvd.shutdown()
            return {"share": share, "bytes": 0}
        flat = FlatModel(nn.ParameterList([nn.Parameter(torch.zeros_like(part)) for _ in range(_PARTS)]))
        codec, ledger = Chunks() if "codec" in options else None, Ledger()
        outer = DiLoCo(flat, transport, **{**options, "codec": codec}, ledger=ledger)

        def step() -> None:
            place = outer.steps % _PARTS
            flat.params[place * len(part) : (place + 1) * len(part)] += part
            outer.step()

        _compute_fraction(outer.every, step)
        before = ledger.total
        share = _compute_fraction(outer.every, step)
        return {"share": share, "bytes": ledger.total - before}


def _compute_fraction(steps: int, exchange: Callable[[], object]) -> float:
    began = time.perf_counter()
    for _ in range(steps):
        time.sleep(STEP_SECONDS)
        exchange()
    return steps * STEP_SECONDS / (time.perf_counter() - began)


def _encode(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Time the ``chunks`` kernel with every instruction set."""
    return kernels.run({"n": opts["n"], "only": "chunks"})


_CASES: Final[dict[str, Callable[[BenchmarkOptions], Iterator[list[Record]]]]] = {
    "quality": _quality,
    "link": _link,
    "encode": _encode,
}
