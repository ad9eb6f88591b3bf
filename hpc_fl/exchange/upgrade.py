"""Upgrades the oscillation guards that earlier releases saved to today's layout."""

from collections.abc import Mapping
from typing import Final

import torch
from torch import Tensor

from hpc_fl.exchange.oscillation import RESIDUAL_DAMPING

_FORMAT_7_NUMBERS: Final = 5
_NUMBERS: Final = 11
_SUMS: Final = 3 * 1021
"""From format 8 on, the state of an oscillation guard has these numbers, followed by these sums."""


def upgrade_guards(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return ``state`` with each oscillation guard in today's layout, whatever its prefix."""
    upgraded = dict(state)
    for name, entry in state.items():
        if name.rpartition(".")[2] == "oscillation":
            upgraded[name] = _upgrade_guard(entry)
    return upgraded


def _upgrade_guard(entry: Tensor) -> Tensor:
    """Keep the damping and any sums of a guard from the releases whose run folders had format 7 or 8."""
    stored = entry.tolist()
    is_format_7 = len(stored) == _FORMAT_7_NUMBERS
    if not (is_format_7 or stored[6]):  # Today's layout has a zero in place 6, and format 8 never does.
        return entry

    was_damped = stored[1] >= 3  # Those guards acted after three long aggregates in a row.
    damping = 1.0
    if was_damped:
        damping = RESIDUAL_DAMPING if is_format_7 else stored[8]
    sums = stored[_NUMBERS:] or [0.0] * _SUMS
    # The first aggregates are unknown, so only twice the latest length counts as growth.
    numbers = [0, was_damped, 0, 0, 2 * stored[2], 0, 0, 0, damping, 0, 0]
    return torch.tensor([*numbers, *sums], dtype=torch.float64, device="cpu")
