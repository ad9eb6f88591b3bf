"""The ``optimizer`` argument of :func:`hpc_fl.ddp.compress`."""

import warnings
from collections.abc import Mapping, Sequence
from typing import TypeAlias

from torch import nn
from torch.optim import Optimizer

from hpc_fl.errors import ModelError, few
from hpc_fl.optimizers.delay_compensation import require_supported

OptimizerLike: TypeAlias = Optimizer | Sequence[Optimizer] | None


def resolve_optimizers(given: OptimizerLike, names: Mapping[nn.Parameter, str]) -> list[Optimizer]:
    """Return the distinct torch optimisers in ``given``, and warn of parameters that none of them updates.

    Raises:
        ModelError: If an optimiser is not supported, or none has a parameter of the module.
    """
    if given is None:
        return []
    listed = given if isinstance(given, Sequence) else [given]
    optimizers = list(dict.fromkeys(map(require_supported, listed)))
    updated = {one for optimizer in optimizers for group in optimizer.param_groups for one in group["params"]}
    missing = [name for parameter, name in names.items() if parameter not in updated]
    if len(missing) == len(names):
        raise ModelError(
            "ddp.compress: the optimiser has none of the module's parameters. Pass the one that trains it."
        )
    if missing:
        warnings.warn(
            f"ddp.compress: the optimiser does not update {few(missing)}. If another one does, pass both as "
            "a list, or compression will slow the training of those parameters.",
            RuntimeWarning,
            stacklevel=3,
        )
    return optimizers
