"""Fault tolerance: checkpoints that survive a kill, a full disk and a change in the number of ranks."""

from hpc_fl.resilience.checkpoint import CheckpointStore, Snapshot
from hpc_fl.resilience.files import require_writable
from hpc_fl.resilience.model_file import export_model
from hpc_fl.resilience.separate import SeparateStores, common_folder

__all__ = [
    "CheckpointStore",
    "SeparateStores",
    "Snapshot",
    "common_folder",
    "export_model",
    "require_writable",
]
