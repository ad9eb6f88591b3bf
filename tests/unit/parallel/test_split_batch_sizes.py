"""A split uses a trace only for the batch sizes that it holds for."""

from copy import deepcopy

import pytest
import torch
from torch import nn
from torch.nn import functional

from hpc_fl.errors import MicrobatchError
from hpc_fl.parallel import split
from hpc_fl.parallel.traced import batch_sizes


class Scaled(nn.Module):
    """Multiplies its hidden values by ``scale(x, labels)``."""

    def __init__(self, scale):
        super().__init__()
        torch.manual_seed(0)
        self.scale = scale
        self.first = nn.Linear(4, 8)
        self.second = nn.Linear(8, 4)

    def forward(self, x, labels):
        return self.second(self.first(x).tanh() * self.scale(x, labels))


def batch(rows):
    return torch.linspace(-1, 2, 4 * rows).view(rows, 4).sin(), torch.zeros(rows)


def assert_gradients_of_the_microbatches(model, whole, rows, microbatches):
    x, labels = batch(rows)
    model.module.zero_grad()
    whole.zero_grad()
    total = model.accumulate((x, labels), microbatches, lambda y, number: (number + 1) * y.square().sum())
    count = min(rows, microbatches)
    parts = zip(x.tensor_split(count), labels.tensor_split(count), strict=True)
    expected = sum((number + 1) * whole(*part).square().sum() for number, part in enumerate(parts))
    expected.backward()
    torch.testing.assert_close(total, expected.detach())
    torch.testing.assert_close(model.module.first.bias.grad, whole.first.bias.grad)


SCALES = {
    "len": lambda _, labels: 1 / len(labels),
    "threshold": lambda x, _: 2.0 if x.shape[0] > 5 else 1.0,
    "one sample": lambda x, _: 2.0 if x.shape[0] == 1 else 1.0,
}


@pytest.mark.parametrize("scale", SCALES)
@pytest.mark.parametrize("options", [{"stages": 2}, {"stages": 1, "shards": 2}], ids=["stages", "shards"])
def test_each_batch_size_gets_the_gradient_of_the_module(scale, options):
    module = Scaled(SCALES[scale])
    whole = deepcopy(module)
    model = split(module, batch(8), microbatches=1, samples=["x", "labels"], **options)
    model.place()
    for rows, microbatches in ((8, 1), (3, 1), (1, 1), (8, 1), (11, 2), (3, 2)):
        assert_gradients_of_the_microbatches(model, whole, rows, microbatches)


def test_a_new_mode_and_a_new_batch_size_may_come_together():
    module = Scaled(lambda _, labels: 1 / len(labels))
    whole = deepcopy(module)
    model = split(module, batch(8), microbatches=1, samples=["x", "labels"])
    module.scale = whole.scale = lambda _, labels: 3 / len(labels)
    assert_gradients_of_the_microbatches(model, whole, 3, 1)


def test_outputs_that_depend_on_a_constant_batch_size_cannot_be_divided():
    with pytest.raises(MicrobatchError, match="uses their number"):
        split(Scaled(SCALES["len"]), batch(8), microbatches=2, samples=["x", "labels"])


class MeanLoss(Scaled):
    def forward(self, x, labels):
        hidden = self.first(x.view(len(x), 4)).tanh()
        return self.second(hidden).square().sum() / len(x), labels * 2


def test_a_mean_over_a_constant_batch_size_is_divided_into_microbatches():
    module = MeanLoss(None)
    whole = deepcopy(module)
    model = split(module, batch(8), microbatches=4, samples=["x", "labels"])
    model.accumulate(batch(8), 4, lambda outputs, _: outputs[0] / 4)
    whole(*batch(8))[0].backward()
    torch.testing.assert_close(module.first.weight.grad, whole.first.weight.grad)


class Positions(nn.Module):
    """Expands its positions only for several samples, as transformers does."""

    def forward(self, x):
        positions = torch.arange(3)[None, :, None]
        if x.shape[0] != positions.shape[0]:
            positions = positions.expand(x.shape[0], -1, -1)
        return x[:] + positions


def test_a_single_sample_with_the_same_operations_shares_the_pipeline_and_is_traced_once(monkeypatch):
    traces = []
    capture_like = batch_sizes.capture_like
    monkeypatch.setattr(
        batch_sizes, "capture_like", lambda *args, **kwargs: traces.append(1) or capture_like(*args, **kwargs)
    )
    layer = nn.TransformerEncoderLayer(4, 2, 8, batch_first=True)
    x = torch.randn(8, 3, 4)
    model = split(nn.Sequential(Positions(), layer, nn.Linear(4, 4)), x, microbatches=4)
    first = model.pipeline
    for rows in (8, 5, 1, 5):
        model.backward(x[:rows], x[:rows], functional.mse_loss)
        assert model.pipeline is first
    assert len(traces) == 1
