"""Warns of a model that initialises its weights at its first call, which a federation repeats."""

from collections.abc import Iterator
from contextlib import suppress

import torch
from torch import nn

from hpc_fl.core.forward import ModelCall
from hpc_fl.core.generators import restored_generators
from hpc_fl.data.batch import Batch
from hpc_fl.errors import few
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.trials.first_call import FIRST_CALL_ADVICE, InitialWeights
from hpc_fl.models.trials.object_state import ObjectState
from hpc_fl.models.trials.preserve import preserved_buffers


def first_call_warnings(
    module: nn.Module, weights: InitialWeights, call: ModelCall, batch: Batch
) -> Iterator[str]:
    """Yield a warning if the trial on ``batch`` has initialised some ``weights``. The module is unchanged."""
    if not weights.changed():
        return

    def call_again() -> None:
        with restored_generators():
            call(module.train(), batch.inputs, batch.targets)
        with restored_generators(), suppress(Exception):  # A model may work only in training mode.
            call(module.eval(), batch.inputs, batch.targets)

    objects = ObjectState(module)
    with torch.no_grad(), eager_trial(), preserved_buffers(module):
        initialised = weights.set_only_once(call_again)
    objects.restore()
    if initialised:
        yield (
            f"warning: the model initialises {few(initialised)} at its first call. Each new party may reset "
            f"the trained values, or the run's trial sets them from two samples. {FIRST_CALL_ADVICE}"
        )
