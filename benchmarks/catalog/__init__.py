"""The benchmarks and their options, which both ``python -m benchmarks --help`` and the benchmarks read.

This package imports no benchmark, so that the help does not wait for torch.
"""

from collections.abc import Mapping
from typing import Final

from benchmarks.catalog import clusters, exchanges, learning, own_scripts, privacy, round_costs
from hpc_fl.bench.catalog import INSTALLED, Benchmark, Suite

__all__ = ["BENCHMARKS", "SUITE"]

BENCHMARKS: Final[Mapping[str, Benchmark]] = {
    **exchanges.BENCHMARKS,
    **round_costs.BENCHMARKS,
    **learning.BENCHMARKS,
    **own_scripts.BENCHMARKS,
    **privacy.BENCHMARKS,
    **clusters.BENCHMARKS,
}
SUITE: Final = Suite(
    command="python -m benchmarks",
    package="benchmarks",
    benchmarks=BENCHMARKS,
    others=f"For {', '.join(INSTALLED.benchmarks)}, run: {INSTALLED.command} NAME",
)
