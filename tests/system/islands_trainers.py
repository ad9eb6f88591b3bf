"""The checks of islands_job.py for the one line of Lightning and of Hugging Face Trainer."""

import os
import shutil
import sys
from functools import partial
from pathlib import Path

import lightning
import pytest
import torch
import transformers
from laws.diloco_laws import SerialDiLoCo
from laws.island_cases import HALVES, RANKS, make, whole
from lightning.fabric.plugins.environments import MPIEnvironment, TorchElasticEnvironment
from safetensors.torch import load_file
from support.jobs import free_ports
from torch import distributed as dist
from torch import nn

from hpc_fl.errors import CheckpointError, ConfigError
from hpc_fl.integrations.lightning import Federated
from hpc_fl.integrations.transformers import compress, federate
from hpc_fl.optimizers import DiLoCo, FedAvg, party_mesh

RESUMED = [
    (DiLoCo, {"every": 4, "delay": 2}),
    (FedAvg, {"strategy": "fedavgm", "codec": "onebit"}),
    (FedAvg, {"every": 4, "topology": "ring"}),
]


def rows(count, seed=0):
    return torch.randn(count, 6, generator=torch.Generator().manual_seed(seed))


class Regression(lightning.LightningModule):
    def __init__(self, momentum=0.0):
        super().__init__()
        self.net = make()
        self.batches = []
        self.momentum = momentum

    def training_step(self, x):
        self.batches.append(x)
        return self.net(x).square().mean()

    def validation_step(self, x):
        self.log("loss", self.net(x).square().mean(), on_step=True, on_epoch=True, sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, self.momentum)


class TrainerRegression(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = make()
        self.batches = []

    def forward(self, x, labels=None):
        self.batches.append(x)
        return {"loss": self.net(x).square().mean(), "logits": x}


class TokenRegression(TrainerRegression):
    def forward(self, x, labels, **counts):
        return {"loss": self.net(x).square().sum() / counts["num_items_in_batch"]}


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


def fit(module, x, method, options, *, resume=None, validation=None, **settings):
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False)
    settings = {"max_epochs": 1, "enable_checkpointing": "callbacks" in settings} | settings | quiet
    strategy = Federated(method, cluster_environment=Launched(), **{"ranks_per_party": 3} | options)
    trainer = lightning.Trainer(strategy=strategy, accelerator="cpu", devices=RANKS, **settings)
    loaders = [
        torch.utils.data.DataLoader(data, batch_size=2) for data in (x, validation) if data is not None
    ]
    trainer.fit(module, *loaders, ckpt_path=resume)
    return module


class Launched(TorchElasticEnvironment):
    """Leaves the job's variables in place for the next fit."""

    def teardown(self):
        pass


def samples(x):
    """Rows with a label for each positive value, as answers of unequal length have."""
    return [{"x": row, "labels": torch.where(row > 0, 1, -100)} for row in x]


def make_trainer(x, *, model=TrainerRegression, validation=None, callbacks=None, **settings):
    defaults = {"optim": "sgd", "num_train_epochs": 1, "save_strategy": "no", "output_dir": sys.argv[1]}
    arguments = transformers.TrainingArguments(
        use_cpu=True, per_device_train_batch_size=2, per_device_eval_batch_size=2, learning_rate=0.1,
        max_grad_norm=0, lr_scheduler_type="constant", disable_tqdm=True, **defaults | settings,
    )  # fmt: skip
    return transformers.Trainer(
        model(), arguments, train_dataset=samples(x), eval_dataset=validation, callbacks=callbacks
    )


def train(x, method, options, *, resume=None, **settings):
    trainer = make_trainer(x, **settings)
    training = federate(trainer, method, **{"ranks_per_party": 3} | options)
    trainer.train(resume)
    training.close()
    dist.barrier()
    trainer.model.state = trainer.state
    return trainer.model


def assert_holds(saved, module):
    torch.testing.assert_close(dict(saved), dict(module.state_dict()), rtol=0, atol=0)


def loss_on(x, module):
    return pytest.approx(module.net(x).square().mean().item(), rel=1e-5)


class TrainerStop(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop = state.global_step == 5


class LightningStop(lightning.Callback):
    def on_train_epoch_end(self, trainer, module):
        trainer.should_stop = trainer.current_epoch == 1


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
        distinct = {tuple(row.tolist()) for row in batches.view(-1, 6)}
        assert len(distinct & {tuple(row.tolist()) for row in rows(size, party)}) == 12
        reference = make()
        for x in batches.unbind(1):
            reference(x).square().mean().backward()
            torch.optim.SGD(reference.parameters(), 0.1).step()
            reference.zero_grad()
        expected.append([parameter * size / sum(sizes) for parameter in whole(reference)])
    torch.testing.assert_close(
        whole(module), [first + second for first, second in zip(*expected, strict=True)]
    )


def frameworks_weight_the_parties_own_data():
    sizes = (12, 36)
    party = dist.get_rank() // 3
    x = rows(sizes[party], party)
    assert_one_weighted_round(train(x, FedAvg, {"every": 2}, max_steps=2), sizes)
    assert_one_weighted_round(fit(Regression(), x, FedAvg, {}, limit_train_batches=2), sizes)
    for run in (lambda: train(x, FedAvg, {}), lambda: fit(Regression(), x, FedAvg, {})):
        with pytest.raises(ConfigError, match="epochs differ in length"):
            run()


class Drifting(TrainerRegression):
    """Its frozen bias changes in the first party only."""

    def forward(self, x, labels=None):
        self.net[2].bias.data += 0.1 * (dist.get_rank() < 3)
        return super().forward(x)


def rewrite_as_without_ddp(file):
    """Give a file of FedAvg the names that earlier releases wrote under srun."""
    saved = torch.load(file)
    saved["outer"] = {f"party_{dist.get_rank() // 3}_rank_0": saved["outer"].popitem()[1]}
    saved["trained"] = {
        name.removeprefix("module."): tensor for name, tensor in saved.get("trained", {}).items()
    }
    torch.save(saved, file)


def trainer_resumes_exactly():
    for number, (method, options) in enumerate(RESUMED):
        folder = Path(sys.argv[1], f"trainer {number}")
        party = dist.get_rank() // 3
        x = rows(36) if method is DiLoCo else rows(18 + 12 * party * ("every" in options), party)
        settings = {"optim": "adamw_torch", "max_steps": 7, "save_strategy": "steps", "save_steps": 5}
        settings |= {"output_dir": str(folder), "model": Drifting}
        model = train(x, method, options, **settings)
        assert_holds(load_file(folder / "checkpoint-7" / "model.safetensors"), model)
        expected = whole(model)
        if stop := [{"max_steps": 5}, {"callbacks": [TrainerStop]}, None][number]:
            model = train(x, method, options, **settings | stop)
            assert_holds(load_file(folder / "checkpoint-5" / "model.safetensors"), model)
        if "codec" in options:
            rewrite_as_without_ddp(folder / "checkpoint-5" / "parties" / f"rank_{dist.get_rank()}.pt")
        found = whole(train(x, method, options, resume=str(folder / "checkpoint-5"), **settings))
        torch.testing.assert_close(found, expected, rtol=0, atol=0)
    dist.barrier()
    if dist.get_rank() == 0:
        (folder / "checkpoint-5" / "parties" / "rank_4.pt").unlink()
        shutil.rmtree(folder / "checkpoint-7" / "parties")
    dist.barrier()
    with pytest.raises(CheckpointError, match="cannot be loaded"):
        train(x, method, options, resume=str(folder / "checkpoint-5"), **settings)
    with pytest.warns(RuntimeWarning, match="all parties continue from its one model"):
        train(x, method, options, resume=str(folder / "checkpoint-7"), **settings | {"max_steps": 8})


def lightning_resumes_exactly():
    for number, (method, given) in enumerate(RESUMED):
        # DDP's first step has other buckets, which would change the rounding of a sum over three ranks.
        folder = Path(sys.argv[1], f"lightning {number}")
        options = given | {"ranks_per_party": 2}
        x = rows(36) if method is DiLoCo else rows(12, dist.get_rank() // 2)
        saving = partial(
            lightning.pytorch.callbacks.ModelCheckpoint,
            folder,
            "{epoch}",
            save_top_k=-1,
            enable_version_counter=False,
        )
        module = fit(Regression(0.9), x, method, options, max_epochs=3, callbacks=[saving()])
        assert_holds(torch.load(folder / "epoch=2.ckpt")["state_dict"], module)
        expected = whole(module)
        if method is DiLoCo:
            module = fit(
                Regression(0.9), x, method, options, max_epochs=3, callbacks=[saving(), LightningStop()]
            )
            assert_holds(torch.load(folder / "epoch=1.ckpt")["state_dict"], module)
            joined = options | {"ranks_per_party": RANKS}
            with pytest.warns(RuntimeWarning, match="unsent work is dropped"):
                fit(Regression(0.9), x, method, joined, max_epochs=3, resume=folder / "epoch=1.ckpt")
        found = whole(fit(Regression(0.9), x, method, options, max_epochs=3, resume=folder / "epoch=1.ckpt"))
        torch.testing.assert_close(found, expected, rtol=0, atol=0)


def trainer_loads_the_best_model_with_no_step_left():
    party = dist.get_rank() // 3
    # One party ends in mid-epoch.
    x = rows(18 + 12 * party, party)
    options = {"every": 2, "strategy": "fedavgm"}
    settings = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}
    settings |= {"load_best_model_at_end": True, "greater_is_better": True, "max_steps": 3}
    settings |= {"output_dir": f"{sys.argv[1]}/best", "validation": samples(rows(4))}
    for resume in (None, True):
        model = train(x, FedAvg, options, resume=resume, **settings)
        assert_holds(load_file(f"{sys.argv[1]}/best/checkpoint-2/model.safetensors"), model)
        assert model.state.global_step == 3


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, x):
        self.x = x

    def __iter__(self):
        return iter(samples(self.x))


def trainer_scores_each_row_once():
    party = dist.get_rank() // 3
    unequal = (rows(3, 1), rows(13, 2))
    equal = (rows(5, 1), rows(5, 2))
    sets = {"unequal": samples(unequal[party]), "equal": samples(equal[party]), "shared": samples(rows(15))}
    sets["stream"] = Stream(unequal[party])
    trainer = make_trainer(rows(12), validation=sets, eval_strategy="epoch")
    trainer.compute_metrics = lambda found: {"mean": found.predictions.mean()}
    federate(trainer, DiLoCo, ranks_per_party=3, every=4)
    trainer.train()
    logged = {name: value for entry in trainer.state.log_history for name, value in entry.items()}
    for name, x in zip(sets, map(torch.cat, (unequal, equal, [rows(15)], unequal)), strict=True):
        assert logged[f"eval_{name}_loss"] == loss_on(x, trainer.model), name
        assert logged[f"eval_{name}_mean"] == pytest.approx(x.mean().item(), abs=1e-4), name
    for x in (unequal[party], rows(15)):
        assert trainer.predict(samples(x)).predictions.tolist() == x.tolist()
    trainer.args.eval_use_gather_object = True
    named = trainer.evaluate({str(party): sets["equal"]})
    assert [named[f"eval_{number}_loss"] for number in (0, 1)] == [loss_on(x, trainer.model) for x in equal]
    for count, drops in ((0, False), (1, True)):  # The first party has no batch.
        trainer.args.eval_use_gather_object = False
        trainer.args.dataloader_drop_last = drops
        found = trainer.evaluate(samples(rows(4 if party else count, party)))
        assert found["eval_loss"] == loss_on(rows(4, 1), trainer.model)
        assert found["eval_mean"] == pytest.approx(rows(4, 1).mean().item(), abs=1e-4)
    found = trainer.predict([{"x": row} for row in rows(2 * party)])
    assert found.predictions[1].tolist() == rows(2).tolist() if party else found.predictions is None
    assert ("test_mean" in trainer.predict(samples(rows(2 * party))).metrics) == bool(party)


class Collector(list):
    def add(self, module, x):
        self.extend(module.all_gather(x).view(-1, 6).tolist())


class Gathering(Regression):
    def __init__(self, gathered):
        super().__init__()
        self.gathered = gathered

    def validation_step(self, x):
        self.gathered.add(self, x)


def lightning_scores_each_row_once():
    party = dist.get_rank() // 3
    averaging = lightning.pytorch.callbacks.EMAWeightAveraging(decay=0.5)
    saving = lightning.pytorch.callbacks.ModelCheckpoint(f"{sys.argv[1]}/scores", save_top_k=0)
    for sizes, callbacks in (((4, 13), []), ((7, 7), [averaging])):
        sets = [rows(size, seed) for seed, size in enumerate(sizes)]
        settings = {"validation": sets[party], "callbacks": [*callbacks, saving]}
        module = fit(Regression(), rows(12, party), FedAvg, {"every": 4}, **settings)
        # Every rank's own final model has this loss, so the parties' averages are one model.
        assert module.trainer.callback_metrics["loss_epoch"].item() == loss_on(torch.cat(sets), module)
    sets = rows(7), rows(11, 1)  # Lightning's own division gives each of the six ranks two rows.
    settings = {"validation": sets[party], "num_sanity_val_steps": 0}
    with pytest.warns(RuntimeWarning, match="repeats"):
        module = fit(Gathering(Collector()), rows(12), DiLoCo, {"every": 4}, **settings)
    assert torch.equal(torch.tensor(module.gathered).unique(dim=0), torch.cat(sets).unique(dim=0))


def lightning_weights_the_parties_averages():
    sizes = (12, 36)
    party = dist.get_rank() // 3
    averaging = lightning.pytorch.callbacks.EMAWeightAveraging(decay=0.0)  # It holds the last step's weights.
    settings = {"limit_train_batches": 2, "callbacks": [averaging], "enable_checkpointing": False}
    module = fit(Regression(), rows(sizes[party], party), FedAvg, {"every": 4}, **settings)
    assert_one_weighted_round(module, sizes)


def trainer_averages_the_tokens_of_an_evaluation_step():
    def plain_loss(steps, model):
        """Return the mean, by rows, of each step's loss per token."""
        losses = [len(x) * model.net(x).square().sum() / (x > 0).sum() for x in steps]
        return pytest.approx(sum(losses).item() / sum(map(len, steps)), rel=1e-5)

    own = rows(9, 1), rows(7, 2)  # The last steps have short and spare batches.
    shared = rows(24)
    sets = {"own": samples(own[dist.get_rank() // 3]), "shared": samples(shared)}
    for as_objects in (False, True):
        settings = {"validation": sets, "eval_strategy": "epoch", "eval_use_gather_object": as_objects}
        model = train(rows(12), DiLoCo, {"every": 4}, model=TokenRegression, **settings)
        logged = {name: value for entry in model.state.log_history for name, value in entry.items()}
        assert logged["eval_own_loss"] == plain_loss([*own[0].split(6), *own[1].split(6)], model)
        assert logged["eval_shared_loss"] == plain_loss(shared.split(12), model)
    for averages in (False, True):
        trainer = make_trainer(rows(12), model=TokenRegression, average_tokens_across_devices=averages)
        federate(trainer, DiLoCo, ranks_per_party=3)
        found = trainer.evaluate(samples(shared))["eval_loss"]
        assert found == plain_loss(shared.split(12 if averages else 2), trainer.model)

    # DPOTrainer's collator stacks two rows for each sample. Each party's last batch is short.
    trainer = make_trainer(rows(12))
    trainer.data_collator = lambda batch: transformers.default_data_collator(batch * 2)
    federate(trainer, ranks_per_party=3)
    found = trainer.evaluate(sets["own"])["eval_loss"]
    assert found == pytest.approx(trainer.model.net(torch.cat(own)).square().mean().item(), rel=1e-5)
    assert len(trainer.predict(sets["own"]).predictions) == 2 * len(sets["own"])


def trainer_counts_the_tokens_of_a_party():
    sets = [rows(12, party) for party in range(2)]
    expected = make()
    model = train(
        sets[dist.get_rank() // 3], FedAvg, {}, model=TokenRegression, gradient_accumulation_steps=2
    )
    sum(expected(x).square().sum() / (x > 0).sum() / 2 for x in sets).backward()
    torch.optim.SGD(expected.parameters(), 0.1).step()
    torch.testing.assert_close(whole(model), whole(expected))


def start_with(first):
    """Train on two ranks that nothing has connected before the call `first`."""
    if first == "Federated":
        strategy = Federated(ranks_per_party=2)
        module = Regression()
        trainer = lightning.Trainer(
            strategy=strategy, accelerator="cpu", devices=2, max_epochs=1, barebones=True
        )
        trainer.fit(module, torch.utils.data.DataLoader(rows(8), batch_size=2))
        writes = trainer.is_global_zero
    else:
        if first == "party_mesh":
            party_mesh(2)
        trainer = make_trainer(rows(8))
        assert first != "party_mesh" or trainer.args.world_size == 2
        if first == "compress":
            compress(trainer)
        else:
            federate(trainer, ranks_per_party=2)
        trainer.train()
        module = trainer.model
        writes = trainer.args.should_save
        assert isinstance(trainer.model_wrapped, nn.parallel.DistributedDataParallel)
    seen = torch.empty(8, 6)
    dist.all_gather_single(seen, torch.cat(module.batches))
    assert sorted(seen.tolist()) == sorted(rows(8).tolist())
    assert writes == (dist.get_rank() == 0)
    if first == "federate":  # A party of one rank has nothing to divide, so it may stream.
        trainer = make_trainer([], max_steps=2)
        own_rows = rows(4, dist.get_rank())
        trainer.train_dataset = Stream(own_rows)
        federate(trainer, ranks_per_party=1, every=2, weight=1)
        trainer.train()
        assert torch.equal(torch.cat(trainer.model.batches), own_rows)


def task_of_srun(rank, port, first):
    slurm = {
        "JOB_ID": 1,
        "JOB_NAME": "interactive",
        "STEP_ID": 0,
        "PROCID": rank,
        "LOCALID": rank,
        "NODEID": 0,
    }
    slurm |= {"NTASKS": 2, "STEP_NUM_TASKS": 2, "STEP_NUM_NODES": 1, "STEP_NODELIST": "127.0.0.1"}
    os.environ.update({f"SLURM_{name}": str(value) for name, value in slurm.items()})
    os.environ.update(MASTER_PORT=str(port), GLOO_SOCKET_IFNAME="lo")
    MPIEnvironment.detect = staticmethod(lambda: False)  # MPI would look for this made-up Slurm.
    start_with(first)


def tasks_of_srun_divide_the_data_and_one_writes():
    for first in ("party_mesh", "federate", "compress", "Federated"):
        torch.multiprocessing.start_processes(task_of_srun, (*free_ports(1), first), 2, start_method="fork")
