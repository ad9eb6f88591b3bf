"""State on disk: checkpoints that survive a kill, a full disk and a change in the number of ranks.

Model exports, the run folder's lock and the migrations of stored formats also belong here.
"""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.checkpoint.files import require_writable
    from hpc_fl.checkpoint.model_file import export_model
    from hpc_fl.checkpoint.separate import SeparateStores, common_folder
    from hpc_fl.checkpoint.store import CheckpointStore, Snapshot

__all__ = [
    "CheckpointStore",
    "SeparateStores",
    "Snapshot",
    "common_folder",
    "export_model",
    "require_writable",
]

__getattr__, __dir__ = lazy_exports(__name__)
