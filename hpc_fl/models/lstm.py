"""The character LSTM of McMahan et al., 2017, and of Reddi et al., Adaptive federated optimization, 2021."""

from torch import Tensor, nn

from hpc_fl.errors import ModelError
from hpc_fl.models.checks import check_outputs, check_widths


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
        states, _ = self.lstm(self.embedding(tokens))
        logits: Tensor = self.output(states if self.per_position else states[:, -1])
        return logits
