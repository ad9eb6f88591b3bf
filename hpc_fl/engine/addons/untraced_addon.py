"""The split without a trace, whose GPUs take turns."""

from typing import TYPE_CHECKING

from hpc_fl.engine.addons.loader import on_first_use

if TYPE_CHECKING:
    from hpc_fl.engine.assemble.models.splits.untraced import PlannedUntraced, untraced_plan
    from hpc_fl.parallel.untraced.layers import largest_layer_bytes
    from hpc_fl.parallel.untraced.plan import UntracedPlan

__getattr__ = on_first_use(__name__)
