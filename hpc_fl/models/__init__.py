"""Built-in models, as functions ``(input_shape, classes, **options)`` that return a new ``nn.Module``.

``input_shape`` is the shape of one sample. For regression, pass ``classes=1`` and use float32 targets of
shape (n, 1). The parameters are drawn from torch's global generator, so seed it identically on every rank.
"""

from hpc_fl.models.cnn import cnn, lenet
from hpc_fl.models.ensemble import EnsembleModule
from hpc_fl.models.hidden import hidden_matrices
from hpc_fl.models.lstm import lstm
from hpc_fl.models.mlp import logistic, mlp
from hpc_fl.models.resnet import resnet18
from hpc_fl.models.towers import Towers, towers
from hpc_fl.models.transformer import transformer

Ensemble = EnsembleModule
"""The module of a run with ``strategy: ensemble``. ``Ensemble.load`` reads its file."""

__all__ = [
    "Ensemble",
    "EnsembleModule",
    "Towers",
    "cnn",
    "hidden_matrices",
    "lenet",
    "logistic",
    "lstm",
    "mlp",
    "resnet18",
    "towers",
    "transformer",
]
