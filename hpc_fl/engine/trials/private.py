"""Keeps private rows out of a model while it is tried before the first round.

Trial passes have neither clipping nor noise. The model's first call therefore gets made-up samples, from
which lazy layers, caches and first-batch initialisations take what they need. The passes on private rows that
follow are undone.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import nn

from hpc_fl.data.batch import Batch
from hpc_fl.engine.trials.forward import copies_inputs, give_copies_of_inputs, trial_forward
from hpc_fl.engine.trials.probe import find_call
from hpc_fl.models.state.object_state import ObjectState
from hpc_fl.models.state.preserve import Digest, ModuleState
from hpc_fl.models.state.set_up import as_set_up
from hpc_fl.privacy.public_batch import run_on_public_batch


@dataclass
class TrialFindings:
    """The writes to a model that its trial passes have shown, by the names of the tensors.

    Attributes:
        leaking: The tensors into which the model writes private rows outside the mechanism.
        first_call: The tensors that the model sets in its first call only, which had made-up samples.
        frozen: The parameters that the model freezes in its first call only.
        constants: The digests that the module's first guard has taken. An elastic run keeps its module.
    """

    leaking: set[str] = field(default_factory=set)
    first_call: set[str] = field(default_factory=set)
    frozen: set[str] = field(default_factory=set)
    constants: dict[str, Digest] | None = None


@contextmanager
def private_trials(module: nn.Module, batch: Batch) -> Iterator[TrialFindings]:
    """Let the block call a new ``module`` on private rows such as ``batch``, and undo what that changes.

    Yields:
        The findings, which are filled in when the block ends.
    """
    findings = TrialFindings()

    # Make the first call on made-up samples. `public` has the digest of each tensor that this call changes.
    rehearse = partial(_rehearse, module, batch)
    initial = ModuleState(module)
    with as_set_up(module, rehearse):
        rehearse()
        public = initial.changed()
        assigned = initial.assigned_attributes()
        initial.restore_values()
        del initial  # Only one copy of the model is held at a time.
    findings.frozen = {name for name, parameter in module.named_parameters() if not parameter.requires_grad}
    prepared = ModuleState(module)
    objects = ObjectState(module, light=True)

    yield findings

    # `private` has the digest of each tensor that the block's passes on private rows have changed.
    private = prepared.changed()
    findings.first_call = (public.keys() - private.keys()) | (assigned - prepared.assigned_attributes())
    overwrites_inputs = copies_inputs(module)
    prepared.restore()
    objects.restore()

    # What training writes to a trainable parameter is clipped with the update, or is checked by DP-SGD.
    trained = {name for name, parameter in module.named_parameters() if parameter.requires_grad}
    constants = {name: private[name] for name in private.keys() - trained}
    # Any other tensor leaks if its value depends on the input, or if the restore could not undo the change.
    findings.leaking = {name for name, digest in constants.items() if digest != public.get(name)}
    findings.leaking |= prepared.changed().keys()
    if constants and not findings.leaking:  # Every call writes the same values, as with a fixed mask.
        _rehearse(module, batch)
        prepared.restore_values(keep=constants)
        objects.restore()
    if overwrites_inputs:
        give_copies_of_inputs(module)


@contextmanager
def unguarded_trials(module: nn.Module, batch: Batch) -> Iterator[TrialFindings]:
    """Like :func:`private_trials`, but keep what the block writes, as a stored run's first session did.

    A tensor is leaking if made-up samples would have left it with another value.
    """
    findings = TrialFindings()
    initial = ModuleState(module)
    _rehearse(module, batch)
    public = initial.changed()
    initial.restore()
    initial = ModuleState(module)
    yield findings
    findings.leaking = {name for name, _ in public.items() ^ initial.changed().items()}


def _rehearse(module: nn.Module, like: Batch) -> None:
    """Call the module in training and in evaluation mode on made-up samples."""

    @torch.no_grad()
    def run(batch: Batch) -> None:
        modes = {layer: layer.training for layer in module.modules()}
        try:
            call = find_call(module, batch)
            trial_forward(module, batch.inputs, batch.targets, call)
            call(module.eval(), batch.inputs, batch.targets)
        finally:
            for layer, training in modes.items():
                layer.training = training

    run_on_public_batch(run, like)
