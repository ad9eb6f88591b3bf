"""Which weights an evaluation under `federate` scores, if a callback also evaluates other weights."""

from types import SimpleNamespace

import pytest
import torch

from hpc_fl.integrations import mean_model, parties, trainer_evaluation

OWN = 1.0
EMA = 10.0
OFFSET = 0.5
"""The mean of the parties' weights is this much above the weights of this party."""


@pytest.fixture
def job(monkeypatch):
    """Return one party in the middle of a round, whose trainer's metric is the model's only weight."""
    weight = torch.tensor([OWN])
    means = []

    def mean(values, _share):
        means.append(values + OFFSET)
        return means[-1]

    monkeypatch.setattr(mean_model, "_mean", mean)
    for module in (parties, trainer_evaluation):
        monkeypatch.setattr(module, "of_all_ranks", lambda own: [own])
    monkeypatch.setattr(parties.PartyTraining, "parties", 2)
    training = parties.PartyTraining()
    vars(training).update(outer=object(), _weight=1, _differing_tensors=lambda: [weight])

    def evaluate(eval_dataset=None, on_evaluate=lambda: None):
        if isinstance(eval_dataset, dict):
            return {name: trainer.evaluate()["weight"] for name in eval_dataset}
        metrics = {"weight": weight.item()}
        training.load_own()
        on_evaluate()
        return metrics

    trainer = SimpleNamespace(evaluate=evaluate, evaluation_loop=print, optimizer=None, eval_dataset=None)
    trainer.accelerator = SimpleNamespace(prepare_data_loader=print)
    trainer_evaluation.PartyEvaluation(trainer, training, None)
    return SimpleNamespace(trainer=trainer, training=training, weight=weight, means=means)


@pytest.mark.parametrize("ema_is_first", [True, False])
def test_each_evaluation_of_a_step_scores_the_mean_of_its_own_weights(job, ema_is_first):
    def evaluate_ema():
        job.weight.fill_(EMA)
        assert job.trainer.evaluate() == {"weight": EMA + OFFSET}
        assert job.weight.item() == EMA
        job.weight.fill_(OWN)

    if ema_is_first:
        evaluate_ema()
        assert job.trainer.evaluate() == {"weight": OWN + OFFSET}
    else:
        assert job.trainer.evaluate(on_evaluate=evaluate_ema) == {"weight": OWN + OFFSET}

    with job.training.holding(mean=True):  # as for a checkpoint
        assert job.weight.item() == OWN + OFFSET
    assert job.weight.item() == OWN


def test_named_sets_share_one_mean(job):
    assert job.trainer.evaluate({"a": [], "b": []}) == {"a": OWN + OFFSET, "b": OWN + OFFSET}
    assert len(job.means) == 1
    assert job.weight.item() == OWN
