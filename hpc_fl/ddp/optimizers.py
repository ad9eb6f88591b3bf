"""The ``optimizer`` argument of :func:`hpc_fl.ddp.compress`, whose steps the lowest ratios correct."""

import warnings
from collections.abc import Collection, Mapping, Sequence
from typing import TypeAlias

from torch import nn
from torch.optim import Optimizer

from hpc_fl.ddp.steps import observe_steps, parameters_of
from hpc_fl.errors import ModelError, few
from hpc_fl.optimizers.delay_compensation import DelayCompensation, require_supported
from hpc_fl.optimizers.method import Method

OptimizerLike: TypeAlias = object
"""An optimiser, a wrapper of one, a list of them, or None."""


def resolve_optimizers(given: OptimizerLike, names: Mapping[nn.Parameter, str]) -> list[Optimizer]:
    """Return the distinct torch optimisers in ``given``, and warn of parameters that none of them updates.

    Raises:
        ModelError: If there is no optimiser, one is not supported, or none has a parameter of the module.
    """
    if given is None:
        raise ModelError(
            "ddp.compress: this ratio needs optimizer=, whose steps it corrects. Pass the optimiser that "
            "trains the module, or use ratio=1/15 or more."
        )
    listed = given if isinstance(given, Sequence) else [given]
    optimizers = list(dict.fromkeys(map(require_supported, listed)))
    updated = {one for optimizer in optimizers for one in parameters_of(optimizer)}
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
            stacklevel=4,
        )
    return optimizers


class Corrections:
    """Corrects the step that each optimiser takes after an exchange, and warns if another one steps instead.

    Args:
        optimizers: A result of :func:`resolve_optimizers`.
        method: A method that corrects steps.
        parameters: The parameters whose gradients are compressed.
    """

    def __init__(
        self, optimizers: Sequence[Optimizer], method: Method, parameters: Collection[nn.Parameter]
    ) -> None:
        self.parameters, self._warned = parameters, False
        self._hooks = {one: DelayCompensation.of(method, parameters) for one in optimizers}
        self._handles = [hook.attach(one) for one, hook in self._hooks.items()]
        observe_steps(self)

    def exchanged(self) -> None:
        """Have the next step of each optimiser corrected."""
        for hook in self._hooks.values():
            hook.due = True

    def before_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Do nothing, because a wrapper's step shows only afterwards which optimiser it has used."""

    def after_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Warn, once, if ``optimizer`` has updated parameters whose correction is still due."""
        if self._warned or optimizer in self._hooks:
            return
        due = {one for given, hook in self._hooks.items() if hook.due for one in parameters_of(given)}
        if not due.isdisjoint(parameters):
            self._warned = True
            warnings.warn(
                f"ddp.compress: a new {type(optimizer).__name__} has replaced the optimiser that compress "
                "got. Its steps are not corrected, which costs loss at this ratio. Create the optimiser "
                "before calling compress, or use ratio=1/15 or more, which needs no correction.",
                RuntimeWarning,
                stacklevel=2,
            )

    def close(self) -> None:
        """Remove the hooks from the optimisers."""
        for handle in self._handles:
            handle.remove()
        self._hooks = {}
