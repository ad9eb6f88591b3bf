"""Keeps an unsplit module from one session of an elastic run to the next, since building it can take long."""

from __future__ import annotations

from collections.abc import Callable, Hashable

from torch import Tensor

from hpc_fl.checkpoint.split.original_parameters import InitialValues
from hpc_fl.engine.trials.module import BuiltModule


class KeptModule:
    """The module of a worker's last session, and a host copy of its initial values."""

    def __init__(self) -> None:
        self._kept: tuple[Hashable, BuiltModule, InitialValues] | None = None
        self._frozen: dict[str, Tensor] = {}
        self._requires_grad: dict[str, bool] = {}

    def get(self, key: Hashable, build: Callable[[], BuiltModule]) -> BuiltModule:
        """Return the kept module with its initial values, or build one if ``key`` has changed."""
        if self._kept is not None:
            kept_key, built, initial = self._kept
            for name, parameter in built.module.named_parameters():  # A callback may have frozen some.
                parameter.requires_grad_(self._requires_grad.get(name, parameter.requires_grad))
            initial.restore(built.module)  # The model function may return the same module again.
            while self._frozen:
                name, value = self._frozen.popitem()
                parameter = built.module.get_parameter(name)
                parameter.data = value.to(parameter.device)
            if kept_key == key:
                return built
            del built, initial  # Free the old module before the new one is built.
            self._kept = None
        built = build()
        self._kept = key, built, InitialValues(built.module)
        self._requires_grad = {name: param.requires_grad for name, param in built.module.named_parameters()}
        return built

    def keep_frozen(self, built: BuiltModule) -> None:
        """Also copy the frozen parameters that training will change, for the next :meth:`get`."""
        parameters = built.module.named_parameters()
        changing = built.trial.changing
        self._frozen = {name: param.to("cpu", copy=True) for name, param in parameters if name in changing}
