"""The installed benchmarks and their options, which both ``hpc-fl bench --help`` and the benchmarks read.

This package imports no benchmark, so that the help does not wait for torch.
"""

from collections.abc import Mapping
from typing import Final

from hpc_fl.bench.catalog import clusters, exchanges
from hpc_fl.bench.catalog.entry import Benchmark, Options, Suite
from hpc_fl.bench.catalog.exchanges import TUNE_OPTIONS

__all__ = ["BENCHMARKS", "INSTALLED", "TUNE_OPTIONS", "Benchmark", "Options", "Suite"]

BENCHMARKS: Final[Mapping[str, Benchmark]] = {**exchanges.BENCHMARKS, **clusters.BENCHMARKS}
INSTALLED: Final = Suite(
    command="hpc-fl bench",
    package="hpc_fl.bench",
    benchmarks=BENCHMARKS,
    others="The other benchmarks are not installed. In a source checkout, run: python -m benchmarks {name}",
)
