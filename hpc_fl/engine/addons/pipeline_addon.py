"""The traced pipeline, for a model that is split with a trace."""

from typing import TYPE_CHECKING

from hpc_fl.engine.addons.loader import on_first_use

if TYPE_CHECKING:
    from hpc_fl.engine.assemble.models.splits.traced import (
        PlannedTraced,
        agreed_traced_plan,
        example_batch,
        local_traced_plan,
    )
    from hpc_fl.parallel.display import TimelineEntry
    from hpc_fl.parallel.traced.plan import Plan
    from hpc_fl.training.pipeline.own_loss_check import own_class_weights

__getattr__ = on_first_use(__name__)
