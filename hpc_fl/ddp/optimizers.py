"""The correction of the optimisers' steps, under the lowest ratios and under coarse codecs."""

import warnings
from collections.abc import Collection, Mapping, Sequence
from typing import Final, TypeAlias
from weakref import WeakKeyDictionary

from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from hpc_fl.compression import Codec
from hpc_fl.ddp.steps import observe_steps, parameters_of
from hpc_fl.errors import ModelError, few
from hpc_fl.optimizers.delay_compensation import DelayCompensation, needs_correction, require_supported
from hpc_fl.optimizers.method import SIGN_LOOKAHEAD, Method

OptimizerLike: TypeAlias = object
"""An optimiser, a wrapper of one, a list of them, or None."""
UNCORRECTED: Final = "None"
CORRECTABLE: Final = "corrected if it has momentum"
CORRECTED: Final = "corrected"
"""What a state records as the method of a codec that the script has chosen."""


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

    updated = {param for optimizer in optimizers for param in parameters_of(optimizer)}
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
        self.parameters = parameters
        self._warned = False
        self._hooks = {optimizer: DelayCompensation.of(method, parameters) for optimizer in optimizers}
        self._handles = [hook.attach(optimizer) for optimizer, hook in self._hooks.items()]
        observe_steps(self)

    def exchanged(self, halvings: int) -> None:
        """Have the next step of each optimiser corrected, with so many halvings of the extrapolation."""
        for hook in self._hooks.values():
            hook.due = True
            hook.halvings = halvings

    def before_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Do nothing, because a wrapper's step shows only afterwards which optimiser it has used."""

    def after_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Warn, once, if ``optimizer`` has updated parameters whose correction is still due."""
        if self._warned or optimizer in self._hooks:
            return
        due = {param for given, hook in self._hooks.items() if hook.due for param in parameters_of(given)}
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


class CodecCorrections:
    """Corrects each optimiser that needs it under a codec that the script has chosen, from its first step.

    Attributes:
        status: ``UNCORRECTED`` if no optimiser may be corrected, and ``CORRECTED`` once one has been.
    """

    def __init__(
        self, codec: Codec, parameters: Collection[nn.Parameter], *, is_allowed: bool = True
    ) -> None:
        self._codec = codec
        self._parameters = parameters
        self._is_allowed = is_allowed
        self._hooks = WeakKeyDictionary[Optimizer, tuple[DelayCompensation, RemovableHandle]]()
        self.reset(CORRECTABLE)

    def reset(self, status: str) -> None:
        """Remove the hooks from the optimisers, and continue with ``status`` if corrections are allowed."""
        while self._hooks:
            _, (_, handle) = self._hooks.popitem()
            handle.remove()
        self.status = status if self._is_allowed else UNCORRECTED
        self._has_exchanged = False

    def exchanged(self, halvings: int) -> None:
        """Have the next step of each optimiser corrected, with so many halvings of the extrapolation."""
        self._has_exchanged = True
        for hook, _ in self._hooks.values():
            hook.due = True
            hook.halvings = halvings

    def follow(self, optimizer: Optimizer) -> None:
        """Hook an optimiser that is about to step, if it is new and needs the correction."""
        if (
            self.status == UNCORRECTED
            or not self._has_exchanged
            or not needs_correction(self._codec, optimizer)
        ):
            return
        inner = require_supported(optimizer)
        # The correction reads the learning rate on the host, which a captured CUDA graph cannot do.
        if inner not in self._hooks and not inner.defaults.get("capturable"):
            hook = DelayCompensation(SIGN_LOOKAHEAD, self._parameters)
            self._hooks[inner] = hook, hook.attach(inner)
            self.status = CORRECTED
            hook.due = True
