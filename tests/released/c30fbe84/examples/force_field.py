"""Four laboratories fit one force field, whose forces are the negative gradient of a learnt energy.

python docs/examples/force_field.py
"""

import torch
from torch import Tensor, nn

import hpc_fl

torch.set_default_dtype(torch.float64)


class ForceField(nn.Module):
    """Returns a particle's energy and the three components of the force on it."""

    def __init__(self) -> None:
        super().__init__()
        self.energy = nn.Sequential(nn.Linear(3, 64), nn.SiLU(), nn.Linear(64, 1))

    def forward(self, positions: Tensor) -> Tensor:
        energy = self.energy(positions.requires_grad_())
        (gradient,) = torch.autograd.grad(energy.sum(), positions, create_graph=self.training)
        return torch.cat([energy, -gradient], dim=1)


x = torch.randn(1200, 3, generator=torch.Generator().manual_seed(0))
total_energy = x.square().sum(1, keepdim=True) / 2 - 3e7
offset = total_energy[:1000].mean()  # At 3e7, float32 has steps of 2.
y = torch.cat([total_energy - offset, -x], dim=1)

data = hpc_fl.from_arrays("well", x[:1000], y[:1000], x[1000:], y[1000:])
training = {"epochs": 2, "optimizer": {"name": "Adam", "lr": 0.01}}
config = hpc_fl.make_config({"rounds": 10, "parties": 4, "partition": "shuffle", "training": training})
result = hpc_fl.train(config, model=ForceField, dataset=data)
print(f"mean squared error {result.loss:.4f}")
