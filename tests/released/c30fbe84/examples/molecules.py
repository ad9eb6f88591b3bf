"""Four laboratories fit a force field to molecules of 2 to 7 atoms, with their own loop and evaluation.

python docs/examples/molecules.py
"""

from collections.abc import Callable

import torch
from torch import Tensor, nn

import hpc_fl

Molecules = dict[str, Tensor]


def energy_and_forces(pair_energy: Callable[[Tensor], Tensor], positions: Tensor, owner: Tensor) -> Molecules:
    """Sum the energies of all pairs in each molecule. ``owner`` (atoms,) names each atom's molecule."""
    positions = positions.detach().requires_grad_()
    first, second = (owner[:, None] == owner).triu(1).nonzero().T
    distances = (positions[first] - positions[second]).norm(dim=1, keepdim=True)
    energy = positions.new_zeros(int(owner[-1]) + 1).index_add(0, owner[first], pair_energy(distances)[:, 0])
    (gradient,) = torch.autograd.grad(energy.sum(), positions, create_graph=True)
    return {"energy": energy, "forces": -gradient}


class ForceField(nn.Module):
    """Learns the energy of a pair of atoms from their distance."""

    def __init__(self) -> None:
        super().__init__()
        self.pair_energy = nn.Sequential(nn.Linear(1, 32), nn.Tanh(), nn.Linear(32, 1))

    def forward(self, positions: Tensor, owner: Tensor) -> Molecules:
        return energy_and_forces(self.pair_energy, positions, owner)


def simulate(count: int, seed: int) -> list[Molecules]:
    """Return molecules whose atoms repel each other."""
    generator = torch.Generator().manual_seed(seed)
    molecules = []
    for atoms in torch.randint(2, 8, (count,), generator=generator).tolist():
        positions = torch.randn(atoms, 3, generator=generator)
        truth = energy_and_forces(lambda r: torch.exp(-r), positions, torch.zeros(atoms, dtype=torch.long))
        molecules.append({"positions": positions} | {name: value.detach() for name, value in truth.items()})
    return molecules


def collate(molecules: list[Molecules]) -> Molecules:
    """Concatenate the atoms of several molecules."""
    batch = {name: torch.cat([molecule[name] for molecule in molecules]) for name in molecules[0]}
    atoms = torch.tensor([len(molecule["positions"]) for molecule in molecules])
    return batch | {"owner": torch.repeat_interleave(atoms)}


def errors(model: nn.Module, batch: Molecules) -> tuple[Tensor, Tensor]:
    """Return the errors of the energies (molecules,) and of the forces (atoms, 3)."""
    predicted = model(batch["positions"], batch["owner"])
    return predicted["energy"] - batch["energy"], predicted["forces"] - batch["forces"]


def local(model: nn.Module, batches: hpc_fl.Batches, context: hpc_fl.LocalContext) -> Tensor:
    """Train one laboratory's model."""
    optimizer = context.optimizer(model.parameters())
    for batch in batches:
        energy_errors, force_errors = errors(model, batch)
        loss = energy_errors.square().mean() + 10 * force_errors.square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return loss


@torch.enable_grad()  # The forces are gradients.
def evaluate(model: nn.Module, batches: hpc_fl.EvaluationBatches, _context: object) -> dict[str, Tensor]:
    """Return the mean squared error of the energies, and the root mean squared error of the forces."""
    energy_errors, force_errors = [], []
    for batch in batches:
        of_energies, of_forces = errors(model, batch)
        energy_errors.append(of_energies.detach())
        force_errors.append(of_forces.detach())
    return {
        "loss": torch.cat(energy_errors).square().mean(),
        "force_error": torch.cat(force_errors).square().mean().sqrt(),
    }


laboratories = {f"lab{seed}": simulate(64, seed) for seed in range(4)}
data = hpc_fl.from_torch(laboratories, simulate(50, seed=4), collate_fn=collate)
training = {"epochs": 2, "batch_size": 8, "batches": "loader", "optimizer": {"name": "Adam", "lr": 0.01}}
config = hpc_fl.make_config({"rounds": 20, "training": training})
result = hpc_fl.train(config, model=ForceField, dataset=data, local=local, evaluate=evaluate)
print(f"force error {result.metrics['force_error']:.4f}")
