"""The benchmarks of kernels and allreduce."""

from collections.abc import Mapping
from typing import Final

from hpc_fl.bench.catalog.entry import FIGURE, HOSTS, RATE, TIMES, WARMUP, Benchmark, Options

TUNE_OPTIONS: Final[Options] = {"n": ("25e6", "Parameters of the transformer, if no configuration is given.")}

# fmt: off
BENCHMARKS: Final[Mapping[str, Benchmark]] = {
    "kernels": Benchmark("Compression kernels, against torch.add and torch.topk.", 1, "n=2e6 times=3", {
        "device": ("cpu", "cpu or cuda."),
        "n": ("", "Buffer sizes in elements (default: 25e6 on a CPU; 2^20, 2^24 and 2^27 on a GPU)."),
        "threads": ("1", "CPU threads."),
        "times": ("9", "Timed calls of each kernel."),
        "peers": ("1", "0 skips the comparison with plain torch implementations."),
        "only": ("", "Measure only the operations whose name contains this text."),
    }),
    "collectives": Benchmark(
        "Dense and compressed allreduce, against Horovod, gloo and MPI.",
        6, "where=local n=1e6 p=2 times=3 warmup=3", {
        "where": ("both", (
            "lab (the virtual cluster; needs root), local (shared memory) or both. Also processor: a rank's "
            "processor time under fourbit and 1-bit, by default with n=8e6 and p=4,32."
        )),
        "n": ("", "Buffer sizes in elements (default: 25e6 in the lab, 2^24 in shared memory)."),
        "hosts": HOSTS,
        "rate": RATE,
        "ranks": ("2", "Ranks in shared memory."),
        "p": ("2,4,8", "Numbers of ranks at which bytes are counted, with at most 1e6 elements."),
        "times": TIMES,
        "warmup": WARMUP,
        "peers": ("1", "0 skips Horovod, gloo and MPI.Allreduce."),
        "runs": ("50", "Short PowerSGD runs in the lab, none of which may hang."),
        "plot": FIGURE,
        "schemes": (
            "dense,ring,dense mean,bf16,qsgd 4 bit,fourbit,onebit,onebit blocks,onebit rotated,vote,"
            "topk 1%,topk 0.1%,regions 1%,ternary 1%,randomk 1%,lowrank 4",
            "Schemes to measure.",
        ),
    }),
}
# fmt: on
