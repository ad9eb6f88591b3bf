"""The methods of docs/examples/methods as plain PyTorch loops on flat vectors, from their papers' formulas.

Each loop takes a task and the example's constants. It returns the final weights, of the global model or of
every party, and the logits by which each party's test samples are scored.
"""

from copy import deepcopy
from dataclasses import dataclass
from itertools import pairwise

import torch
from torch import nn
from torch.func import functional_call
from torch.nn.functional import cross_entropy, normalize

RATE = 0.2


@dataclass
class Task:
    """The initial model, and the samples.

    Attributes:
        rounds: For each round, the batches of each party in its cohort.
        train: Each party's training inputs and labels.
        test: Each party's test inputs.
        support: The batch on which each party adapts before its test.
    """

    model: nn.Module
    rounds: list[dict[int, list]]
    train: list
    test: list
    support: dict[int, tuple]


def flat(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


def call(model, w, x):
    """Return the output of ``model`` with the leading weights of the vector ``w``."""
    weights = {}
    for name, parameter in model.named_parameters():
        weights[name] = w[: parameter.numel()].view_as(parameter)
        w = w[parameter.numel() :]
    return functional_call(model, weights, x)


def gradient(objective, w, *arguments):
    w = w.detach().requires_grad_()
    return torch.autograd.grad(objective(w, *arguments), w)[0]


def descend(objective, w, batches, *arguments):
    for batch in batches:
        w = w - RATE * gradient(objective, w, *batch, *arguments)
    return w


def loss_of(model):
    return lambda w, x, y: cross_entropy(call(model, w, x), y)


def mean(values):
    return sum(values) / len(values)


def _logits(task, weights):
    return [call(task.model, w, x) for w, x in zip(weights, task.test, strict=True)]


def alone(task, _constants):
    weights = [flat(task.model) for _ in task.train]
    for cohort in task.rounds:
        for party, batches in cohort.items():
            weights[party] = descend(loss_of(task.model), weights[party], batches)
    return torch.stack(weights), _logits(task, weights)


def _prototype_rounds(task, pull, *, weighted):
    body = task.model[:-1]
    weights = [flat(task.model) for _ in task.train]
    prototypes = {}

    def objective(w, x, y):
        features = call(body, w, x)
        distance = sum((features[y == label] - centre).square().sum() for label, centre in prototypes.items())
        return loss_of(task.model)(w, x, y) + pull * distance / features.numel()

    for cohort in task.rounds:
        rows = {}
        for party, batches in cohort.items():
            weights[party] = descend(objective, weights[party], batches)
            x, y = task.train[party]
            for label in set(y.tolist()):
                features = call(body, weights[party], x[y == label])
                rows.setdefault(label, []).extend(features if weighted else [features.mean(0)])
        prototypes.update({label: mean(features) for label, features in rows.items()})
    return weights, prototypes


def fedproto(task, constants):
    weights, prototypes = _prototype_rounds(task, constants["PULL"], weighted=True)
    table = torch.stack([prototypes[label] for label in range(10)])
    features = [call(task.model[:-1], w, x) for w, x in zip(weights, task.test, strict=True)]
    return torch.stack(weights), [-torch.cdist(rows, table) for rows in features]


def short_fedproto(task, _constants):
    weights, _ = _prototype_rounds(task, 1, weighted=False)
    return torch.stack(weights), _logits(task, weights)


def pfedme(task, constants):
    pull = constants["PULL"]
    beta = constants["SERVER_RATE"]
    shared = flat(task.model)
    personal = {}
    for cohort in task.rounds:
        copies = []
        for party, batches in cohort.items():
            w = theta = shared
            for x, y in batches:
                for _ in range(constants["INNER_STEPS"]):
                    theta = theta - RATE * (gradient(loss_of(task.model), theta, x, y) + pull * (theta - w))
                w = w - constants["OUTER_RATE"] * pull * (w - theta)
            personal[party] = theta
            copies.append(w)
        shared = (1 - beta) * shared + beta * mean(copies)
    return shared, _logits(task, [personal[party] for party in sorted(personal)])


def moon(task, constants):
    def objective(w, x, y, shared, previous):
        z, z_global, z_previous = (normalize(call(task.model[0], v, x)) for v in (w, shared, previous))
        positive = torch.exp((z * z_global).sum(1) / constants["TEMPERATURE"])
        negative = torch.exp((z * z_previous).sum(1) / constants["TEMPERATURE"])
        contrast = -torch.log(positive / (positive + negative)).mean()
        return loss_of(task.model)(w, x, y) + constants["CONTRAST"] * contrast

    shared = flat(task.model)
    last = {}
    for cohort in task.rounds:
        for party, batches in cohort.items():
            if party in last:
                last[party] = descend(objective, shared, batches, shared, last[party])
            else:
                last[party] = descend(loss_of(task.model), shared, batches)
        sizes = {party: len(task.train[party][1]) for party in cohort}
        shared = sum(size * last[party] for party, size in sizes.items()) / sum(sizes.values())
    return shared, _logits(task, [shared] * len(task.test))


def perfedavg(task, constants):
    loss = loss_of(task.model)

    def adapted(w, batch):
        return w - constants["ADAPTATION_RATE"] * gradient(loss, w, *batch)

    shared = flat(task.model)
    for cohort in task.rounds:
        trained = []
        for batches in cohort.values():
            w = shared
            for first, second in zip(batches[::2], batches[1::2], strict=True):
                w = w - RATE * gradient(loss, adapted(w, first), *second)
            trained.append(w)
        shared = mean(trained)
    return shared, _logits(task, [adapted(shared, task.support[party]) for party in sorted(task.support)])


def fedamp(task, constants):
    alpha = constants["STEP"]
    sigma = constants["SCALE"]

    def objective(w, x, y, u):
        return loss_of(task.model)(w, x, y) + constants["PULL"] / (2 * alpha) * (w - u).square().sum()

    initial = flat(task.model)
    weights = {}
    mixtures = {}
    for cohort in task.rounds:
        for party, batches in cohort.items():
            start = weights.get(party, initial)
            weights[party] = descend(objective, start, batches, mixtures.get(party, initial))
        for party, w in weights.items():
            # This is a gradient step on the sum of the attention function over the other parties.
            pulls = [torch.exp(-(w - v).square().sum() / sigma) / sigma * (v - w) for v in weights.values()]
            mixtures[party] = w + alpha * sum(pulls)
    ordered = [weights[party] for party in sorted(weights)]
    return torch.stack(ordered), _logits(task, ordered)


def ifca(task, _constants):
    def turned(party, x):
        return x.flip(2, 3) if party % 2 else x

    loss = loss_of(task.model[0])
    clusters = [flat(model) for model in task.model]
    choices = {}
    for cohort in task.rounds:
        trained = {}
        for party, batches in cohort.items():
            x, y = task.train[party]
            losses = [loss(w, turned(party, x), y).item() for w in clusters]
            choice = choices[party] = losses.index(min(losses))
            steps = [(turned(party, x), y) for x, y in batches]
            trained.setdefault(choice, []).append(descend(loss, clusters[choice], steps))
        for choice, weights in trained.items():
            clusters[choice] = mean(weights)
    assert len(set(choices.values())) > 1, "with one cluster, the method is FedAvg"
    logits = [call(task.model[0], clusters[choices[p]], turned(p, x)) for p, x in enumerate(task.test)]
    return torch.cat(clusters), logits


def heterofl(task, constants):
    def objective(w, x, y, width):
        first, bias, second, last_bias = w.split([width * 64, width, 10 * width, 10])
        units = (x.flatten(1) @ first.view(width, 64).T + bias) / (width / constants["FULL_WIDTH"])
        return cross_entropy(units.relu() @ second.view(10, width).T + last_bias, y)

    def held_positions(width):
        marked = deepcopy(task.model).requires_grad_(False)
        for part in (marked.hidden.weight[width:], marked.hidden.bias[width:], marked.head.weight[:, width:]):
            part.fill_(torch.nan)
        return flat(marked).isfinite()

    shared = flat(task.model)
    widths = constants["WIDTHS"]
    for cohort in task.rounds:
        total = torch.zeros_like(shared)
        holders = torch.zeros_like(shared)
        for party, batches in cohort.items():
            width = widths[party % len(widths)]
            held = held_positions(width)
            total[held] += descend(objective, shared[held], batches, width)
            holders[held] += 1
        shared = torch.where(holders > 0, total / holders, shared)
    return shared, _logits(task, [shared] * len(task.test))


def fedmd(task, constants):
    def distance(w, x, target, model):
        return (call(model, w, x) - target).abs().mean()

    public = constants["PUBLIC"]
    bounds = list(pairwise(range(0, len(public) + 1, constants["PUBLIC_BATCH"])))
    models = [task.model[party % len(task.model)] for party in range(len(task.train))]
    weights = [flat(model) for model in models]
    digest = []
    for cohort in task.rounds:
        for party, batches in cohort.items():
            digested = descend(distance, weights[party], digest, models[party])
            weights[party] = descend(loss_of(models[party]), digested, batches)
        consensus = mean([call(models[party], weights[party], public) for party in cohort])
        digest = [(public[start:stop], consensus[start:stop]) for start, stop in bounds]

    # A party's other architectures keep their initial weights.
    lists = [
        torch.cat([w if other is model else flat(other) for other in task.model])
        for model, w in zip(models, weights, strict=True)
    ]
    return torch.stack(lists), list(map(call, models, weights, task.test))


def qfedavg(task, constants):
    q = constants["Q"]
    shared = flat(task.model)
    for cohort in task.rounds:
        deltas = []
        h = []
        for party, batches in cohort.items():
            loss = loss_of(task.model)(shared, *task.train[party])
            delta_w = (shared - descend(loss_of(task.model), shared, batches)) / RATE
            deltas.append(loss**q * delta_w)
            h.append(q * loss ** (q - 1) * delta_w.square().sum() + loss**q / RATE)
        shared = shared - sum(deltas) / sum(h)
    return shared, _logits(task, [shared] * len(task.test))
