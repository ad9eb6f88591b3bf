"""The device placement of each kind of restored state, for models on one device or on several.

Exchanges need no rule here. They take restored residuals from the host and move them to the buffer that they
are added to on first use, which saves a model-sized copy on the device.
"""

from collections.abc import Sequence
from functools import cache, partial

from torch import Tensor

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.multidevice import place_like
from hpc_fl.engine.rounds.registry import UNMOVED, Placement
from hpc_fl.training.optim import OptimizerSpec
from hpc_fl.training.optimizer_state import host_state_names


def model_placement(model: FlatModel, host: Sequence[str] = (), fragment: slice | None = None) -> Placement:
    """Lay out model-sized tensors like the model, and put all others on the model's first device.

    Args:
        model: The model that the state belongs to.
        host: Patterns of the names that stay in host memory.
        fragment: The range of the flat model that the component works on, if it does not see all of it.

    Returns:
        The placement for strategies and transforms, including a user's own.
    """

    def move(_: str, tensor: Tensor) -> Tensor:
        return model.place(tensor) if fragment is None else place_like(tensor, model.values[fragment])

    return Placement(move, host, detect_host=model.device.type != "cpu")


def optimizer_placement(model: FlatModel, optimizer: OptimizerSpec) -> Placement:
    """Put local optimiser state on the device of its parameter, except what PyTorch keeps on the host.

    Args:
        model: The model that the optimiser updates.
        optimizer: The local optimiser.

    Returns:
        The placement for ``Executor.optimizers``. Entries that belong to no single parameter, such as CoCoA's
        dual variables, are placed by ``model.place``.
    """
    if all(device.type == "cpu" for device in model.layout.devices):
        return UNMOVED
    on_host = cache(partial(host_state_names, optimizer))

    def move(key: str, tensor: Tensor) -> Tensor:
        # The state of one parameter has a key such as "3.exp_avg", with the parameter's index in front.
        index, _, name = key.partition(".")
        if not index.isdigit():
            return model.place(tensor)
        parameter = model.segments[int(index)].of(model.values)
        return tensor.cpu() if name in on_host(parameter.device) else place_like(tensor, parameter)

    return Placement(move)
