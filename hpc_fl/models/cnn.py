"""Small convolutional networks."""

from collections.abc import Sequence
from itertools import pairwise

import torch
from torch import Tensor, nn

from hpc_fl.errors import ModelError
from hpc_fl.models.mlp import mlp
from hpc_fl.models.validation import check_image, check_outputs, check_widths


def cnn(
    input_shape: tuple[int, ...],
    classes: int,
    *,
    channels: Sequence[int] = (32, 64),
    kernel: int = 3,
    padding: int = 0,
    hidden: int = 128,
    dropout: float | Sequence[float] = 0.0,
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
        dropout: The dropout probability before the hidden layer and before the output layer, or one for each.

    Returns:
        A module whose output has the shape (b, classes).

    Raises:
        ModelError: If the samples are not images or are too small to pool, or an option is out of range.
    """
    check_image("cnn", input_shape)
    check_outputs(classes)
    check_widths("channels", channels)
    check_widths("kernel, hidden", (kernel, hidden))
    rates = dropout if isinstance(dropout, Sequence) else (dropout, dropout)
    if not channels or padding < 0 or len(rates) != 2 or not all(0 <= rate < 1 for rate in rates):
        raise ModelError(
            f"channels={list(channels)}, padding={padding}, dropout={dropout}: cnn needs channels, "
            "padding >= 0 and a dropout in [0, 1), or two"
        )
    height, width = (_pooled(size, len(channels), kernel, padding) for size in input_shape[1:])

    layers: list[nn.Module] = []
    for inputs, outputs in pairwise((input_shape[0], *channels)):
        layers += [nn.Conv2d(inputs, outputs, kernel, padding=padding), nn.ReLU()]
    layers.append(nn.MaxPool2d(2))

    hidden_dropout, output_dropout = ([nn.Dropout(rate)] if rate else [] for rate in rates)
    features = channels[-1] * height * width
    layers += [nn.Flatten(), *hidden_dropout, nn.Linear(features, hidden), nn.ReLU()]
    return nn.Sequential(*layers, *output_dropout, nn.Linear(hidden, classes))


def _pooled(size: int, convolutions: int, kernel: int, padding: int) -> int:
    """Return an image side's length after the convolutions and pooling; raise ModelError if it is 0."""
    lost = convolutions * (kernel - 1 - 2 * padding)
    if size - lost < 2:
        raise ModelError(
            f"cnn: {convolutions} convolutions of kernel={kernel}, padding={padding} leave {size - lost} of "
            f"{size} pixels, pooling needs 2: use images of {lost + 2} pixels a side or more, or more padding"
        )
    return (size - lost) // 2


def _channels_last(images: Tensor) -> Tensor:
    """Store images pixel by pixel, which makes pooling and convolutions of few channels faster on a CPU."""
    # contiguous() would keep the strides of a single channel, and vmap has no channels_last.
    return images.movedim(1, -1).clone(memory_format=torch.contiguous_format).movedim(-1, 1)


class _ChannelsLast(nn.Module):
    def forward(self, images: Tensor) -> Tensor:
        return _channels_last(images)


class FastCnn(nn.Sequential):
    """The layers of :func:`cnn`, which this class runs faster on a CPU. The results differ by rounding.

    Its feature maps and gradients are channels-last, which breaks code that calls ``view`` on them, and
    makes Opacus compute wrong gradients. So ``train`` uses it only for its own passes.
    """

    def forward(self, input: Tensor) -> Tensor:
        layers = list(self)
        # Pool before the last ReLU. The two commute, and the ReLU then has a quarter of the work.
        # The trace of a split keeps the layers' order, in which parallel.cuts names them.
        if not torch.compiler.is_compiling():
            pooling = next(place for place, layer in enumerate(layers) if isinstance(layer, nn.MaxPool2d))
            layers[pooling - 1], layers[pooling] = layers[pooling], layers[pooling - 1]

        outputs = _channels_last(input)
        for layer in layers:
            outputs = layer(outputs)
        return outputs


def without_fast_layout(module: nn.Module) -> nn.Module:
    """Return the layers of a :class:`FastCnn` in a plain ``nn.Sequential``, and any other module as it is."""
    if not isinstance(module, FastCnn):
        return module
    plain = nn.Sequential(*module)
    plain.training = module.training
    return plain


def lenet(
    input_shape: tuple[int, ...],
    classes: int,
    *,
    channels: Sequence[int] = (6, 16),
    kernel: int = 5,
    padding: int = 0,
    hidden: Sequence[int] = (120, 84),
) -> nn.Module:
    """Build a network that pools after every convolution, as most papers on federated learning do.

    The defaults give NIID-Bench's CNN. FedAvg's has ``channels=(32, 64), padding=2, hidden=(512,)``.

    Args:
        input_shape: The shape of one image: (channels, height, width).
        classes: The number of outputs.
        channels: The output channels of each convolution.
        kernel: The kernel size of the convolutions.
        padding: The zero padding of the convolutions.
        hidden: The widths of the hidden linear layers.

    Returns:
        A module whose output has the shape (b, classes).

    Raises:
        ModelError: If the samples are not images or are too small to pool, or an option is out of range.
    """
    check_image("lenet", input_shape)
    check_widths("channels, kernel", (*channels, kernel))

    inputs, height, width = input_shape
    layers = list[nn.Module]()
    for outputs in channels:
        # Pooling commutes with the ReLU, which then has a quarter of the work.
        layers += [nn.Conv2d(inputs, outputs, kernel, padding=padding), nn.MaxPool2d(2), nn.ReLU()]
        inputs = outputs
        height = _pooled(height, 1, kernel, padding)
        width = _pooled(width, 1, kernel, padding)
    return nn.Sequential(_ChannelsLast(), *layers, mlp((inputs, height, width), classes, hidden=hidden))
