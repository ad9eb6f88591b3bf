"""``hpc-fl bench step``: a step of ``hvd.DistributedOptimizer`` beside Horovod's and DDP's, in one job.

In this machine's shared memory, where the computing is the bottleneck, and between the hosts of a virtual
cluster, where the network is.
"""

from collections.abc import Callable, Iterator, Sequence
from math import log
from typing import Any, Final, TypeAlias

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.collectives.cases import HOROVOD, installed
from hpc_fl.bench.collectives.ranks import best_settings
from hpc_fl.bench.processes import run_worker
from hpc_fl.bench.record import Record
from hpc_fl.bench.step.ranks import accuracies, measure_all
from hpc_fl.errors import ConfigError
from hpc_fl.netlab import namespaces as netns
from hpc_fl.netlab.lab import NetLab
from hpc_fl.telemetry.track import track

_ALONE, _AFTERWARDS, _DDP, _POWERSGD = "no exchange", "dense afterwards", "DDP", "DDP with PowerSGD 4"
_ENCODED: Final = ("onebit", "topk 1%")
_FIRST_LOSS: Final = log(2048)
"""Of the MLP, whose classes are 2,048. Losses are as good as equal where they differ by a hundredth of it."""
_ELEMENTS: Final = {"resnet18": 11_200_000, "mlp": 16_800_000, "transformer": 10_000_000, "latency": 1 << 10}
"""Of the gradients that Horovod adds up."""
_Measured: TypeAlias = dict[str, dict[str, float]]
_Where: TypeAlias = int | NetLab


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    got = BenchmarkOptions("step", options)
    cases = got.names("case", _CASES)
    if (in_lab := {"lab", "hidden"} & {*cases}) and (reason := netns.why_not(got["rate"])):
        raise ConfigError(f"case: no virtual cluster: {reason}; leave out {', '.join(sorted(in_lab))}")
    for name in track({name: name for name in cases}):
        yield _CASES[name](got, name)


def _measure(got: BenchmarkOptions, kind: str, where: _Where, *names: str) -> _Measured:
    present = [name for name in names if name != HOROVOD or installed(name)]
    settings = best_settings(_ELEMENTS[kind], where) if HOROVOD in present else {}
    times = got.number("times")
    found: _Measured = run_worker(measure_all, kind, present, times, where=where, variables=dict(settings))
    return found


def _beside(
    measured: _Measured, bars: Sequence[tuple[str, str, float | None]], what: str, **facts: Any
) -> list[Record]:
    """For each of ``bars`` a subject's seconds beside those of its yardstick."""
    return [
        Record.of(
            f"{what}, {name}", measured[name]["seconds"], other, measured[other]["seconds"], bar, **facts
        )
        for name, other, bar in bars
        if other in measured
    ]


def _locally(got: BenchmarkOptions, kind: str) -> list[Record]:
    """A step in shared memory."""
    ranks = got.number("ranks", 2)
    found = _measure(got, kind, ranks, _ALONE, "dense", HOROVOD, _DDP)
    bars = (("dense", HOROVOD, 0.95), ("dense", _DDP, 1.0), ("dense", _ALONE, None))
    return _beside(found, bars, f"{kind}, a step", ranks=ranks)


def _latency(got: BenchmarkOptions, _: str) -> list[Record]:
    """An allreduce of 4 KB."""
    ranks = got.number("ranks", 2)
    found = _measure(got, "latency", ranks, "dense", HOROVOD)
    return _beside(found, [("dense", HOROVOD, 1 / 20)], "allreduce of 4 KB", n=1 << 10, ranks=ranks)


def _in_lab(got: BenchmarkOptions, _: str) -> list[Record]:
    """A step of the MLP between hosts, and what it has learned after equal steps."""
    hosts = got.number("hosts", 2)
    with NetLab(hosts, got["rate"]) as lab:
        found = _measure(got, "mlp", lab, _ALONE, "dense", *_ENCODED, HOROVOD, _DDP, _POWERSGD)
    bars: list[tuple[str, str, float | None]] = [("dense", HOROVOD, 1.05)]
    bars += [
        (name, other, bar) for name in _ENCODED for other, bar in ((HOROVOD, 1 / 2.5), (_POWERSGD, 1 / 2))
    ]
    bars += [(name, _ALONE, None) for name in ("dense", *_ENCODED)]
    what = f"mlp, {hosts} hosts, {got['rate']}, a step"
    allowed = found[_POWERSGD]["loss"] + _FIRST_LOSS / 100
    losses = [
        Record.at_most(f"loss at the end, {name} beside {_POWERSGD}", found[name]["loss"], allowed, "nats")
        for name in _ENCODED
    ]
    return _beside(found, bars, what, ranks=hosts) + losses


def _hidden(got: BenchmarkOptions, _: str) -> list[Record]:
    """Which share of the transformer's exchange is hidden behind its backward pass: by how much less is to be
    done after that, beside an exchange that begins there.
    """
    hosts = got.number("hosts", 2)
    with NetLab(hosts, got["rate"]) as lab:
        found = _measure(got, "transformer of 1024 words", lab, _ALONE, "dense", _AFTERWARDS)
    alone, dense, afterwards = (found[name]["after"] for name in (_ALONE, "dense", _AFTERWARDS))
    share = 100 * (afterwards - dense) / (afterwards - alone)
    what = f"transformer, {hosts} hosts, {got['rate']}, share of the exchange hidden"
    return [Record.at_least(what, share, 60.0, "%", ranks=hosts)]


def _accuracy(got: BenchmarkOptions, _: str) -> list[Record]:
    """The digits CNN after equal steps: at most half a point below dense gradients."""
    ranks = got.number("ranks", 2)
    found = run_worker(accuracies, got.number("steps"), got.numbers("seeds", 0), where=ranks)
    wanted = found.pop("dense") - 0.5
    return [
        Record.at_least(f"digits, {name}", reached, wanted, "%", ranks=ranks)
        for name, reached in found.items()
    ]


_CASES: Final[dict[str, Callable[[BenchmarkOptions, str], list[Record]]]] = {
    **dict.fromkeys(("resnet18", "mlp", "transformer"), _locally),
    "latency": _latency,
    "lab": _in_lab,
    "hidden": _hidden,
    "accuracy": _accuracy,
}
