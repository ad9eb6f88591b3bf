"""A model and a strategy as a user would write them, with no knowledge of devices."""

from dataclasses import dataclass

import torch
from torch import nn

from hpc_fl.strategies import Strategy


def hourglass(norms=(), frozen=False):
    """Return two equal halves with a narrow waist, so that activations between stages are tiny."""

    def half(place, inputs, outputs):
        norm = [nn.BatchNorm1d(inputs)] if place in norms else []
        return nn.Sequential(*norm, nn.Linear(inputs, 256), nn.Tanh(), nn.Linear(256, outputs))

    return nn.Sequential(half(0, 12, 2).requires_grad_(not frozen), half(1, 2, 12))


@dataclass(frozen=True)
class NormalisedMomentum(Strategy):
    """Uses whole-model statistics, masks, indices and a tensor that it creates on ``update.device``."""

    def init(self, trainable, device):
        return {"momentum": torch.zeros(trainable, device=device), "cosine": torch.zeros((), device=device)}

    def step(self, params, update, state):
        update[update.abs().topk(3).indices] *= 0.5
        update[update < 0] *= 0.9
        limit = update.abs().median() * torch.tensor([4.0], device=update.device)
        state["cosine"] = torch.cosine_similarity(update, state["momentum"], 0)
        state["momentum"] = 0.5 * state["momentum"] + update.clamp(-limit, limit) / update.norm()
        params += 0.1 * state["momentum"]
