"""Ensemble distillation: the averaged model is trained to match the ensemble of the parties' models.

Sun, Chen, Bian, Liu, Liu: Ensemble-Compression: A New Method for Parallel Training of Deep Neural Networks,
ECML PKDD 2017, distil on the parties' own samples. Lin, Kong, Stich, Jaggi: Ensemble Distillation for Robust
Model Fusion in Federated Learning, NeurIPS 2020, algorithm 1, distil on shared unlabelled samples. The
distillation itself is in :mod:`hpc_fl.engine.callbacks.distillation`.
"""

from dataclasses import dataclass

from hpc_fl.strategies.fedavg import FedAvg
from hpc_fl.strategies.specs import DistilSpec


@dataclass(frozen=True)
class Distil(DistilSpec, FedAvg):
    """FedAvg followed by distillation from the parties' models.

    Attributes:
        steps: Distillation steps per round, taken with the local optimiser.
        temperature: The softmax temperature.
        shared: Files (.npy, or .npz with x) of unlabelled samples that all ranks have. None uses the parties'
            own samples, and then every model is sent to every rank.
    """
