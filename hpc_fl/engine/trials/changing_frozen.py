"""Keeps a frozen parameter that ``forward`` changes from leaking between the parties of a rank.

Where a trial finds such a parameter, each party keeps its own, like a ``local`` buffer. Any other change is
detected in training, and is an error unless the run has a single party.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

import torch
from torch import nn

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.modes import Mode
from hpc_fl.core.flat import FlatModel
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.plan.data.data_privacy import is_protected
from hpc_fl.engine.trials.module import BuiltModule
from hpc_fl.errors import ModelError, few
from hpc_fl.models.state.frozen_writes import (
    FrozenWatch,
    changed_in_trial,
    frozen_parameters,
    overwritten_before_use,
)

_TRIAL_SAMPLES: Final = 4
"""More than the first trial had, so that a write that depends on the samples shows again."""
_ADVICE: Final = (
    "Make each such tensor, and any step counter, a buffer (register_buffer) with the rule local or mean in "
    "training.buffers. Under differential privacy, remove the write."
)


def with_changing_frozen(
    config: Config, built: BuiltModule, parties: Parties, world: Transport
) -> BuiltModule:
    """Add the frozen parameters that each party keeps to the trial's findings. Every rank must call this."""
    # The mean of the parties' own state is sent for testing, which a protected run must ask for by a rule.
    own_steps = config.training.local is not None or config.mode is Mode.VERTICAL
    if is_protected(config) or own_steps or len(parties.sizes) == 1:
        return built
    if not frozen_parameters(built.module):
        return built

    def forward(module: nn.Module) -> None:
        device = next(module.parameters()).device
        batch = example_of(parties.dataset.train, _TRIAL_SAMPLES, device)
        built.trial.call(module, batch.inputs, batch.targets)

    by_rank = allgather_json(world, sorted(changed_in_trial(built.module, forward)))
    names = frozenset[str]().union(*by_rank)
    if not config.parallel.splits:
        return replace(built, trial=replace(built.trial, changing=built.trial.changing | names))
    return replace(built, changing_frozen=names)  # Only a split without a trace keeps them apart.


def make_frozen_watch(
    model: FlatModel,
    store: PartyStore,
    *,
    refuses: bool,
    protected: bool,
    on_other_change: Callable[[str], None],
) -> FrozenWatch:
    """Build an executor's watch, which ``refuses`` a change that can leak.

    A ``protected`` run also refuses a change that a trial cannot judge, as its privacy depends on that.
    ``on_other_change`` gets the description of any other change that a later step may read.
    """

    def is_harmless(names: list[str]) -> bool | None:
        """Return whether the parameters are overwritten before they are read, or None if unknown."""
        batch = store.example(_TRIAL_SAMPLES)
        if batch is None:
            return None
        forward = partial(model.run, batch.inputs, batch.targets)
        return overwritten_before_use(model.module, model.share, names, forward)

    def is_on_several_ranks(names: list[str]) -> bool:
        present = [int(not model.module.get_parameter(name).is_meta) for name in names]
        return bool(model.share.together(torch.tensor(present)).max() > 1)

    def report(names: list[str]) -> None:
        change = f"training has changed the frozen parameter {few(names)}"
        harmless = is_harmless(names)
        can_leak = protected if harmless is None else not harmless
        if refuses and can_leak:
            raise ModelError(f"{change}, which would leak from each party of a rank into the next. {_ADVICE}")
        if refuses and is_on_several_ranks(names):
            raise ModelError(
                f"{change}, but a write does not reach the party's other ranks that use it. Set "
                "parallel.cuts so that one stage has all of its uses."
            )
        if not harmless:
            on_other_change(
                f"{change}. Each rank has its own value, which is neither averaged nor resumed. {_ADVICE}"
            )

    return FrozenWatch(model, report)
