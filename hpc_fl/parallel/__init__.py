"""Pipeline parallelism and tensor parallelism: one party's model split over several devices and ranks."""

from hpc_fl.parallel.traced.split import Split, split

__all__ = ["Split", "split"]
