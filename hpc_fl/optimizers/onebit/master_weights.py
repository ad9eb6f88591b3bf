"""The float32 master weights of a FlatModel's parameters that have another dtype."""

import torch
from torch import Tensor

from hpc_fl.core.flat import FlatModel


class MasterWeights:
    """Keeps ``model.values`` consistent with the tensors of the module that are not views of it.

    An optimiser updates the master weights and publishes them rounded. Whatever else writes to the module,
    such as ``load_state_dict`` or an outer optimiser, would otherwise be overwritten by the next step.
    """

    def __init__(self, model: FlatModel) -> None:
        self._model = model
        pairs = zip(model.segments, model.parameters, strict=True)
        self._pairs = [(segment, param) for segment, param in pairs if segment.dtype != torch.float32]
        self._versions: dict[str, int] = {}

    def tensors(self) -> dict[str, Tensor]:
        """Return the master weights by parameter name, as views of ``model.values``."""
        return {segment.name: segment.of(self._model.values) for segment, _ in self._pairs}

    def collect(self) -> None:
        """Adopt the buffers, and the elements of parameters that no longer equal their rounded masters."""
        self._model.collect_buffers()
        for segment, parameter in self._pairs:
            if parameter._version != self._versions.get(segment.name):
                master = segment.of(self._model.values)
                master.copy_(torch.where(master.to(parameter.dtype) == parameter, master, parameter))

    def publish(self) -> None:
        """Write the master weights to the module."""
        self._model.publish()
        self._versions = {segment.name: parameter._version for segment, parameter in self._pairs}

    def invalidate(self) -> None:
        """Make the next :meth:`collect` compare all parameters, after the master weights were loaded."""
        self._versions = {}
