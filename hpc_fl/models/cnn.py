"""A small convolutional network: convolutions, one pooling, one hidden layer."""

from collections.abc import Sequence
from itertools import pairwise

from torch import nn

from hpc_fl.errors import ModelError
from hpc_fl.models.checks import check_image, check_outputs, check_widths


def cnn(
    input_shape: tuple[int, ...],
    classes: int,
    *,
    channels: Sequence[int] = (32, 64),
    kernel: int = 3,
    padding: int = 0,
    hidden: int = 128,
    dropout: float = 0.0,
) -> nn.Module:
    """Build a small convolutional network that maps images (b, channels, height, width) to logits.

    The layers are a convolution and a ReLU for each of ``channels``, 2x2 max-pooling, one hidden layer with a
    ReLU, and the output layer.

    Args:
        input_shape: The shape of one image: (channels, height, width).
        classes: The number of outputs.
        channels: The output channels of each convolution.
        kernel: The kernel size of the convolutions.
        padding: The zero padding of the convolutions.
        hidden: The width of the hidden layer.
        dropout: The dropout probability before the hidden layer and before the output layer.

    Returns:
        A module whose output has the shape (b, classes).

    Raises:
        ModelError: If the samples are not images or are too small to pool, or an option is out of range.
    """
    check_image("cnn", input_shape)
    check_outputs(classes)
    check_widths("channels", channels)
    check_widths("kernel, hidden", (kernel, hidden))
    if not channels or padding < 0 or not 0 <= dropout < 1:
        raise ModelError(
            f"channels={list(channels)}, padding={padding}, dropout={dropout}: cnn needs channels, "
            "padding >= 0 and a dropout in [0, 1)"
        )
    height, width = (_pooled(size, len(channels), kernel, padding) for size in input_shape[1:])
    layers: list[nn.Module] = []
    for inputs, outputs in pairwise((input_shape[0], *channels)):
        layers += [nn.Conv2d(inputs, outputs, kernel, padding=padding), nn.ReLU()]
    drop = [nn.Dropout(dropout)] if dropout else []
    features = channels[-1] * height * width
    layers += [nn.MaxPool2d(2), nn.Flatten(), *drop, nn.Linear(features, hidden), nn.ReLU()]
    return nn.Sequential(*layers, *drop, nn.Linear(hidden, classes))


def _pooled(size: int, convolutions: int, kernel: int, padding: int) -> int:
    """Return an image side's length after the convolutions and pooling; raise ModelError if it is 0."""
    lost = convolutions * (kernel - 1 - 2 * padding)
    if size - lost < 2:
        raise ModelError(
            f"cnn: {convolutions} convolutions of kernel={kernel}, padding={padding} leave {size - lost} of "
            f"{size} pixels, pooling needs 2: use images of {lost + 2} pixels a side or more, or more padding"
        )
    return (size - lost) // 2
