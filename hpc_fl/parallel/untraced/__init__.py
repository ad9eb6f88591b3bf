"""A split without a trace: whole layers are on their GPUs, and the model's own ``forward`` runs.

The GPUs take turns, so this saves memory and no time.

- ``layers`` divides the model into the parts that stay whole, and ``activations`` measures them.
- ``plan`` chooses the cuts, and ``split`` places the tensors and installs the hooks.
- ``turns`` has the hooks, which bring each layer its inputs. The code between the layers runs under the mode
  of ``operations``. ``generators`` gives all GPUs one stream of random numbers.
- ``gradients`` serves hooks and custom functions in the backward pass, and ``pinning`` keeps the layers in
  their stages.
"""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.parallel.untraced.pinning import remove_hooks
    from hpc_fl.parallel.untraced.plan import UntracedPlan, make_untraced_plan
    from hpc_fl.parallel.untraced.split import UntracedSplit

__all__ = ["UntracedPlan", "UntracedSplit", "make_untraced_plan", "remove_hooks"]

__getattr__, __dir__ = lazy_exports(__name__)
