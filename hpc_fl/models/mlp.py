"""A multi-layer perceptron, and logistic regression, which is one without hidden layers."""

from collections.abc import Sequence
from itertools import pairwise
from math import prod

from torch import nn

from hpc_fl.models.validation import check_outputs, check_widths


def mlp(input_shape: tuple[int, ...], classes: int, *, hidden: Sequence[int] = (64,)) -> nn.Module:
    """Build a multi-layer perceptron that flattens its input and has a ReLU after each hidden layer.

    Args:
        input_shape: The shape of one sample.
        classes: The number of outputs.
        hidden: The width of each hidden layer.

    Returns:
        A module that maps float32 (b, *input_shape) to logits (b, classes).

    Raises:
        ModelError: If ``classes`` or a width is less than 1.
    """
    check_outputs(classes)
    check_widths("hidden", hidden)
    widths = (prod(input_shape), *hidden)
    layers: list[nn.Module] = [nn.Flatten()]
    for inputs, outputs in pairwise(widths):
        layers += [nn.Linear(inputs, outputs), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(widths[-1], classes))


def logistic(input_shape: tuple[int, ...], classes: int) -> nn.Module:
    """Build a multinomial logistic regression, or a linear regression if ``classes`` is 1.

    Args:
        input_shape: The shape of one sample, which is flattened.
        classes: The number of outputs.
    """
    return mlp(input_shape, classes, hidden=())
