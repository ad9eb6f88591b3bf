"""The checks of islands_job.py for the one line of Lightning and of Hugging Face Trainer."""

import shutil
import sys
from pathlib import Path

import lightning
import pytest
import torch
import transformers
from laws.diloco_laws import SerialDiLoCo
from laws.island_cases import HALVES, RANKS, make, whole
from lightning.fabric.plugins.environments import TorchElasticEnvironment
from torch import distributed as dist
from torch import nn

from hpc_fl.errors import CheckpointError, ConfigError
from hpc_fl.integrations.lightning import Federated
from hpc_fl.integrations.transformers import federate
from hpc_fl.optimizers import DiLoCo, FedAvg

RESUMED = [
    (DiLoCo, {"every": 4}),
    (FedAvg, {"strategy": "fedavgm", "codec": "onebit"}),
    (FedAvg, {"every": 4, "topology": "ring"}),
]


def rows(count, seed=0):
    return torch.randn(count, 6, generator=torch.Generator().manual_seed(seed))


class Regression(lightning.LightningModule):
    def __init__(self, momentum=0.0):
        super().__init__()
        self.net, self.batches, self.momentum = make(), [], momentum

    def training_step(self, x):
        self.batches.append(x)
        return self.net(x).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, self.momentum)


class TrainerRegression(nn.Module):
    def __init__(self):
        super().__init__()
        self.net, self.batches = make(), []

    def forward(self, x):
        self.batches.append(x)
        return {"loss": self.net(x).square().mean()}


def assert_trained_like_serial(module):
    """Repeat on serial islands the batches that a trainer gave to `module`, two for each step."""
    batches = torch.empty(RANKS * 10, 2, 6)
    dist.all_gather_single(batches, torch.stack(module.batches))
    references = [make() for _ in HALVES]
    serial = SerialDiLoCo(references, every=2)
    for of_step in batches.view(2, 3, 10, 2, 6).split(2, dim=2):
        for reference, x in zip(references, of_step, strict=True):
            reference(x).square().mean().backward()
            torch.optim.SGD(reference.parameters(), 0.1).step()
            reference.zero_grad()
        serial.step()
    serial.finish()
    torch.testing.assert_close(whole(module), whole(references[0]))


def fit(module, x, method, options, *, resume=None, **settings):
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False)
    settings = {"max_epochs": 1, "enable_checkpointing": "callbacks" in settings} | settings | quiet
    strategy = Federated(method, cluster_environment=Launched(), **{"ranks_per_party": 3} | options)
    trainer = lightning.Trainer(strategy=strategy, accelerator="cpu", devices=RANKS, **settings)
    trainer.fit(module, torch.utils.data.DataLoader(x, batch_size=2), ckpt_path=resume)
    return module


class Launched(TorchElasticEnvironment):
    """Leaves the job's variables in place for the next fit."""

    def teardown(self):
        pass


def train(x, method, options, *, resume=None, **settings):
    defaults = {"optim": "sgd", "num_train_epochs": 1, "save_strategy": "no", "output_dir": sys.argv[1]}
    arguments = transformers.TrainingArguments(
        use_cpu=True, ddp_backend="gloo", per_device_train_batch_size=2, learning_rate=0.1, max_grad_norm=0,
        lr_scheduler_type="constant", disable_tqdm=True, **defaults | settings,
    )  # fmt: skip
    trainer = transformers.Trainer(TrainerRegression(), arguments, train_dataset=[{"x": one} for one in x])
    training = federate(trainer, method, ranks_per_party=3, **options)
    trainer.train(resume)
    training.close()
    return trainer.model


def lightning_runs_diloco():
    assert_trained_like_serial(fit(Regression(), rows(120), DiLoCo, {"every": 2}, accumulate_grad_batches=2))


def trainer_runs_diloco():
    assert_trained_like_serial(train(rows(120), DiLoCo, {"every": 2}, gradient_accumulation_steps=2))


def assert_one_weighted_round(module, sizes):
    """Each party has divided its own rows among its ranks, and counts by their number."""
    seen = torch.empty(RANKS, 2, 2, 6)
    dist.all_gather_single(seen.view(-1, 2, 6), torch.stack(module.batches))
    expected = []
    for party, (size, batches) in enumerate(zip(sizes, seen.split(3), strict=True)):
        distinct = {tuple(one.tolist()) for one in batches.view(-1, 6)}
        assert len(distinct & {tuple(one.tolist()) for one in rows(size, party)}) == 12
        reference = make()
        for x in batches.unbind(1):
            reference(x).square().mean().backward()
            torch.optim.SGD(reference.parameters(), 0.1).step()
            reference.zero_grad()
        expected.append([one * size / sum(sizes) for one in whole(reference)])
    torch.testing.assert_close(
        whole(module), [first + second for first, second in zip(*expected, strict=True)]
    )


def frameworks_weight_the_parties_own_data():
    sizes, party = (12, 36), dist.get_rank() // 3
    x = rows(sizes[party], party)
    assert_one_weighted_round(train(x, FedAvg, {"every": 2}, max_steps=2), sizes)
    assert_one_weighted_round(fit(Regression(), x, FedAvg, {}, limit_train_batches=2), sizes)
    for run in (lambda: train(x, FedAvg, {}), lambda: fit(Regression(), x, FedAvg, {})):
        with pytest.raises(ConfigError, match="epochs differ in length"):
            run()


def trainer_resumes_exactly():
    for number, (method, options) in enumerate(RESUMED):
        folder, party = Path(sys.argv[1], f"trainer {number}"), dist.get_rank() // 3
        x = rows(36) if method is DiLoCo else rows(18 + 12 * party * ("every" in options), party)
        settings = {"optim": "adamw_torch", "max_steps": 9, "save_strategy": "steps", "save_steps": 5}
        settings["output_dir"] = str(folder)
        expected = whole(train(x, method, options, **settings))
        found = whole(train(x, method, options, resume=str(folder / "checkpoint-5"), **settings))
        torch.testing.assert_close(found, expected, rtol=0, atol=0)
    dist.barrier()
    if dist.get_rank() == 0:
        (folder / "checkpoint-5" / "parties" / "rank_4.pt").unlink()
        shutil.rmtree(folder / "checkpoint-9" / "parties")
    dist.barrier()
    with pytest.raises(CheckpointError, match="cannot be loaded"):
        train(x, method, options, resume=str(folder / "checkpoint-5"), **settings)
    with pytest.warns(RuntimeWarning, match="all parties continue from its one model"):
        train(x, method, options, resume=str(folder / "checkpoint-9"), **settings | {"max_steps": 10})


def lightning_resumes_exactly():
    for number, (method, given) in enumerate(RESUMED):
        # DDP's first step has other buckets, which would change the rounding of a sum over three ranks.
        folder, options = Path(sys.argv[1], f"lightning {number}"), given | {"ranks_per_party": 2}
        x = rows(36) if method is DiLoCo else rows(12, dist.get_rank() // 2)
        saving = lightning.pytorch.callbacks.ModelCheckpoint(folder, "{epoch}", save_top_k=-1)
        expected = whole(fit(Regression(0.9), x, method, options, max_epochs=3, callbacks=[saving]))
        found = whole(fit(Regression(0.9), x, method, options, max_epochs=3, resume=folder / "epoch=1.ckpt"))
        torch.testing.assert_close(found, expected, rtol=0, atol=0)
