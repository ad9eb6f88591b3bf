"""Predict the disk space of a run folder, without its records and its report."""

from typing import NamedTuple

from hpc_fl.checkpoint.split.whole_module import first_names
from hpc_fl.core.flat import tensors_of
from hpc_fl.core.slots import named_tensors
from hpc_fl.engine.plan.models.footprint import RunBuffers
from hpc_fl.engine.saving.frozen_weights import LEAST_FROZEN_SHARE
from hpc_fl.engine.saving.pretrained import has_adapters
from hpc_fl.engine.trials.module import BuiltModule


class DiskSpace(NamedTuple):
    """The bytes of a run folder's parts.

    Attributes:
        checkpoint: One checkpoint.
        checkpoints: The most checkpoints that exist at once.
        best_round: The models of one best round.
        best_rounds: The most best rounds that are kept at once.
        frozen: The file of frozen weights that the checkpoints share.
        final_model: The final model, and any adapter beside it.
    """

    checkpoint: int
    checkpoints: int
    best_round: int
    best_rounds: int
    frozen: int
    final_model: int


def disk_space(buffers: RunBuffers) -> DiskSpace:
    """Return the parts of the run folder, with one rank on each node."""
    config = buffers.config
    module = buffers.built.module
    sizes = {key: tensor.nbytes for key, tensor in tensors_of(module).items()}  # with every tied copy
    whole = sum(sizes.values())
    frozen = _frozen_keys(buffers.built)
    frozen_bytes = sum(size for key, size in sizes.items() if key in frozen)
    if config.strategy.spec.family == "ensemble":  # Its model holds every party's, each of them whole.
        whole *= config.parties
        frozen_bytes = 0
    if config.checkpoint.frozen and frozen_bytes < LEAST_FROZEN_SHARE * whole:
        frozen_bytes = 0

    model_file = whole - frozen_bytes
    # The shared file has a tied tensor once.
    shared_file = sum({frozen[key]: size for key, size in sizes.items() if key in frozen}.values())
    # checkpoint_bytes takes the model file for one float32 copy of the trained parameters.
    checkpoint = sum(buffers.checkpoint_bytes(nodes=buffers.ranks)) - buffers.copy_bytes + model_file
    final_model = whole if config.checkpoint.frozen else model_file
    adapter = model_file if has_adapters(module) else 0
    # A best round has a tied tensor once too. The last round's checkpoint stands for that round.
    tied = sum(sizes[key] for key, name in first_names(module).items() if key != name and key not in frozen)
    return DiskSpace(
        checkpoint=checkpoint,
        checkpoints=config.checkpoint.model_copy(update={"best": False}).most_at_once(config.rounds),
        best_round=model_file - tied + buffers.party_model_bytes(),
        best_rounds=min(2, config.rounds - 1) if config.checkpoint.best else 0,
        frozen=shared_file if frozen_bytes and config.checkpoint.frozen else 0,
        final_model=final_model + adapter,
    )


def _frozen_keys(built: BuiltModule) -> dict[str, str]:
    """Map the ``state_dict`` key of each frozen or constant tensor to the tensor's first name."""
    tensors = named_tensors(built.module)
    return {
        key: name
        for key, name in first_names(built.module).items()
        if not tensors[name].requires_grad and name not in built.trial.changing
    }
