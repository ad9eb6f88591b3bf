"""An ensemble of models that averages their outputs or counts their votes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812

from hpc_fl.core.forward import logits_of
from hpc_fl.models.int8 import load_weights

Combine = Literal["mean", "vote"]


def member_contribution(outputs: Tensor, combine: Combine) -> Tensor:
    """Return one member's contribution: its ``outputs`` (..., C), or their one-hot argmax for "vote"."""
    if combine == "mean":
        return outputs
    return F.one_hot(outputs.argmax(-1), outputs.shape[-1]).to(outputs.dtype)


def combine_contributions(ballots: Tensor, members: int, combine: Combine) -> Tensor:
    """Turn the sum of all members' contributions into the ensemble's output.

    This is the mean output, or for "vote" the logarithm of each class's vote share with add-one smoothing.
    """
    if combine == "mean":
        return ballots / members
    return ((ballots + 1) / (members + ballots.shape[-1])).log()


class EnsembleModule(nn.Module):
    """A module that runs every member on the input and combines their outputs.

    Args:
        members: The member modules by name.
        combine: "mean" averages the outputs. "vote" returns the logarithm of each class's share of the votes,
            with add-one smoothing.
    """

    def __init__(self, members: Mapping[str, nn.Module], combine: Combine = "mean") -> None:
        super().__init__()
        self.members = nn.ModuleDict(members)
        self.votes: Tensor
        self.register_buffer("votes", torch.tensor(combine == "vote"))

    def forward(self, *arguments: Any, **keywords: Any) -> Tensor:
        combine: Combine = "vote" if self.votes else "mean"
        outputs = (logits_of(member(*arguments, **keywords)) for member in self.members.values())
        ballots = sum(member_contribution(output, combine) for output in outputs)
        assert isinstance(ballots, Tensor)
        return combine_contributions(ballots, len(self.members), combine)

    @classmethod
    def load(cls, file: Path | str, make: Callable[[], nn.Module]) -> EnsembleModule:
        """Load an ensemble that ``hpc-fl export`` wrote.

        Args:
            file: The exported file.
            make: A function that builds one member with the architecture that was trained.
        """
        state = load_weights(file)
        names = dict.fromkeys(key.split(".")[1] for key in state if key.startswith("members."))
        ensemble = cls({name: make() for name in names})
        ensemble.load_state_dict(state)
        return ensemble
