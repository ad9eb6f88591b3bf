"""``benchmarks.gpu``: kernels, large training jobs and simulations on one GPU, against hand-written code.

Run it alone on the GPU. Each run is printed when it ends, and the records follow a job's last run. A run that
fails gives a record that fails, and the others continue.
"""

import platform
import shutil
import subprocess
from collections.abc import Iterator
from importlib import import_module

import torch

from benchmarks import BenchmarkOptions
from benchmarks.gpu import jobs, kernels, simulate
from benchmarks.gpu.records import compare
from hpc_fl.bench.record import Record
from hpc_fl.errors import ConfigError


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield a record that names the GPU and the versions, and then the records of each chosen case."""
    opts = BenchmarkOptions("gpu", options)
    cases = {"kernels": kernels.prepare, "jobs": jobs.prepare, "simulate": simulate.prepare}
    if opts["size"] not in ("full", "tiny"):
        raise ConfigError(f"size: got {opts['size']!r}, expected full or tiny")
    if opts["size"] == "full" and not torch.cuda.is_available():
        raise ConfigError(
            f"bench gpu: torch {torch.__version__} finds no CUDA GPU. To try it on a CPU, add --quick."
        )
    # Every case checks its options before the first one runs.
    measurements = [cases[name](opts) for name in opts.names("case", cases)]
    yield [_machine()]
    for measurement in measurements:
        yield from measurement


def _machine() -> Record:
    """Return a record of the GPU's memory, whose name has the GPU and the versions."""
    try:
        cupy = import_module("cupy").__version__
    except ImportError:
        cupy = "missing"
    software = f"Python {platform.python_version()}, torch {torch.__version__}, CuPy {cupy}"
    if not torch.cuda.is_available():
        return compare(f"no GPU, {software}", 0, unit="GB")
    hardware = f"{torch.cuda.get_device_name()}, driver {_driver()}, CUDA {torch.version.cuda}"
    return compare(
        f"{hardware}, {software}", torch.cuda.get_device_properties(0).total_memory / 1e9, unit="GB"
    )


def _driver() -> str:
    if shutil.which("nvidia-smi") is None:
        return "unknown"
    query = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
    answer = subprocess.run(query, capture_output=True, text=True, check=False)
    return "unknown" if answer.returncode else answer.stdout.partition("\n")[0]
