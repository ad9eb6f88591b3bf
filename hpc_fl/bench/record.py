"""Benchmark records, timing helpers, and output as a table or as JSON."""

import json
import os
import platform
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final, Literal, Self

from hpc_fl.core.outputs import replace_durably
from hpc_fl.core.versions import versions
from hpc_fl.errors import HpcFlError


@dataclass(frozen=True)
class Record:
    """One measurement and its baseline. The field names are the keys of the JSON output.

    Attributes:
        case: The name of what was measured.
        n: The number of parameters or elements.
        ranks: The number of MPI ranks.
        threads: The torch threads of each rank.
        seconds: The measured value, in ``unit``. Times are usually medians.
        yardstick: The baseline's name.
        yardstick_seconds: The baseline's value, or None if the baseline is not installed.
        ratio: The measured value divided by the baseline's.
        bytes: The bytes that the busiest rank sent in one round, or that a kernel moved.
        bar: The target ratio, or None if there is no target.
        holds: Whether the target is met, or None if it was not checked.
        unit: The unit of both values.
        better: Whether the target is an upper bound ("lower") or a lower bound ("higher").
        bandwidth: A kernel's throughput in bytes per second.
        share: The throughput as a fraction of the baseline's (kernels) or of the link rate (collectives).
        wire: The bytes that the network interface counted.
        break_even: The network bandwidth in Gbit/s below which compression is faster than a dense allreduce.
    """

    case: str
    n: int
    ranks: int
    threads: int
    seconds: float
    yardstick: str
    yardstick_seconds: float | None
    ratio: float | None
    bytes: int
    bar: float | None
    holds: bool | None
    unit: str = "s"
    better: Literal["lower", "higher"] = "lower"
    bandwidth: float | None = None
    share: float | None = None
    wire: int | None = None
    break_even: float | None = None

    @classmethod
    def of(
        cls,
        case: str,
        seconds: float,
        baseline: str,
        baseline_value: float,
        target: float | None,
        **more: Any,
    ) -> Self:
        """Build a record, computing the ratio and whether it is at most ``target``.

        Args:
            case: The name of what was measured.
            seconds: The measured value.
            baseline: The baseline's name.
            baseline_value: The baseline's value.
            target: The largest acceptable ratio, or None.
            **more: Further fields, which override the computed ones.
        """
        ratio = seconds / baseline_value
        measured = {
            "seconds": seconds,
            "yardstick": baseline,
            "yardstick_seconds": baseline_value,
            "ratio": ratio,
        }
        verdict = {"bar": target, "holds": None if target is None else ratio <= target}
        return cls(case, **{"n": 0, "ranks": 1, "threads": 1, "bytes": 0, **measured, **verdict, **more})

    @classmethod
    def at_least(cls, case: str, value: float, wanted: float, unit: str, **more: Any) -> Self:
        """Build a record whose target is ``value >= wanted``."""
        more |= {"unit": unit, "better": "higher", "holds": value >= wanted}
        return cls.of(case, value, "wanted", wanted, 1.0, **more)

    @classmethod
    def at_most(cls, case: str, value: float, allowed: float, unit: str, **more: Any) -> Self:
        """Build a record whose target is ``value <= allowed``."""
        return cls.of(case, value, "allowed", allowed, 1.0, unit=unit, **more)

    @classmethod
    def accuracy(
        cls,
        case: str,
        percent: float,
        baseline: str,
        baseline_percent: float,
        margin: float | None,
        **more: Any,
    ) -> Self:
        """Build a record of an accuracy that may trail the baseline's by ``margin`` percentage points.

        A negative margin requires a lead, and None sets no target.
        """
        more |= {"unit": "%", "better": "higher"}
        if margin is None:
            return cls.of(case, percent, baseline, baseline_percent, None, **more)
        least = baseline_percent - margin
        more["holds"] = percent >= least
        return cls.of(case, percent, baseline, baseline_percent, least / baseline_percent, **more)


def interleave(*subjects: Callable[[], float], times: int, warmup: int = 1, block: int = 1) -> list[float]:
    """Return the median time of each subject, alternating them so that drift in machine speed affects all.

    Args:
        *subjects: Functions that do their work once and return its duration in seconds.
        times: The number of timed calls of each subject.
        warmup: The number of untimed calls of each subject.
        block: The number of consecutive calls of one subject before switching to the next.
    """
    for _ in range(warmup):
        for subject in subjects:
            subject()

    seconds: list[list[float]] = [[] for _ in subjects]
    for calls_done in range(0, times, block):
        for subject, durations in zip(subjects, seconds, strict=True):
            durations += [subject() for _ in range(min(block, times - calls_done))]
    return [median(durations) for durations in seconds]


def timed(work: Callable[[], object]) -> float:
    """Call ``work`` once and return its duration in seconds."""
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


def header(name: str) -> dict[str, Any]:
    """Return the header of benchmark ``name``: hardware, load, time, package versions and commit."""
    from hpc_fl.compression.backends import cpu

    return {
        "benchmark": name,
        "processor": _processor(),
        "cores": len(os.sched_getaffinity(0)),
        "load_average": os.getloadavg()[0],
        "machine": platform.machine(),
        "gpu": _gpu(),
        "kernels": cpu().name,
        "time": time.strftime("%Y-%m-%dT%H:%M:%S%z"),
        **versions(),
    }


def hardware() -> str:
    """Return the names of this machine's processor and, if torch uses one, its GPU."""
    return " with ".join(filter(None, (_processor(), _gpu())))


def _gpu() -> str | None:
    """Return the GPU's name and CUDA version, or None without a GPU or if torch is not imported."""
    torch = sys.modules.get("torch")
    if torch is None or not torch.cuda.is_available():
        return None
    return f"{torch.cuda.get_device_name()}, CUDA {torch.version.cuda}"


def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return platform.processor()
    names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return next(names, platform.machine())


def write_records(path: Path, head: dict[str, Any], records: Sequence[Record]) -> None:
    """Write the header ``head`` and the records as one JSON list, or raise :class:`HpcFlError`."""
    try:
        replace_durably(path, json.dumps([head, *map(asdict, records)], indent=2).encode() + b"\n")
    except OSError as error:
        raise HpcFlError(f"{path}: cannot be written ({error.strerror})") from error


TITLES: Final = " ranks thr.      measured      baseline  ratio    target         case | baseline"
_SIGN: Final = {"lower": "<=", "higher": ">="}
_VERDICT: Final = {None: "", True: "holds", False: "FAILS"}


def caption(head: dict[str, Any]) -> str:
    """Format a benchmark's header as one line."""
    # The ranks warn of the slow kernels too, but a benchmark does not show their output.
    kernels = ", WITHOUT THE COMPILED KERNELS" if head["kernels"] == "reference" else ""
    return (
        f"bench {head['benchmark']}: {head['processor']}, {head['cores']} cores, "
        f"load {head['load_average']:.1f}, torch {head['packages']['torch']}, "
        f"commit {(head['commit'] or 'unknown')[:9]}{kernels}"
    )


def print_records(records: Sequence[Record]) -> None:
    """Print one line per record, in the columns of :data:`TITLES`. Names come last, as their width varies."""
    for record in records:
        target = "" if record.bar is None else f"{_SIGN[record.better]} {record.bar:.4g}"
        baseline = ""
        if record.yardstick_seconds is not None:
            baseline = format_value(record.yardstick_seconds, record.unit)
        ratio = "" if record.ratio is None else f"{record.ratio:.3f}"
        throughput = ""
        if record.bandwidth is not None:
            throughput = f"; {record.bandwidth * 1e-9:.1f} GB/s ({record.share:.0%})"
        measured = format_value(record.seconds, record.unit)
        print(
            f"{record.ranks:6}{record.threads:5}{measured:>14}{baseline:>14} {ratio:>6}{target:>10} "
            f"{_VERDICT[record.holds]:6}  {record.case} | {record.yardstick}{throughput}",
            flush=True,
        )


def format_value(value: float, unit: str) -> str:
    """Format a value with its unit, scaling seconds to s, ms or us."""
    if unit != "s":
        return f"{value:.4g} {unit}"
    if value >= 1:
        return f"{value:.2f} s"
    if value >= 1e-4:
        return f"{value * 1e3:.2f} ms"
    return f"{value * 1e6:.2f} us"
