"""FedAvg as a user would write it in plain PyTorch. It imports nothing of hpc_fl."""

import copy
import math
from fnmatch import fnmatchcase
from itertools import count, islice
from pkgutil import resolve_name

import torch
from drawn_runs import ABSOLUTE_RATES, rate_of
from drawn_tasks import LOSSES, MODELS
from torch.nn import functional as F  # noqa: N812


def make_optimizers(run, model):
    """Return an optimiser for each group of parameters."""
    training = run.training
    groups = {}
    for name, parameter in model.named_parameters():
        options = {"lr": rate_of(training["optimizer"])} | training["optimizer"]
        if options["name"] == "Muon" and name not in MODELS[run.model].hidden:
            options = dict(training.get("optimizer_rest", {"name": "AdamW", "lr": 0.001}))
        for pattern, changes in training.get("optimizer_groups", {}).items():
            options |= changes if fnmatchcase(name, pattern) else {}
        if parameter.requires_grad:
            groups.setdefault(repr(options), {"params": [], **options})["params"].append(parameter)
    return [getattr(torch.optim, group.pop("name"))(**group) for group in groups.values()]


def make_scheduler(run, optimizer):
    options = dict(run.training.get("schedule", {"name": "ConstantLR", "per": "round", "factor": 1.0}))
    name = options.pop("name")
    per = options.pop("per")
    if name == "warmup_cosine":
        total = options.get("total_steps", len(run.cohorts) * (run.training["steps"] if per == "step" else 1))
        warmup = options.get("warmup", 0)
        floor = options.get("floor", 0)

        def factor(step):
            cosine = math.cos(math.pi / 2 * (step - warmup) / (total - warmup)) ** 2
            return (step + 1) / warmup if step < warmup else floor + (1 - floor) * cosine

        return torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
    for key, value in options.items():
        if key in ABSOLUTE_RATES:  # The run accepts that groups keep the ratio of their rates.
            options[key] *= optimizer.defaults["lr"] / rate_of(run.training["optimizer"])
        elif isinstance(value, str) and ":" in value:
            options[key] = resolve_name(value)
    if run.cycles_momentum and run.training["executor"] == "hogwild":
        options["cycle_momentum"] = False
    return getattr(torch.optim.lr_scheduler, name)(optimizer, **options)


def make_loss(run, parties):
    if not run.training.get("balance_classes"):
        return LOSSES[run.training["loss"]]
    counts = torch.cat([y for _, y in parties]).bincount()
    weights = counts.sum() / (len(counts) * counts)
    return lambda outputs, y: F.cross_entropy(outputs, y, weights, reduction="sum") / len(y)


def batches(run, shuffle):
    """Yield the rows of each step, as a tuple of the batches that it accumulates."""
    training = run.training
    smallest = 2 if run.model == "batch_norm" else 1
    accumulate = training.get("accumulate", 1)
    for epoch in count() if "steps" in training else range(training["epochs"]):
        order = shuffle(epoch)
        size = (training["batch_size"] or len(order)) * accumulate
        steps = list(order.split(size))
        if len(steps) > 1 and len(steps[-1]) < size and training.get("drop_last"):
            steps.pop()
        elif len(steps[-1]) < smallest:
            steps[-2:] = [torch.cat(steps[-2:])]
        yield from (rows.tensor_split(min(accumulate, len(rows) // smallest)) for rows in steps)


class Party:
    def __init__(self, run, model, x, y, loss):
        self.run = run
        self.model = copy.deepcopy(model)
        self.x = x
        self.y = y
        self.loss = loss
        labels = (y != -100).sum().item()
        self.weight = {"equal": 1, "tokens": labels, "samples": labels if run.in_memory else len(y)}[
            run.weighting
        ]
        self.optimizers = self.schedulers = ()

    def train(self, round_, shuffle):
        training = self.run.training
        if not (self.optimizers and training.get("keep_optimizer")):
            self.optimizers = make_optimizers(self.run, self.model)
            self.schedulers = [make_scheduler(self.run, optimizer) for optimizer in self.optimizers]
        per_step = training.get("schedule", {}).get("per") == "step"
        for step, parts in enumerate(islice(batches(self.run, shuffle), training.get("steps"))):
            for scheduler in self.schedulers:
                while scheduler.last_epoch < (round_ * training["steps"] + step if per_step else round_):
                    scheduler.step()
            self.step(parts)

    def step(self, parts):
        def backward():
            self.model.zero_grad()
            outputs = torch.cat([self.model(self.x[rows]) for rows in parts])
            loss = self.loss(outputs.float(), self.y[torch.cat(parts)])
            loss.backward()
            if norm := self.run.training.get("clip_norm"):
                torch.nn.utils.clip_grad_norm_(self.model.parameters(), norm)
            return loss.detach()

        self.optimizers[0].step(backward)
        for optimizer in self.optimizers[1:]:
            optimizer.step()


def plain_fedavg(run, model, data, start_party):
    """Return the trained model's floating-point state.

    `start_party(round, party)` seeds torch, and returns a function from an epoch to its order of samples.
    """
    parties = [Party(run, model, x, y, make_loss(run, data)) for x, y in data]
    state = {name: one for name, one in model.state_dict().items() if one.is_floating_point()}
    for round_, cohort in enumerate(run.cohorts):
        for number in cohort:
            parties[number].model.load_state_dict(state, strict=False)
            parties[number].train(round_, start_party(round_, number))
        trained = [(parties[number].weight, parties[number].model.state_dict()) for number in cohort]
        total = sum(weight for weight, _ in trained)
        state = {name: sum(weight * own[name].double() for weight, own in trained) / total for name in state}
    return state
