"""The checks of islands_job.py that a party's work stays inside it, and that a checkpoint has its score."""

import pickle
import sys
import warnings
from pathlib import Path

import lightning
import pytest
import torch
import torchmetrics
import transformers
from accelerate.utils import gather_object
from islands_trainers import Regression, TrainerRegression, fit, loss_on, make_trainer, rows, samples, train
from laws.island_cases import RANKS, whole
from safetensors.torch import load_file
from torch import distributed as dist
from torch.nn.utils import parameters_to_vector

from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.integrations.lightning_metrics import confine_metrics
from hpc_fl.integrations.transformers import federate
from hpc_fl.optimizers import DiLoCo, FedAvg

APART = [(FedAvg, {"every": 2, "topology": "ring"}), (FedAvg, {"every": 5}), (DiLoCo, {"every": 5})]
"""Methods under which the parties' models differ after an even number of steps."""


def with_loss(trainer, before_loss):
    compute_loss = trainer.compute_loss

    def extended(model, inputs, **options):
        before_loss(trainer.accelerator)
        return compute_loss(model, inputs, **options)

    trainer.compute_loss = extended
    return trainer


class RecordingNorm(torch.nn.SyncBatchNorm):
    def forward(self, _):
        return dist.get_process_group_ranks(self.process_group or dist.group.WORLD)


class AddsNorm(transformers.TrainerCallback):
    """Adds the layer once the model is wrapped, because DDP refuses it on a CPU."""

    def on_train_begin(self, args, state, control, model, **_):
        model.norm = RecordingNorm(1, affine=False, track_running_stats=False)


def trainer_gathers_inside_a_party():
    rank = dist.get_rank()
    for size in (1, 3):
        ranks = list(range(rank - rank % size, rank - rank % size + size))

        def check(accelerator, ranks=ranks):
            value = torch.tensor(float(rank))
            assert ranks[accelerator.process_index] == rank
            assert accelerator.num_processes == len(ranks)
            assert accelerator.gather({"rank": value})["rank"].tolist() == ranks
            assert accelerator.gather_for_metrics(value).tolist() == ranks
            assert accelerator.gather_for_metrics([str(rank)]) == list(map(str, ranks))
            assert accelerator.reduce(value) == sum(ranks)
            assert accelerator.reduce(value, "mean") == sum(ranks) / len(ranks)
            padded = accelerator.pad_across_processes(torch.ones(1, rank), 1, -1, pad_first=True)
            assert padded.tolist() == [[-1] * (ranks[-1] - rank) + [1] * rank]

        # Every other party's epoch ends in the middle of a step.
        x = rows(2 * size * (3 + rank // size % 2), rank // size)
        trainer = with_loss(make_trainer(x, max_steps=4, gradient_accumulation_steps=2), check)

        def check_norm(net, _, ranks=ranks):
            assert net.norm(None) == ranks
            assert pickle.loads(pickle.dumps(net.norm)).process_group is None

        trainer.model.register_forward_pre_hook(check_norm)
        training = federate(trainer, every=2, ranks_per_party=size)
        trainer.callback_handler.callbacks.insert(0, AddsNorm())
        trainer.train()
        training.close()
        assert trainer.model.norm(None) == list(range(RANKS))
        assert trainer.accelerator.gather(torch.tensor(rank)).tolist() == list(range(RANKS))

    def check_islands(accelerator):
        assert accelerator.process_index == rank
        dist.all_reduce(torch.ones(1))

    trainer = with_loss(make_trainer(rows(24), max_steps=2), check_islands)
    training = federate(trainer, DiLoCo, every=2, ranks_per_party=3)
    trainer.train()
    training.close()


def trainer_refuses_what_crosses_parties():
    for name, value, error, advice in (
        ("generation_batch_size", 12, ModelError, "local="),
        ("precompute_ref_log_probs", True, ConfigError, "precompute_ref_log_probs=False, or .*local="),
        ("train_sampling_strategy", "batch_rebalance", ConfigError, "group_by_length"),
    ):
        trainers = [make_trainer(rows(12)) for _ in range(3)]
        for trainer in trainers:
            setattr(trainer.args, name, value)
        with pytest.raises(error, match=advice):
            federate(trainers[0], ranks_per_party=3)
        federate(trainers[1], ranks_per_party=RANKS)
        federate(trainers[2], DiLoCo, ranks_per_party=3)

    trainer = with_loss(make_trainer(rows(12)), lambda _: gather_object(["text"]))
    training = federate(trainer, ranks_per_party=3)
    with pytest.raises(ModelError, match=r"collective of all ranks.*local="):
        trainer.train()
    assert trainer.state.global_step == 0
    training.close()


def trainer_keeps_labels_inside_a_party():
    party = dist.get_rank() // 3
    sets = rows(3, 1), rows(13, 2)
    seen = []

    def compute_metrics(found):
        seen.extend(found.predictions.tolist())
        return {"party": party, "text": f"of party {party}"}

    trainer = make_trainer(rows(12), validation=samples(sets[party]))
    trainer.compute_metrics = compute_metrics
    log = trainer.log
    federate(trainer, ranks_per_party=3)
    for logs_here in (True, dist.get_rank() == 0):
        # TRL adds its metrics in this way.
        trainer.log = lambda logs, on=logs_here: (logs.update(eval_added=party), on and log(logs))
        seen.clear()
        metrics = trainer.evaluate()
        assert sorted(seen) == sorted(sets[party].tolist())
        assert metrics["eval_text"] == f"of party {party}"
        for report in (metrics, trainer.state.log_history[-1]):
            assert (report["eval_party"], report["eval_added"]) == pytest.approx((13 / 16, 13 / 16))

    seen.clear()
    unprepared = torch.utils.data.DataLoader(samples(sets[party]), 2)
    trainer.get_eval_dataloader = lambda _: unprepared
    trainer.evaluate()
    assert sorted(seen) == sorted(3 * sets[party].tolist())


class TrainerStop(transformers.TrainerCallback):
    def on_evaluate(self, args, state, control, **_):
        control.should_training_stop = state.global_step == 6


class TrainerSwap(transformers.TrainerCallback):
    """Has other weights evaluated, as a callback with a moving average does."""

    def on_step_end(self, args, state, control, model, **_):
        self.trained = parameters_to_vector(model.parameters())
        if control.should_evaluate and state.global_step < state.max_steps:
            fill(model, torch.zeros_like(self.trained))

    def on_evaluate(self, args, state, control, model, **_):
        if state.global_step < state.max_steps:
            fill(model, self.trained)


class LightningSwap(lightning.Callback):
    def on_validation_start(self, trainer, module):
        self.trained = parameters_to_vector(module.parameters())
        fill(module, torch.zeros_like(self.trained))

    def on_validation_end(self, trainer, module):
        fill(module, self.trained)


@torch.no_grad()
def fill(model, values):
    parameters = list(model.parameters())
    for parameter, part in zip(parameters, values.split([p.numel() for p in parameters]), strict=True):
        parameter.copy_(part.view_as(parameter))


def trainer_saves_the_scored_model():
    validation = rows(12, 9)
    for number, (method, given) in enumerate(APART):
        folder = Path(sys.argv[1], f"scored {number}")
        options = given | {"ranks_per_party": 1}
        x = rows(24) if method is DiLoCo else rows(4, dist.get_rank())
        settings = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "epoch", "max_steps": 8}
        settings |= {"output_dir": str(folder), "validation": samples(validation), "callbacks": [TrainerStop]}
        model = train(x, method, options, **settings)
        scores = {log["step"]: log["eval_loss"] for log in model.state.log_history if "eval_loss" in log}
        assert list(scores) == [2, 4, 6]
        saved = TrainerRegression()
        for step, score in scores.items():
            saved.load_state_dict(load_file(folder / f"checkpoint-{step}" / "model.safetensors"))
            assert score == loss_on(validation, saved)

        # Neither the evaluations nor a resume change what is trained.
        unscored = train(x, method, options, max_steps=6)
        resumed = train(x, method, options, resume=str(folder / "checkpoint-4"), **settings)
        scoring = {"eval_strategy": "steps", "eval_steps": 2, "validation": samples(validation)}
        swapped = train(x, method, options, max_steps=6, callbacks=[TrainerSwap], **scoring)
        for other in (unscored, resumed, swapped):
            torch.testing.assert_close(whole(other), whole(model), rtol=0, atol=0)


class GatheringInTraining(Regression):
    def training_step(self, x):
        first = self.global_rank - self.global_rank % 3
        assert self.all_gather(self.global_rank).tolist() == [first, first + 1, first + 2]
        return super().training_step(x)


def lightning_gathers_inside_a_party():
    assert fit(GatheringInTraining(), rows(12), FedAvg, {}).batches


class RankedRows(torchmetrics.classification.BinaryAUROC):
    """Fails if it is computed on other rows than the `allowed` ones."""

    def compute(self):
        assert set(torchmetrics.utilities.dim_zero_cat(self.preds).tolist()) <= self.allowed
        return super().compute()


def scored(x):
    return x[:, 0].clamp(-4, 4) / 8 + 0.5, (x[:, 1] > 0).long()


class Ranking(Regression):
    def __init__(self, x, validation):
        super().__init__()
        self.metrics = torch.nn.ModuleList([RankedRows(), RankedRows()])
        for metric, own in zip(self.metrics, (x, validation), strict=True):
            metric.allowed = set(scored(own)[0].tolist())

    def training_step(self, x):
        self.metrics[0](*scored(x))
        self.log("training", self.metrics[0], on_step=False, on_epoch=True)
        return super().training_step(x)

    def validation_step(self, x):
        self.metrics[1].update(*scored(x))
        self.log("validation", self.metrics[1])


def lightning_keeps_labels_inside_a_party():
    def mean_auroc(sets):
        scores = [len(x) * torchmetrics.functional.auroc(*scored(x), "binary") for x in sets]
        return pytest.approx(float(sum(scores)) / sum(map(len, sets)))

    party = dist.get_rank() // 3
    training = rows(12, 1), rows(12, 2)
    for sets in ((rows(12, 3), rows(24, 4)), (rows(24, 5), rows(24, 5))):
        module = Ranking(training[party], sets[party])
        fit(module, training[party], FedAvg, {}, validation=sets[party], num_sanity_val_steps=0)
        assert module.trainer.callback_metrics["training"].item() == mean_auroc(training)
        assert module.trainer.callback_metrics["validation"].item() == mean_auroc(sets)


def lightning_leaves_absent_classes_out_of_an_auroc():
    party, place = divmod(dist.get_rank(), 3)
    groups = [dist.new_group(ranks) for ranks in ([0, 1, 2], [3, 4, 5])]
    kinds = torchmetrics.classification
    binary = kinds.BinaryAUROC(), kinds.BinaryAveragePrecision()
    multilabel = [kinds.MultilabelAUROC(5, average) for average in ("macro", "weighted", "micro")]
    multilabel.append(kinds.MultilabelAveragePrecision(5))
    module = torch.nn.ModuleList([*binary, kinds.MulticlassAUROC(4), *multilabel])
    # The predictions are perfect. A rank has one class, and only the second party has the last class.
    classes = torch.full((4,), place + party)
    scores = torch.eye(4)[classes]
    for metric in binary:
        metric.update(scores[:, 3], (classes == 3).long())
    module[2].update(scores, classes)
    labels = torch.cat([scores, torch.ones(4, 1)], 1)  # Every row has the fifth label.
    for metric in multilabel:
        metric.update(labels, labels.long())
    with confine_metrics(module, lambda: groups[party]), warnings.catch_warnings(action="ignore"):
        assert [metric.compute().item() for metric in module] == pytest.approx([1] * 7)


def lightning_saves_the_scored_model():
    validation = rows(12, 9)
    for number, (method, given) in enumerate(APART):
        folder = Path(sys.argv[1], f"lightning scored {number}")
        options = given | {"ranks_per_party": 1}
        x = rows(24) if method is DiLoCo else rows(4, dist.get_rank())
        saving = lightning.pytorch.callbacks.ModelCheckpoint(folder, "{epoch}", "loss_epoch", save_top_k=-1)
        module = fit(
            Regression(), x, method, options, validation=validation, max_epochs=3, callbacks=[saving]
        )
        assert len(saving.best_k_models) == 3
        saved = Regression()
        for file, score in saving.best_k_models.items():
            saved.load_state_dict(torch.load(file)["state_dict"])
            assert score.item() == loss_on(validation, saved)

        for resume in (None, folder / "epoch=0.ckpt"):
            other = fit(Regression(), x, method, options, max_epochs=3, resume=resume)
            torch.testing.assert_close(whole(other), whole(module), rtol=0, atol=0)
        swapping = {"callbacks": [LightningSwap()], "enable_checkpointing": False}
        swapped = fit(Regression(), x, method, options, validation=validation, max_epochs=3, **swapping)
        torch.testing.assert_close(whole(swapped), whole(module), rtol=0, atol=0)
