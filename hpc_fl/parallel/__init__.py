"""Pipeline parallelism and tensor parallelism: one party's model split over several devices and ranks."""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.parallel.traced.split import Split, split

__all__ = ["Split", "split"]

__getattr__, __dir__ = lazy_exports(__name__)
