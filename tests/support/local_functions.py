"""Local training functions, as users would write them."""

import torch
from torch import nn


def by_criterion(criterion, keep=False):
    """Return a local function that minimises `criterion`. With `keep`, a party keeps its optimiser."""

    def local(model, batches, context):
        optimizer = context.optimizer(model.parameters())
        losses = []
        if context.state:
            optimizer.load_state_dict(context.state)
        for x, y in batches:
            optimizer.zero_grad()
            losses.append(criterion(model(x), y))
            losses[-1].backward()
            optimizer.step()
        if keep:
            context.state.update(optimizer.state_dict())
        return {"loss": torch.stack(losses).mean(), "party": context.party}

    return local


plain = by_criterion(nn.functional.cross_entropy)
keeping = by_criterion(nn.functional.cross_entropy, keep=True)
regression = by_criterion(lambda out, y: (out - y.reshape(out.shape)).square().mean(), keep=True)
tripled = by_criterion(lambda out, _: -3 * out.mean())


@torch.no_grad()
def doubles_the_step(model, _messages, context):
    for name, parameter in model.named_parameters():
        parameter.lerp_(context.previous[name], -1)


@torch.no_grad()
def adds_momentum(model, _messages, context):
    for name, parameter in model.named_parameters():
        parameter.add_(context.state.get(name, 0), alpha=0.5)
        context.state[name] = parameter - context.previous[name]


class Gan(nn.Module):
    def __init__(self):
        super().__init__()
        self.generator = nn.Linear(2, 6)
        self.critic = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 1))

    def forward(self, real):
        return (self.generator.bias - real).square().mean()


def adversarial(model, batches, context):
    """Train a `Gan` with a gradient penalty, and an optimiser for each of its two parts."""
    parts = dict(model.named_children())
    optimizers = {name: torch.optim.Adam(part.parameters(), 0.02, (0.0, 0.9)) for name, part in parts.items()}
    for name, state in context.state.items():
        optimizers[name].load_state_dict(state)
    for real in batches:
        fake = model.generator(torch.randn(len(real), 2, device=context.device))
        model.critic.requires_grad_(True).zero_grad()
        scores = model.critic(real.requires_grad_())
        penalty = torch.autograd.grad(scores.sum(), real, create_graph=True)[0].square().sum(1).mean()
        (model.critic(fake.detach()).mean() - scores.mean() + 10 * penalty).backward()
        optimizers["critic"].step()
        model.generator.zero_grad()
        (-model.critic.requires_grad_(False)(fake).mean()).backward()
        optimizers["generator"].step()
    context.state.update({name: optimizer.state_dict() for name, optimizer in optimizers.items()})
    return {"penalty": penalty}


def score(model, batches, context):
    """Evaluate a classifier. The median margin is no mean, so it needs the whole test set."""
    logits, labels = map(torch.cat, zip(*((model(x), y) for x, y in batches), strict=True))
    assert not model.training
    assert len(labels) == len(batches.dataset)
    return {
        "loss": nn.functional.cross_entropy(logits, labels),
        "accuracy": (logits.argmax(1) == labels).double().mean(),
        "margin": (logits[:, 0] - logits[:, 1]).median(),
        "round": context.round,
    }


def wrecking(model, batches, context):
    """Evaluate, and then change all that a function can reach."""
    scores = score(model, batches, context)
    x, _ = next(iter(batches))
    with torch.enable_grad():
        model.train()(x.zero_() + torch.rand_like(x)).sum().backward()
    for parameter in model.parameters():
        parameter.mul_(3).requires_grad_(False)
    model.double().cpu().register_forward_hook(lambda *_: 1 / 0)
    model[0] = nn.Linear(1, 1)
    torch.manual_seed(context.round)
    return scores
