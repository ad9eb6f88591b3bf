"""FedAvg and DiLoCo refuse master weights that undo their rounds, and nothing that only looks like them."""

from copy import deepcopy

import pytest
import torch
from torch import nn

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.errors import ModelError
from hpc_fl.optimizers import DiLoCo, FedAvg

STEPS = 8


class Separate:
    """The recipe of mixed precision: an optimiser of torch steps a float32 copy of each parameter."""

    def __init__(self, model):
        self.params = list(model.parameters())
        self.masters = [param.detach().float().clone() for param in self.params]
        self.optimizer = torch.optim.SGD(self.masters, 0.05)

    def step(self):
        for param, master in zip(self.params, self.masters, strict=True):
            master.grad = param.grad.float()
        self.optimizer.step()
        for param, master in zip(self.params, self.masters, strict=True):
            param.data.copy_(master)

    def adopt(self):
        for param, master in zip(self.params, self.masters, strict=True):
            master.copy_(param.detach())


class NewOptimizer(Separate):
    def step(self):
        self.optimizer = torch.optim.SGD(self.masters, 0.05)
        super().step()
        del self.optimizer


class AdoptsInHook(Separate):
    def __init__(self, model):
        super().__init__(model)
        self.optimizer.register_step_pre_hook(lambda *_: self.adopt())


class Flat:
    def __init__(self, model):
        self.params = list(model.parameters())
        self.master = nn.utils.parameters_to_vector(self.params).detach().float()
        self.optimizer = torch.optim.Adam([self.master], 0.05)

    def step(self):
        self.master.grad = torch.cat([param.grad.flatten() for param in self.params]).float()
        self.optimizer.step()
        parts = self.master.split([param.numel() for param in self.params])
        for param, part in zip(self.params, parts, strict=True):
            param.data.copy_(part.view_as(param))

    def adopt(self):
        self.master.copy_(nn.utils.parameters_to_vector(self.params).detach())


class InState(torch.optim.Optimizer):
    def __init__(self, model):
        super().__init__(model.parameters(), {})

    @torch.no_grad()
    def step(self):
        for param in self.param_groups[0]["params"]:
            self.state[param]["master"] = self.start(param) - 0.02 * param.grad
            param.copy_(self.state[param]["master"])

    def start(self, param):
        return self.state[param].get("master", param.float())

    def adopt(self):
        self.state.clear()


class AdoptsInStep(InState):
    def start(self, param):
        master = super().start(param)
        return torch.where(master.to(param.dtype) == param, master, param)


class Lookahead(InState):
    steps = 0

    @torch.no_grad()
    def step(self):
        self.steps += 1
        for param in self.param_groups[0]["params"]:
            slow = self.state[param].setdefault("slow", param.float())
            param.sub_(0.05 * param.grad)
            if self.steps % STEPS == 0:
                param.copy_(slow.lerp_(param.float(), 0.5))


def loss_of(model, rank):
    return (model(torch.eye(3, dtype=model.weight.dtype)).float() - 4 * rank).square().mean()


def outcomes(make_optimizer, method, *, adopts=False, dtype=torch.bfloat16, steps=STEPS):
    """Train two parties, and return each one's error or final weights."""
    torch.manual_seed(0)
    initial = nn.Linear(3, 2).to(dtype)

    def on_rank(transport):
        model = deepcopy(initial)
        optimizer = make_optimizer(model) if transport.rank else torch.optim.SGD(model.parameters(), 0.05)
        outer = FedAvg(model, transport) if method is FedAvg else DiLoCo(model, transport, every=steps)
        try:
            for step in range(1, 4 * steps + 1):
                model.zero_grad()
                loss_of(model, transport.rank).backward()
                optimizer.step()
                if method is DiLoCo:
                    outer.step()
                elif step % steps == 0:
                    outer.round()
                if adopts and transport.rank and step % steps == 0:
                    optimizer.adopt()
            outer.finish()
        except ModelError as error:
            return str(error)
        return model.weight

    return run_ranks(2, on_rank)


@pytest.mark.parametrize("method", [FedAvg, DiLoCo])
@pytest.mark.parametrize(
    ("masters", "dtype"),
    [
        (Separate, torch.bfloat16),
        (Separate, torch.float32),
        (Flat, torch.float16),
        (InState, torch.bfloat16),
    ],
)
def test_one_partys_master_weights_raise_on_all_ranks_unless_it_follows_the_advice(masters, dtype, method):
    for error in outcomes(masters, method, dtype=dtype):
        assert f"{method.__name__}: an optimiser keeps master weights" in error
    assert torch.equal(*outcomes(masters, method, adopts=True, dtype=dtype))


@pytest.mark.parametrize("method", [FedAvg, DiLoCo])
@pytest.mark.parametrize("masters", [Separate, Flat])
def test_master_weights_are_found_in_rounds_of_one_step(masters, method):
    assert "master weights" in outcomes(masters, method, steps=1)[0]
    assert torch.equal(*outcomes(masters, method, adopts=True, steps=1))


def test_master_weights_are_found_although_their_optimiser_is_gone():
    assert "master weights" in outcomes(NewOptimizer, FedAvg)[0]


@pytest.mark.parametrize("method", [FedAvg, DiLoCo])
@pytest.mark.parametrize("healthy", [AdoptsInHook, AdoptsInStep, Lookahead])
def test_an_optimiser_that_starts_from_the_rounds_result_is_not_refused(healthy, method):
    assert torch.equal(*outcomes(healthy, method))


@pytest.mark.parametrize("steps", [1, 3])
@pytest.mark.parametrize(("dtype", "pull"), [(torch.float32, 0), (torch.float32, 1), (torch.bfloat16, 0)])
def test_a_personal_model_that_is_only_copied_for_averaging_is_not_refused(dtype, pull, steps):
    initial = nn.Linear(3, 2)

    def on_rank(transport):
        shared = deepcopy(initial).to(dtype)
        personal = deepcopy(initial)
        optimizer = torch.optim.SGD(personal.parameters(), 0.05)
        federation = FedAvg(shared, transport)
        for _ in range(4):
            for _ in range(steps):
                optimizer.zero_grad()
                loss = loss_of(personal, transport.rank)
                if pull:  # The shared model gets gradients too.
                    pairs = zip(personal.parameters(), shared.parameters(), strict=True)
                    loss = loss + sum((first - second).square().sum() for first, second in pairs)
                loss.backward()
                optimizer.step()
            shared.load_state_dict(personal.state_dict())
            federation.round()
        return shared.weight

    assert torch.equal(*run_ranks(2, on_rank))
