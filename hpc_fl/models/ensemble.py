"""Many models as one, which gives the mean of their outputs or counts their votes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812

from hpc_fl.models.int8 import load_weights

Combine = Literal["mean", "vote"]


def ballot(outputs: Tensor, combine: Combine) -> Tensor:
    """What one model adds to the sum for ``outputs`` (..., C): themselves, or a 1 for the largest."""
    if combine == "mean":
        return outputs
    return F.one_hot(outputs.argmax(-1), outputs.shape[-1]).to(outputs.dtype)


def verdict(ballots: Tensor, members: int, combine: Combine) -> Tensor:
    """What so many ``members`` give together: the mean, or the logarithm of each class's share of the votes,
    each class having one more than were cast for it.
    """
    if combine == "mean":
        return ballots / members
    return ((ballots + 1) / (members + ballots.shape[-1])).log()


class EnsembleModule(nn.Module):
    """``members``: modules by name, of which each sees every sample."""

    def __init__(self, members: Mapping[str, nn.Module], combine: Combine = "mean") -> None:
        super().__init__()
        self.members = nn.ModuleDict(members)
        self.votes: Tensor
        self.register_buffer("votes", torch.tensor(combine == "vote"))

    def forward(self, x: Tensor) -> Tensor:
        combine: Combine = "vote" if self.votes else "mean"
        ballots = sum(ballot(member(x), combine) for member in self.members.values())
        assert isinstance(ballots, Tensor)
        return verdict(ballots, len(self.members), combine)

    @classmethod
    def load(cls, file: Path | str, make: Callable[[], nn.Module]) -> EnsembleModule:
        """What ``hpc-fl export`` has written; ``make`` gives a module like those that were trained."""
        state = load_weights(file)
        names = dict.fromkeys(key.split(".")[1] for key in state if key.startswith("members."))
        made = cls({name: make() for name in names})
        made.load_state_dict(state)
        return made
