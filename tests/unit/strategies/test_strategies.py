"""Server steps against their formulas, written out in float64."""

from pathlib import Path

import numpy as np
import pytest
import torch
from laws.training_laws import params_of, run

from hpc_fl.comm.threads.transport import solo
from hpc_fl.strategies import FedAdagrad, FedAdam, FedAvg, FedAvgM, FedSGD, FedYogi, Strategy

N, ROUNDS = 11, 5
CPU = torch.device("cpu")


def play(strategy: Strategy) -> tuple[torch.Tensor, list[torch.Tensor]]:
    """The parameters after some rounds of random updates, starting from zero; and the updates."""
    rng = torch.Generator().manual_seed(0)
    params = torch.zeros(N)
    state = strategy.init(N, CPU)
    updates = []
    for _ in range(ROUNDS):
        updates.append(torch.randn(N, generator=rng))
        strategy.apply(params, {"update": updates[-1].clone()}, state)
    return params, [u.double() for u in updates]


def test_fedavg_adds_the_mean() -> None:
    params, updates = play(FedAvg(lr=0.5))
    torch.testing.assert_close(
        params.double(), 0.5 * sum(updates, torch.zeros(N).double()), rtol=1e-5, atol=1e-6
    )


def test_fedavgm_has_heavy_ball_momentum() -> None:
    params, updates = play(FedAvgM(lr=0.5, momentum=0.8))
    x = m = torch.zeros(N).double()
    for u in updates:
        m = 0.8 * m + u
        x = x + 0.5 * m
    torch.testing.assert_close(params.double(), x, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_fedsgd_is_torchs_sgd_on_the_mean_gradient(momentum: float) -> None:
    params, updates = play(FedSGD(lr=0.3, momentum=momentum, weight_decay=0.1))
    reference = torch.nn.Parameter(torch.zeros(N).double())
    optimizer = torch.optim.SGD([reference], lr=0.3, momentum=momentum, weight_decay=0.1)
    for u in updates:
        reference.grad = -u
        optimizer.step()
    torch.testing.assert_close(params.double(), reference.detach(), rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("kind", [FedAdam, FedYogi, FedAdagrad])
def test_the_adaptive_ones_are_algorithm_2_of_reddi_et_al(
    kind: type[FedAdam] | type[FedYogi] | type[FedAdagrad],
) -> None:
    params, updates = play(kind(lr=0.1, beta1=0.8, tau=0.01))
    x = m = torch.zeros(N).double()
    v = torch.full((N,), 0.01**2).double()
    for d in updates:
        m = 0.8 * m + 0.2 * d
        rules = {
            FedAdam: 0.99 * v + 0.01 * d * d,
            FedYogi: v - 0.01 * d * d * torch.sign(v - d * d),
            FedAdagrad: v + d * d,
        }
        v = rules[kind]
        x = x + 0.1 * m / (v.sqrt() + 0.01)
    torch.testing.assert_close(params.double(), x, rtol=1e-4, atol=1e-5)


class Unused(torch.nn.Linear):
    """With a parameter that no sample gets to."""

    def __init__(self) -> None:
        super().__init__(5, 3)
        self.unused = torch.nn.Parameter(torch.ones(2))


def test_fedsgd_skips_elements_without_a_gradient(tmp_path: Path) -> None:
    strategy = {"name": "fedsgd", "weight_decay": 0.1, "momentum": 0.9}
    session = run(solo(), tmp_path / "run", strategy=strategy, model=f"{__name__}:Unused")
    assert session.context.model.module.get_parameter("unused").tolist() == [1.0, 1.0]


def test_weighting_uses_samples_or_equal_weights() -> None:
    samples = np.array([3, 0, 5])
    assert FedAvg().weights(samples).tolist() == [3, 0, 5]
    assert FedAvg(weighting="equal").weights(samples).tolist() == [1, 0, 1]


@pytest.mark.parametrize("executor", ["loop", "vmap"])
def test_fedprox_with_mu_0_is_fedavg_to_the_bit(executor: str, tmp_path: Path) -> None:
    training = {"epochs": 2, "batch_size": 8, "executor": executor}
    found = [
        params_of(run(solo(), tmp_path / str(number), rounds=2, training=training, strategy=strategy))
        for number, strategy in enumerate(
            ("fedavg", {"name": "fedprox", "mu": 0}, {"name": "fedprox", "mu": 5})
        )
    ]
    assert torch.equal(found[0], found[1])
    assert not torch.allclose(found[0], found[2], atol=1e-3)


def test_scaffold_option_1_takes_the_full_gradient_of_stragglers_too(tmp_path: Path) -> None:
    """After one round, the server's variate is the mean gradient at the initial model."""
    variates = []
    for stragglers in (0.0, 0.9):
        training = {"epochs": 1, "batch_size": 4, "executor": "loop", "stragglers": stragglers}
        strategy = {"name": "scaffold", "option": 1}
        session = run(solo(), tmp_path / str(stragglers), rounds=1, strategy=strategy, training=training)
        shared = session.federation.rounds.state().shared
        variates.append(next(tensor for name, tensor in shared.items() if name.endswith("variate")))
    torch.testing.assert_close(*variates)
