"""The model, the data, the training and the test, which are the same under Flower and hpc_fl."""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset, random_split


def make_model() -> nn.Module:
    """Return a small classifier."""
    return nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))


def load_data() -> list[Subset]:
    """Return the training set and the test set."""
    images, labels = load_digits(return_X_y=True)
    digits = TensorDataset(torch.tensor(images / 16).float(), torch.tensor(labels))
    return random_split(digits, [1500, 297], torch.Generator().manual_seed(0))


def train(model: nn.Module, loader: DataLoader, epochs: int) -> float:
    """Train the model in place, and return the mean loss."""
    optimizer, total = torch.optim.Adam(model.parameters(), lr=0.01), 0.0
    for _ in range(epochs):
        for images, labels in loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(images), labels)
            loss.backward()
            optimizer.step()
            total += loss.item()
    return total / (epochs * len(loader))


@torch.no_grad()
def test(model: nn.Module, loader: DataLoader) -> tuple[float, float]:
    """Return the mean loss and the accuracy."""
    loss = hits = 0.0
    for images, labels in loader:
        logits = model(images)
        loss += nn.functional.cross_entropy(logits, labels, reduction="sum").item()
        hits += (logits.argmax(1) == labels).sum().item()
    return loss / len(loader.dataset), hits / len(loader.dataset)
