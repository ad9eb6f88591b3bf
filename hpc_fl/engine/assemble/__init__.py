"""Builds the objects of a run from its configuration."""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.engine.assemble.context import RunContext
    from hpc_fl.engine.assemble.data.reading import make_dataset, read_data
    from hpc_fl.engine.assemble.models.model import make_model
    from hpc_fl.engine.assemble.rounds import make_rounds
    from hpc_fl.engine.parties.parties import make_partition
    from hpc_fl.engine.plan.cohort import COHORTS
    from hpc_fl.engine.plan.models.devices import pick_device

__all__ = [
    "COHORTS",
    "RunContext",
    "make_dataset",
    "make_model",
    "make_partition",
    "make_rounds",
    "pick_device",
    "read_data",
]

__getattr__, __dir__ = lazy_exports(__name__)
