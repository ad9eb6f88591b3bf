"""Stand-in GPUs for torch, with a stand-in CuPy. README.md describes what they check.

Importing this package changes nothing. `install()` must be called before torch is imported.
"""

from standin.activity import Activity, record
from standin.build import UnavailableError
from standin.loader import environment, install, installed, without_cupy
from standin.runtime import capacity, pinned_bytes
from standin.sanitizer import mark, overlapping, sanitize

__all__ = [
    "Activity",
    "UnavailableError",
    "capacity",
    "environment",
    "install",
    "installed",
    "mark",
    "overlapping",
    "pinned_bytes",
    "record",
    "sanitize",
    "without_cupy",
]
