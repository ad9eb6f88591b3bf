"""The benchmarks behind the manual's figures. See ``python -m benchmarks --help``."""

from benchmarks.catalog import BENCHMARKS, SUITE
from hpc_fl import bench

__all__ = ["BENCHMARKS", "SUITE", "BenchmarkOptions"]


class BenchmarkOptions(bench.BenchmarkOptions):
    """The options of one of these benchmarks."""

    suite = SUITE
