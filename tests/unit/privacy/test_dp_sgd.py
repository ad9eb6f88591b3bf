"""The DP-SGD executor: its batches, its noise, and the calls that it records."""

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from hpc_fl.core.flat import FlatModel
from hpc_fl.data import PartyStore
from hpc_fl.privacy.batches import PoissonSampler
from hpc_fl.privacy.dp_sgd import DpSgd, PrivateBackward, PrivateExecutor
from hpc_fl.privacy.record import Event, PrivacyRecord
from hpc_fl.training.batching.batches import LocalSteps
from hpc_fl.training.executor import LocalBuffers, LocalWork
from hpc_fl.training.executors.whole_gradient import WholeGradients, frozen_epoch
from hpc_fl.training.objectives.losses import IGNORED, LOSSES, CustomLoss
from hpc_fl.training.optim import OptimizerSpec

SAMPLES = 20
POISSON = DpSgd(1.0, 2.0, "poisson")
SHUFFLE = DpSgd(1.0, 2.0)


class Trainer:
    """One party of ``SAMPLES`` samples, whose first feature is the sample's index."""

    def __init__(self, settings, steps, optimizer=None, module=None, loss=LOSSES["cross_entropy"], y=None):
        torch.manual_seed(0)
        x = torch.cat([torch.arange(SAMPLES)[:, None], torch.randn(SAMPLES, 3)], 1)
        store = PartyStore(x, torch.arange(SAMPLES) % 2 if y is None else y, [0], [SAMPLES])
        self.model = FlatModel(module or nn.Linear(4, 2))
        self.record = PrivacyRecord()
        self.work = LocalWork(steps, optimizer or OptimizerSpec("SGD", {"lr": 1.0}), loss, seed=0)
        self.make = lambda work: PrivateExecutor(
            self.model, store, work, LocalBuffers(self.model), settings, self.record
        )
        self.executor, self.received = self.make(self.work), self.model.values.clone()
        ((_, self.event, self.forecast),) = settings.round_costs(self.work, np.array([SAMPLES]), [0])

    def train(self):
        (trained,) = self.executor.train([0], self.received, 0)
        return replace(trained, update=trained.update.clone())

    @property
    def recorded(self):
        assert set(self.record.calls()) == {(0, self.event)}
        return self.record.calls()[0, self.event]


@pytest.fixture
def batches(monkeypatch):
    """The sample indices of every noisy gradient."""
    seen = []
    call = PrivateBackward._chunks

    def watching(self, x, y, around_pass):
        seen.append(x[:, 0].long().tolist())
        return call(self, x, y, around_pass)

    monkeypatch.setattr(PrivateBackward, "_chunks", watching)
    return seen


def most_uses(batches):
    return max(Counter(index for batch in batches for index in batch).values())


@pytest.mark.parametrize(("samples", "expected"), [(1, 1), (2, 1), (10, 3), (30, 29), (3000, 1500)])
def test_poisson_batches_include_each_sample_independently(samples, expected):
    draws = 2000
    rate = expected / samples
    sampler = PoissonSampler(samples, expected)
    included = np.zeros((draws, samples))
    for row in included:
        np.add.at(row, sampler.draw(0).rows.numpy(), 1)
    variance = rate * (1 - rate)
    assert included.max() == 1
    assert np.abs(included.mean(0) - rate).max() <= 7 * np.sqrt(variance / draws)
    assert included.sum(1).var() == pytest.approx(samples * variance, rel=0.25)
    assert abs(((included[1:] - rate) * (included[:-1] - rate)).mean()) <= 7 * variance / np.sqrt(draws)


def test_poisson_batches_do_not_follow_from_the_seed(batches):
    for _ in range(2):
        Trainer(POISSON, LocalSteps(5, steps=10)).train()
    assert batches[:10] != batches[10:]


def test_dropout_masks_do_not_follow_from_the_seed():
    def update():
        module = nn.Sequential(nn.Linear(4, 64), nn.Dropout(), nn.Linear(64, 2))
        trainer = Trainer(DpSgd(1.0, 1e-9, "poisson"), LocalSteps(None), module=module)
        trainer.received.fill_(0.01)
        return trainer.train().update

    assert (update() - update()).abs().max() > 1e-5


def test_empty_poisson_batches_get_noise_and_are_charged(batches):
    module = nn.Linear(4, 2)
    module.idle = nn.Parameter(torch.zeros(5000))
    trainer = Trainer(POISSON, LocalSteps(1, steps=64), module=module)
    trained = trainer.train()
    assert batches.count([]) > 0
    assert trained.loss.isfinite().all()
    assert trainer.event == Event("sample", 2.0, rate=1 / SAMPLES)
    assert trainer.recorded == trainer.forecast == 64
    assert trained.update[0, -5000:].std().item() == pytest.approx(2.0 * 64**0.5, rel=0.07)


def test_the_sum_is_divided_by_the_expected_batch_size(batches):
    loss = CustomLoss(lambda outputs, _: 3 * outputs[:, 0])  # Every gradient is clipped from 3 to 1.
    module = nn.Linear(4, 1)
    module.weight.requires_grad_(False)
    trainer = Trainer(DpSgd(1.0, 1e-9, "poisson"), LocalSteps(5, steps=1), module=module, loss=loss)
    updates = [trainer.train().update.item() for _ in range(20)]
    assert len(set(map(len, batches))) > 1
    assert updates == pytest.approx([-len(batch) / 5 for batch in batches], abs=1e-5)


@pytest.mark.parametrize(
    ("steps", "uses"),
    [(LocalSteps(6, epochs=3), 3), (LocalSteps(6, steps=5), 2), (LocalSteps(None, steps=3), 3)],
)
def test_shuffled_batches_are_charged_once_per_epoch(steps, uses, batches):
    trainer = Trainer(SHUFFLE, steps)
    trainer.train()
    assert trainer.event.relation == "replace_one"
    assert trainer.recorded == trainer.forecast == most_uses(batches) == uses


def test_a_round_that_is_trained_in_parts_is_charged_as_a_whole(batches):
    trainer = Trainer(SHUFFLE, LocalSteps(5, steps=4))
    for trainer.executor.part in 2 * [slice(0, 1), slice(1, 3), slice(3, 4)]:
        trainer.train()
    assert trainer.recorded == most_uses(batches) == 2


@pytest.mark.parametrize("settings", [SHUFFLE, POISSON], ids=lambda settings: settings.sampling)
@pytest.mark.parametrize(
    "options", [{"max_iter": 4}, {"max_eval": 1}, {"max_iter": 4, "line_search_fn": "strong_wolfe"}], ids=str
)
def test_every_evaluation_of_lbfgs_is_charged(settings, options, batches):
    trainer = Trainer(settings, LocalSteps(10), OptimizerSpec("LBFGS", {"lr": 0.1, **options}))
    trainer.train()
    assert len(batches) > 2
    assert trainer.recorded == trainer.forecast
    assert trainer.recorded >= (most_uses(batches) if settings is SHUFFLE else len(batches))
    if settings is POISSON:  # A batch that is used twice would not be amplified twice.
        assert len(set(map(tuple, batches[:3]))) > 1


def test_the_line_search_does_not_see_the_loss():
    def update(distortion):
        def loss(outputs, targets):
            value = LOSSES["cross_entropy"].per_sample(outputs, targets)
            return value - distortion * value.detach()  # The gradient is the same.

        optimizer = OptimizerSpec("LBFGS", {"lr": 1.0, "max_iter": 5, "line_search_fn": "strong_wolfe"})
        trainer = Trainer(DpSgd(100.0, 1e-12), LocalSteps(None), optimizer, loss=CustomLoss(loss))
        trainer.received.zero_()
        return trainer.train().update, trainer

    (honest, trainer), (distorted, _) = update(0), update(5)
    torch.testing.assert_close(distorted, honest, atol=1e-3, rtol=0)
    trainer.received.copy_(honest[0])
    assert trainer.train().loss < np.log(2) - 0.003


def test_further_passes_over_the_samples_are_charged(batches):
    trainer = Trainer(SHUFFLE, LocalSteps(5))
    work = frozen_epoch(trainer.work)
    WholeGradients(trainer.make(work), work, np.array([SAMPLES]))([0], trainer.received, 0)
    trainer.train()
    trainer.train()  # As for a party's second model.
    assert trainer.recorded == most_uses(batches) == 3


def test_a_party_is_weighted_by_its_size_and_not_by_its_unpadded_labels():
    module = nn.Sequential(nn.Linear(4, 4), nn.Unflatten(1, (2, 2)))
    y = torch.tensor([[0, IGNORED]] * SAMPLES)
    assert Trainer(SHUFFLE, LocalSteps(5), module=module, y=y).train().samples.tolist() == [SAMPLES]
