"""Models: functions (input_shape, classes, **options) -> nn.Module with freshly drawn parameters.

input_shape is the shape of one sample's x. For a regression pass classes=1 and use float32 targets of shape
(n, 1). The parameters come from torch's global generator: seed it before, the same on every rank.
"""

from hpc_fl.models.cnn import cnn as cnn
from hpc_fl.models.ensemble import EnsembleModule as EnsembleModule
from hpc_fl.models.hidden import hidden_matrices as hidden_matrices
from hpc_fl.models.mlp import logistic as logistic
from hpc_fl.models.mlp import mlp as mlp
from hpc_fl.models.resnet import resnet18 as resnet18
from hpc_fl.models.towers import Towers as Towers
from hpc_fl.models.towers import towers as towers
from hpc_fl.models.transformer import transformer as transformer
