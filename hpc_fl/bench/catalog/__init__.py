"""The benchmarks and their options, which both ``hpc-fl bench --help`` and the benchmarks read.

This package imports no benchmark, so that the help does not wait for torch.
"""

from collections.abc import Mapping
from typing import Final

from hpc_fl.bench.catalog import clusters, exchanges, learning, own_scripts, privacy, round_costs
from hpc_fl.bench.catalog.entry import Benchmark, Options
from hpc_fl.bench.catalog.exchanges import TUNE_OPTIONS

__all__ = ["BENCHMARKS", "TUNE_OPTIONS", "Benchmark", "Options"]

BENCHMARKS: Final[Mapping[str, Benchmark]] = {
    **exchanges.BENCHMARKS,
    **round_costs.BENCHMARKS,
    **learning.BENCHMARKS,
    **own_scripts.BENCHMARKS,
    **privacy.BENCHMARKS,
    **clusters.BENCHMARKS,
}
"""The benchmarks, by the name of their module in :mod:`hpc_fl.bench`.

Each module has a function ``run(options)`` that yields lists of records as soon as they are measured, and
raises :class:`ConfigError` for invalid options. A module's ``show(records)``, if it has one, replaces the
default printing.
"""
