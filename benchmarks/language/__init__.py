"""``benchmarks.language``: DiLoCo-style training, compared with an allreduce after every step.

The cases measure a small decoder's test loss, the share of time spent computing on slow links, and the
encoding time of the ``chunks`` codec. ``sweep`` has no target and runs only on request.
"""

from collections.abc import Callable, Iterator
from typing import Final

from benchmarks import BenchmarkOptions
from benchmarks.language import link, quality, sweep
from benchmarks.language.link import STEP_SECONDS, computing
from benchmarks.language.quality import draw
from benchmarks.language.settings import METHODS
from hpc_fl.bench import kernels
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.errors import ConfigError

__all__ = ["METHODS", "STEP_SECONDS", "computing", "draw", "run"]


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of the selected cases."""
    opts = BenchmarkOptions("language", options)
    known = {**_CASES, "sweep": sweep.run}
    cases = opts.names("case", known)
    if "link" in cases and (reason := netns.unavailable_reason(opts["rate"])):
        raise ConfigError(f"case: no virtual cluster: {reason}; leave out link")
    for name in cases:
        yield from known[name](opts)


def _encode(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Time the ``chunks`` kernel with every instruction set."""
    return kernels.run({"n": opts["n"], "only": "chunks"})


_CASES: Final[dict[str, Callable[[BenchmarkOptions], Iterator[list[Record]]]]] = {
    "quality": quality.run,
    "link": link.run,
    "encode": _encode,
}
"""The cases that run by default."""
