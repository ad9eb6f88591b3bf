"""A pipeline warns once of a buffer that advances in each micro-batch, and of no other."""

import warnings
from copy import deepcopy
from functools import partial

import pytest
import torch
from laws import batch_runs
from torch import nn
from torch.nn import functional
from torch.nn.utils import parametrizations

import hpc_fl
from hpc_fl.parallel import split

WIDTH = 5
X, Y = batch_runs.points(16, 0)


class Updating(nn.Linear):
    """Calls ``update`` with itself and its input in training, and adds what that returns to its output."""

    def __init__(self, update):
        super().__init__(WIDTH, WIDTH)
        self.update = update
        self.register_buffer("average", self.bias.detach().clone())  # It starts at its target.
        self.register_buffer("count", torch.tensor(0))

    def forward(self, x):
        term = self.update(self, x) if self.training else None
        return super().forward(x) if term is None else super().forward(x) + term


def in_place(layer, _):
    layer.average.lerp_(layer.bias.detach(), 0.1)


def assigned(layer, _):
    layer.average = layer.average.lerp(layer.bias.detach(), 0.1)


def through_data(layer, _):
    layer.average.data.lerp_(layer.bias.data, 0.1)


def data_assigned(layer, _):
    layer.average.data = layer.average.data.lerp(layer.bias.data, 0.1)


def without_gradients(layer, _):
    with torch.no_grad():
        layer.average.lerp_(layer.bias, 1e-4)


def from_the_batch(layer, x):
    return layer.average.lerp_(x.detach().mean(0), 0.5).clone()


def last_batch(layer, x):
    layer.average.copy_(x.detach().mean(0))


def counts_calls(layer, _):
    layer.count += 1
    return layer.count / 10


def counts_by_assignment(layer, _):
    layer.count = layer.count + 1


def counts_samples(layer, x):
    layer.count += x.shape[0]


def counts_after_reading(layer, _):
    term = layer.count / 10
    layer.count += 1
    return term


def refills_a_table(layer, _):
    layer.average = torch.arange(WIDTH) / 7
    return layer.average


class ActivatedNorm(nn.BatchNorm1d):
    def forward(self, x):
        self.num_batches_tracked.add_(1)
        return functional.batch_norm(x, self.running_mean, self.running_var, training=self.training).relu()


class NormWithoutGradients(nn.BatchNorm1d):
    def forward(self, x):
        with torch.no_grad():
            normalised = super().forward(x)
        return x + normalised


def around(layer):
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), layer, nn.Linear(WIDTH, 3))


def warnings_of(work):
    with warnings.catch_warnings(record=True, action="always") as caught:
        work()
    return [str(warning.message) for warning in caught if warning.category is RuntimeWarning]


UPDATES = (
    *(in_place, assigned, through_data, data_assigned, without_gradients, from_the_batch, last_batch),
    *(counts_by_assignment, counts_samples, counts_after_reading),
)
ADVANCING = {update.__name__: partial(Updating, update) for update in UPDATES} | {
    "spectral_norm": lambda: parametrizations.spectral_norm(nn.Linear(WIDTH, WIDTH)),
    "hooked_spectral_norm": lambda: nn.utils.spectral_norm(nn.Linear(WIDTH, WIDTH)),
    "instance_norm": lambda: nn.Sequential(
        nn.Unflatten(1, (1, WIDTH)), nn.InstanceNorm1d(1, track_running_stats=True), nn.Flatten()
    ),
}


@pytest.mark.parametrize("case", ADVANCING)
def test_an_advancing_buffer_gets_one_warning_and_keeps_its_value(case):
    module = around(ADVANCING[case]())
    before = deepcopy(module.state_dict())
    said = warnings_of(lambda: split(module, X, microbatches=2))
    (warning,) = [text for text in said if "buffer" in text]
    assert "in every call (1." in warning
    assert warning.endswith("Set microbatches to 1.")
    torch.testing.assert_close(module.state_dict(), before, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("update", "microbatches"), [(counts_calls, 2), (refills_a_table, 2), (from_the_batch, 1)]
)
def test_a_buffer_that_ends_as_in_the_unsplit_model_gets_no_warning(update, microbatches):
    whole = around(Updating(update))
    module = deepcopy(whole)
    functional.cross_entropy(whole(X), Y).backward()
    assert not warnings_of(
        lambda: split(module, X, microbatches=microbatches).backward(X, Y, functional.cross_entropy)
    )
    torch.testing.assert_close(module.state_dict(), whole.state_dict())
    torch.testing.assert_close(module[0].weight.grad, whole[0].weight.grad)


def test_a_counter_of_the_outermost_module_gets_no_warning():
    class Counted(nn.Sequential):
        def forward(self, x):
            outputs = super().forward(x)
            self.calls += 1
            return outputs

    module = Counted(*batch_runs.mlp())
    module.register_buffer("calls", torch.tensor(0))
    assert not warnings_of(lambda: split(module, X).backward(X, Y, functional.cross_entropy))
    assert module.calls == 1


def test_a_counter_advances_in_each_microbatch_unless_batchnorm_is_deferred():
    module = around(Updating(counts_calls))
    (warning,) = warnings_of(lambda: split(module, X, microbatches=2, deferred_batchnorm=False))
    assert "(1.count)" in warning


@pytest.mark.parametrize("deferred", [True, False])
def test_batchnorm_gets_no_warning(deferred):
    norms = (nn.BatchNorm1d, nn.SyncBatchNorm, ActivatedNorm, NormWithoutGradients)
    module = around(nn.Sequential(*(norm(WIDTH) for norm in norms)))
    assert not warnings_of(lambda: split(module, X, microbatches=2, deferred_batchnorm=deferred))


def test_an_update_that_is_turned_on_after_the_split_gets_its_warning_then():
    module = around(Updating(from_the_batch).eval())
    model = split(module, X, microbatches=2)
    module.train()
    step = partial(model.backward, X, Y, functional.cross_entropy)
    (warning,) = warnings_of(lambda: (step(), step()))
    assert "(1.average)" in warning


@pytest.mark.parametrize(
    ("parallel", "ranks", "count"),
    [({"trace": True}, 2, 1), ({"microbatches": 1}, 1, 0), ({"trace": False}, 1, 0)],
)
def test_a_run_warns_once_and_not_after_following_the_advice(parallel, ranks, count, tmp_path, caplog):
    def data(_rank):
        return hpc_fl.from_arrays("points", X.numpy(), Y.numpy(), X.numpy(), Y.numpy())

    def model():
        return around(Updating(from_the_batch))

    settings = {"parties": 2, "parallel": {"stages": 2} | parallel, "training": {"batch_size": 8}}
    assert not warnings_of(lambda: batch_runs.train(tmp_path, model, data, ranks=ranks, **settings))
    said = [record.getMessage() for record in caplog.records if "updates a buffer" in record.getMessage()]
    assert len(said) == count
    assert all("parallel.trace: false" in text for text in said)
