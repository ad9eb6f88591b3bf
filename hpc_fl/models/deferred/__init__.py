"""Deferred construction: build and run a model without holding all of its weights in memory.

The model factory runs unchanged while its tensor operations are recorded. Operations really execute, so the
random generators advance as usual and data-dependent initialisers work, but older results are evicted. A
parameter keeps only the steps that produce it, which are replayed whenever its value is needed.

``lending`` gives such weights memory while a layer uses them, and ``placing`` loads them for good.
"""

from hpc_fl.models.deferred.build import build_deferred, deferred_tensors, host_bytes, host_memory_reason
from hpc_fl.models.deferred.dealing import (
    drop_residents,
    has_residents,
    keep_resident,
    make_room,
    resident_bytes,
)
from hpc_fl.models.deferred.lending import start_lending, stop_lending
from hpc_fl.models.deferred.placing import gather_on_host, move_attributes, place_tensor
from hpc_fl.models.deferred.tensor import DeferredTensor, materialize

__all__ = [
    "DeferredTensor",
    "build_deferred",
    "deferred_tensors",
    "drop_residents",
    "gather_on_host",
    "has_residents",
    "host_bytes",
    "host_memory_reason",
    "keep_resident",
    "make_room",
    "materialize",
    "move_attributes",
    "place_tensor",
    "resident_bytes",
    "start_lending",
    "stop_lending",
]
