"""Finds the weights that a model initialises at its first call, as ActNorm and variational GPs do."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from hpc_fl.models.deferred import DeferredTensor

FIRST_CALL_ADVICE: Final = "Call the model once, on a typical batch, in the function that builds it."


class InitialWeights:
    """A host copy of a module's trainable parameters from before its first call.

    Lazy and deferred parameters have no values yet, and are left out.
    """

    def __init__(self, module: nn.Module) -> None:
        self._weights = {
            name: (parameter, _host_copy(parameter))
            for name, parameter in module.named_parameters()
            if parameter.requires_grad and not is_lazy(parameter) and not parameter.is_meta
            if not isinstance(parameter, DeferredTensor)
        }

    def changed(self) -> list[str]:
        """Return the names of the parameters that have other values now."""
        return [name for name, (parameter, initial) in self._weights.items() if _differs(parameter, initial)]

    def set_only_once(self, call_again: Callable[[], object]) -> list[str]:
        """Return the parameters that the calls so far have changed, but that a further call leaves alone.

        One call sets the model's flags, in case a trial has reset them. The next finds the initial values
        again. A constraint such as a largest norm then changes them once more, but an initialisation does
        not. The parameters keep their present values.
        """
        present = {name: _host_copy(self._weights[name][0]) for name in self.changed()}
        if not present:
            return []
        initialised: list[str] = []
        with suppress(Exception):  # A probe that fails has proved nothing.
            call_again()
            self._reset({})
            call_again()
            changed_again = self.changed()
            initialised = [name for name in present if name not in changed_again]
        self._reset(present)
        return initialised

    def _reset(self, values: Mapping[str, Tensor]) -> None:
        """Give the parameters these ``values``, or else their initial ones."""
        for name in {*values, *self.changed()}:
            parameter, initial = self._weights[name]
            parameter.data = values.get(name, initial).to(parameter.device, copy=True)


def _host_copy(parameter: Tensor) -> Tensor:
    return parameter.detach().to("cpu", copy=True)


def _differs(parameter: Tensor, initial: Tensor) -> bool:
    """Return whether the values differ. A cast or another shape is no initialisation, and does not count."""
    if (parameter.shape, parameter.dtype, parameter.layout) != (initial.shape, initial.dtype, torch.strided):
        return False
    values = parameter.detach().cpu()
    if torch.equal(values, initial):
        return False
    # torch.equal takes NaN to differ from itself.
    return not torch.allclose(values, initial, rtol=0, atol=0, equal_nan=True)
