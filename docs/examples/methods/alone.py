"""Training alone: every party trains a model of its own, and nothing is exchanged.

This is the baseline that a personalised method must beat. It is called "Separate" in Huang et al.,
"Personalized Cross-Silo Federated Learning on Non-IID Data", AAAI 2021. The built-in loop is enough for it.

    python docs/examples/methods/alone.py
"""

from torch import nn

import hpc_fl

SETTINGS = {
    "name": "alone",
    "rounds": 15,
    "data": "digits",
    "training": {"personal": ["*"], "epochs": 2, "optimizer": {"lr": 0.3}},
    "evaluate": {"holdout": 0.25},  # Each party is scored on a quarter of its own samples.
}


def network() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


if __name__ == "__main__":
    result = hpc_fl.train(hpc_fl.make_config(SETTINGS), model=network)
    if result.rank == 0:
        print(f"accuracy of the parties' own models: {result.accuracy:.3f}")
