"""HeteroFL: a weak party trains only the first hidden units, and each weight is averaged over its holders.

Diao, Ding and Tarokh, "HeteroFL: Computation and Communication Efficient Federated Learning for Heterogeneous
Clients", ICLR 2021, Algorithm 1.
Simplified: the model has no static BatchNorm, and the loss does not mask absent classes. A narrow party still
exchanges a whole update, with zeros for the units that it lacks.

    python docs/examples/methods/heterofl.py
"""

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, linear

import hpc_fl

FULL_WIDTH = 64
WIDTHS = (64, 32, 16)  # The parties take these in turn.
SETTINGS = {
    "name": "heterofl",
    "rounds": 25,
    "data": "digits",
    "strategy": {"name": "fedavg", "weighting": "equal"},
    "training": {"epochs": 2, "optimizer": {"lr": 0.3}},
    "evaluate": {"parties": False},
}


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.hidden = nn.Linear(64, FULL_WIDTH)
        self.head = nn.Linear(FULL_WIDTH, 10)

    def forward(self, x: Tensor, width: int = FULL_WIDTH) -> Tensor:
        units = linear(x.flatten(1), self.hidden.weight[:width], self.hidden.bias[:width])
        # The paper's scaler: fewer units must give sums of the full model's size.
        units = (units * FULL_WIDTH / width).relu()
        return linear(units, self.head.weight[:, :width], self.head.bias)


def local(model: nn.Module, batches: hpc_fl.Batches, context: hpc_fl.LocalContext) -> Any:
    width = WIDTHS[context.party % len(WIDTHS)]
    optimizer = context.optimizer(model.parameters())  # Weight decay would also change the other units.
    for x, y in batches:
        loss = cross_entropy(model(x, width), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    context.send["width"] = width
    return loss


@torch.no_grad()
def server(model: nn.Module, messages: dict[int, Any], context: hpc_fl.ServerContext) -> None:
    holders = torch.zeros(FULL_WIDTH, device=context.device)
    for message in messages.values():
        holders[: message["width"]] += 1
    # The mean is over all parties, and those that lack a unit have added zero updates to it.
    by_unit = len(messages) / holders.clamp(min=1)
    factors = {"hidden.weight": by_unit[:, None], "hidden.bias": by_unit, "head.weight": by_unit}
    for name, factor in factors.items():
        mean = model.get_parameter(name)
        mean.copy_(context.previous[name].lerp(mean, factor))


if __name__ == "__main__":
    result = hpc_fl.train(hpc_fl.make_config(SETTINGS), model=Network, local=local, server=server)
    if result.rank == 0:
        print(f"accuracy of the global model: {result.accuracy:.3f}")
