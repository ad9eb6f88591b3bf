"""Models for vertical federated learning: one tower per party, and a top model on the sum of their outputs.

::

    party 0's features -> tower 0 --+
                                    sum -> top -> outputs
    party 1's features -> tower 1 --+

Vepakomma, Gupta, Swedish, Raskar: Split Learning for Health, 2018.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import deepcopy

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from hpc_fl.errors import ModelError
from hpc_fl.models.mlp import mlp
from hpc_fl.models.validation import check_outputs, check_widths, linear_layer

Columns = NDArray[np.int64]
"""The indices of features in a flattened sample."""


class Towers(nn.Module):
    """A split model for vertical federated learning: ``top(sum of tower(party's features))``.

    Args:
        columns: The indices of each party's features.
        towers: One module per party, which maps (b, its features) to (b, width).
        top: A module that maps the sum (b, width) to the outputs.

    Raises:
        ModelError: If the modules share parameters, or the number of towers is not the number of parties.
    """

    def __init__(self, columns: Sequence[Columns], towers: Iterable[nn.Module], top: nn.Module) -> None:
        super().__init__()
        self.columns = columns
        self.towers = nn.ModuleList(towers)
        self.top = top
        if len(self.towers) != len(columns):
            raise ModelError(f"{len(self.towers)} towers for {len(columns)} parties: expected one for each")
        parts = [set(part.parameters()) for part in (*self.towers, top)]
        if len(set[object]().union(*parts)) < sum(map(len, parts)):
            raise ModelError(
                "towers and top share parameters, but different parties train them: give each its own"
            )

    def forward(self, x: Tensor) -> Tensor:
        x = x.flatten(1)
        pairs = zip(self.towers, self.columns, strict=True)
        outputs: Tensor = self.top(torch.stack([tower(x[:, columns]) for tower, columns in pairs]).sum(0))
        return outputs

    def tower(self, party: int, columns: Columns) -> nn.Module:
        """Return a copy of a party's tower."""
        return deepcopy(self.towers[party])

    def own_top(self) -> nn.Module:
        """Return a copy of the top model."""
        return deepcopy(self.top)

    def put(self, party: int, columns: Columns, tower: nn.Module) -> None:
        """Load the weights of ``tower`` into this model's tower for ``party``."""
        self.towers[party].load_state_dict(tower.state_dict())

    def put_top(self, top: nn.Module) -> None:
        """Load the weights of ``top`` into this model's top."""
        self.top.load_state_dict(top.state_dict())


class LinearTowers:
    """A linear layer with the interface of :class:`Towers`: weight columns are towers, the bias is the top.

    The towers and the top are float64.
    """

    def __init__(self, layer: nn.Linear) -> None:
        self._layer = layer

    def tower(self, party: int, columns: Columns) -> nn.Module:
        """Return a bias-free linear layer with a copy of the weights of ``columns``."""
        layer = nn.Linear(len(columns), self._layer.out_features, bias=False, dtype=torch.float64)
        layer.weight.data = self._layer.weight.detach()[:, columns].double()
        return layer.requires_grad_(self._layer.weight.requires_grad)

    def own_top(self) -> nn.Module:
        """Return a module that adds a copy of the bias, or the identity if there is no bias."""
        return nn.Identity() if self._layer.bias is None else _Bias(self._layer.bias)

    @torch.no_grad()
    def put(self, party: int, columns: Columns, tower: nn.Module) -> None:
        """Copy the weights of ``tower`` into the layer's ``columns``."""
        self._layer.weight[:, columns] = tower.get_parameter("weight").to(self._layer.weight)

    @torch.no_grad()
    def put_top(self, top: nn.Module) -> None:
        """Copy the bias of ``top`` into the layer."""
        if self._layer.bias is not None:
            self._layer.bias.copy_(top.get_parameter("bias"))


class _Bias(nn.Module):
    def __init__(self, bias: nn.Parameter) -> None:
        super().__init__()
        self.bias = nn.Parameter(bias.detach().double().clone(), requires_grad=bias.requires_grad)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.bias


def as_towers(module: nn.Module) -> Towers | LinearTowers:
    """Return a Towers module as it is, or wrap a linear model; raise ModelError for any other module."""
    if isinstance(module, Towers):
        return module
    return LinearTowers(linear_layer(module, "partition: vertical without model: towers"))


def towers(
    input_shape: tuple[int, ...],  # noqa: ARG001 - the columns give the input sizes
    classes: int,
    *,
    columns: Sequence[Columns] | None,
    hidden: Sequence[int] = (32,),
    width: int = 16,
    top: Sequence[int] = (),
) -> Towers:
    """Build a :class:`Towers` model of multi-layer perceptrons for vertical federated learning.

    Args:
        input_shape: Unused; ``columns`` gives the input sizes.
        classes: The number of outputs.
        columns: The indices of each party's features, from the vertical partition.
        hidden: The widths of the hidden layers in each tower.
        width: The width of each tower's output.
        top: The widths of the hidden layers after the sum.

    Raises:
        ModelError: If ``columns`` is None, or a size is less than 1.
    """
    check_outputs(classes)
    check_widths("width", [width])
    if columns is None:
        raise ModelError(
            "model: towers is for partition: vertical, in which parties have features of their own"
        )
    party_towers = [mlp((len(features),), width, hidden=hidden) for features in columns]
    return Towers(columns, party_towers, nn.Sequential(nn.ReLU(), mlp((width,), classes, hidden=top)))
