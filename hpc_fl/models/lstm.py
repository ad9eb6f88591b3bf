"""The character LSTM of McMahan et al., 2017, and of Reddi et al., Adaptive federated optimization, 2021."""

import torch
from torch import Tensor, nn
from torch.nn import functional

from hpc_fl.errors import ModelError
from hpc_fl.models.validation import check_outputs, check_widths


def lstm(
    input_shape: tuple[int, ...],
    classes: int,
    *,
    embedding: int = 8,
    width: int = 256,
    depth: int = 2,
    per_position: bool = True,
) -> nn.Module:
    """Build an embedding, stacked LSTM layers and a linear layer that predict the next token.

    Args:
        input_shape: The shape of one sample: (length,).
        classes: The number of distinct tokens.
        embedding: The embedding dimension.
        width: The hidden size of each layer.
        depth: The number of LSTM layers.
        per_position: Predict after every token, and not only after the last. A run follows its targets.

    Returns:
        A module that maps int64 tokens (b, T) to logits (b, T, classes), or else (b, classes).

    Raises:
        ModelError: If the samples are not sequences, or a size is less than 1.
    """
    if len(input_shape) != 1:
        raise ModelError(f"lstm takes tokens of shape (length,), not samples of shape {input_shape}")
    check_outputs(classes)
    check_widths("embedding, width, depth", (embedding, width, depth))
    return _NextToken(classes, embedding, width, depth, per_position)


class _NextToken(nn.Module):
    def __init__(self, classes: int, embedding: int, width: int, depth: int, per_position: bool) -> None:
        super().__init__()
        self.embedding = nn.Embedding(classes, embedding)
        self.lstm = nn.LSTM(embedding, width, depth, batch_first=True)
        self.output = nn.Linear(width, classes)
        self.per_position = per_position

    def forward(self, tokens: Tensor) -> Tensor:
        states = self.embedding(tokens)
        if torch._C._are_functorch_transforms_active():  # vmap has no rule for torch's fused LSTM.
            for weights in self.lstm.all_weights:
                states = _unrolled(states, *weights)
        else:
            states = self.lstm(states)[0]
        logits: Tensor = self.output(states if self.per_position else states[:, -1])
        return logits


def _unrolled(x: Tensor, weight_ih: Tensor, weight_hh: Tensor, bias_ih: Tensor, bias_hh: Tensor) -> Tensor:
    """Return the hidden states (b, T, width) of one layer of ``nn.LSTM``, a position at a time."""
    hidden = cell = x.new_zeros(len(x), weight_hh.shape[1])
    states = []
    for input_term in functional.linear(x, weight_ih, bias_ih + bias_hh).unbind(1):
        gates = input_term + functional.linear(hidden, weight_hh)
        input_gate, forget_gate, candidate, output_gate = gates.chunk(4, dim=1)
        cell = forget_gate.sigmoid() * cell + input_gate.sigmoid() * candidate.tanh()
        hidden = output_gate.sigmoid() * cell.tanh()
        states.append(hidden)
    return torch.stack(states, dim=1)
