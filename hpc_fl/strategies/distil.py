"""Distillation: the mean of parties' models learns to answer as all of them do together.

Sun, Chen, Bian, Liu, Liu: Ensemble-Compression: A New Method for Parallel Training of Deep Neural Networks,
ECML PKDD 2017, where parties' own samples get the ensemble's answers. Lin, Kong, Stich, Jaggi: Ensemble
Distillation for Robust Model Fusion in Federated Learning, NeurIPS 2020, algorithm 1, where others that
everybody has get them. What it does after the parameters are averaged is in
:mod:`hpc_fl.rounds.callbacks.distillation`.
"""

from dataclasses import dataclass

from hpc_fl.strategies.fedavg import FedAvg
from hpc_fl.strategies.specs import DistilSpec


@dataclass(frozen=True)
class Distil(DistilSpec, FedAvg):
    """``steps`` with the local optimiser on ``temperature``-softened answers. ``shared``: the samples' files
    (.npy, or .npz with x); None: the parties' own samples, for which every model goes to every rank.
    """
