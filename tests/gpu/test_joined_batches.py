"""A GPU scores several evaluation batches at once, if that changes no score and memory has room."""

import numpy as np
import pytest
import standin
import torch
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry import Ledger
from hpc_fl.training.evaluation import joined_batches, measure
from hpc_fl.training.objectives.losses import LOSSES, CustomLoss

pytestmark = [pytest.mark.standin, pytest.mark.every_case]

WIDTH = 256
SAMPLE_BYTES = 4 * WIDTH
X = np.random.default_rng(0).standard_normal((80, 3), dtype=np.float32)
Y = np.arange(80) % 2
SINGLE = [4] * 16


@pytest.fixture(autouse=True)
def _small_sizes(monkeypatch):
    """Scale both sizes down alike, so that a single batch has 4 samples."""
    scale = measure.BATCH_BYTES // (4 * SAMPLE_BYTES)
    monkeypatch.setattr(measure, "BATCH_BYTES", measure.BATCH_BYTES // scale)
    monkeypatch.setattr(joined_batches, "GPU_BATCH_BYTES", joined_batches.GPU_BATCH_BYTES // scale)


def recording_model(batches, *layers, scratch_bytes=0):
    """Its passes need ``scratch_bytes`` a sample that no layer's output shows."""

    def record(module, inputs):
        (x,) = inputs
        if not module.training and len(x) > 2:  # Two samples measure the activations.
            batches.append(len(x))
            x.new_empty(len(x) * scratch_bytes, dtype=torch.uint8)

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, WIDTH), *layers, nn.Linear(WIDTH, 2))
    model.register_forward_pre_hook(record)
    return model


@torch.no_grad()
def scored(model, loss=LOSSES["cross_entropy"], observe=None, device="cuda", ranks=None, **options):
    flat = FlatModel(model.to(device).eval())
    scorer = measure.Measure(flat, loss, ranks or solo(), Ledger(), **{"joins": True, **options})
    return scorer.samples(torch.tensor(X[:64], device=device), torch.tensor(Y[:64], device=device), observe)


@pytest.mark.parametrize("obstacle", [None, "state", "background"])
def test_a_run_scores_eight_batches_in_a_call_where_that_changes_nothing(obstacle, tmp_path):
    class Stores(nn.Module):
        def forward(self, x):
            self.last = x.detach()
            return x

    batches = []
    layers = [Stores()] if obstacle == "state" else []
    settings = ["rounds=1", "parties=1", "training.batch_size=4", "evaluate.parties=false"]
    if obstacle == "background":
        settings.append("exchange.overlap=true")
    data = hpc_fl.from_arrays("points", X[64:], Y[64:], X[:64], Y[:64])
    config = hpc_fl.make_config({"partition": "shuffle", "telemetry": {"report": False}}, settings)
    hpc_fl.train(config, model=lambda: recording_model(batches, *layers), dataset=data, run_dir=tmp_path)
    assert batches[-3:] == ([4, 4, 4] if obstacle else [32, 4, 32])  # The last evaluation compares too.


def test_joining_keeps_the_scores_and_the_batches_of_metrics():
    batches = []
    observed = []
    terms = scored(recording_model(batches), observe=lambda _, targets: observed.append(targets.tolist()))
    assert batches == [32, 4, 32]  # The first two are compared.
    assert observed == Y[:64].reshape(16, 4).tolist()
    np.testing.assert_allclose(terms, scored(recording_model([]), joins=False), rtol=1e-5)


@pytest.mark.parametrize(
    ("layers", "options"),
    [
        ([], {"joins": False}),
        ([], {"batch_size": 4}),
        ([], {"device": "cpu"}),
        ([], {"loss": CustomLoss(lambda outputs, _: outputs.softmax(0)[:, 0])}),
        ([nn.BatchNorm1d(WIDTH, track_running_stats=False)], {}),
    ],
    ids=["steers-training", "given-size", "cpu", "users-loss", "batch-statistics"],
)
def test_batches_stay_single(layers, options):
    batches = []
    scored(recording_model(batches, *layers), **options)
    assert batches == SINGLE


def test_a_batch_is_halved_until_it_fits(monkeypatch):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (1 << 40, 1 << 40))  # Other tensors may exist.
    batches = []
    with standin.capacity(5 << 20):
        terms = scored(recording_model(batches, scratch_bytes=1 << 20))
    assert batches == [32, 16, 8, *SINGLE]
    np.testing.assert_array_equal(terms, scored(recording_model([]), joins=False))
    with standin.capacity(3 << 20), pytest.raises(torch.OutOfMemoryError):
        scored(recording_model([], scratch_bytes=1 << 20))


def test_a_gpu_that_is_half_full_keeps_its_memory_for_others():
    batches = []
    with standin.capacity(1 << 20):
        _other_ranks = torch.empty(600 << 10, dtype=torch.uint8, device="cuda")
        scored(recording_model(batches))
    assert batches == SINGLE


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


def batch_statistics(x):
    return nn.functional.batch_norm(x, None, None, training=True)


def test_any_error_halves_the_batch_and_releases_its_memory(monkeypatch):
    def limit(x):
        assert len(x) <= 8
        return x

    allocated = []
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: allocated.append(torch.cuda.memory_allocated()))
    batches = []
    scored(recording_model(batches, Apply(limit)))
    assert batches == [32, 16, 8, 4, *[8] * 7]
    assert allocated == [allocated[0]] * 2  # Neither failed batch's activations were still alive.


@pytest.mark.parametrize(
    "function",
    [
        batch_statistics,
        lambda x: x + torch.arange(len(x), device=x.device)[:, None],
        lambda x: nn.functional.dropout(x, training=True),
    ],
    ids=["statistics", "position", "draws"],
)
def test_outputs_that_depend_on_the_batch_keep_their_scores(function):
    terms = scored(recording_model([], Apply(function)))
    np.testing.assert_array_equal(terms, scored(recording_model([], Apply(function)), joins=False))


def test_rounding_is_no_dependence_on_the_batch():
    batches = []
    scored(recording_model(batches, Apply(lambda x: x.half().float() if len(x) > 4 else x)))
    assert batches == [32, 4, 32]


@torch.no_grad()
def test_a_dependence_on_the_batch_that_training_brings_ends_the_joining():
    batches = []
    gate = torch.zeros((), device="cuda")
    model = recording_model(batches, Apply(lambda x: x + gate * batch_statistics(x))).cuda().eval()
    scorer = measure.Measure(FlatModel(model), LOSSES["cross_entropy"], solo(), Ledger(), joins=True)
    samples = torch.tensor(X[:64]).cuda(), torch.tensor(Y[:64]).cuda()
    scorer.samples(*samples)
    assert batches == [32, 4, 32]
    gate += 1
    scorer.compare_again()
    scorer.samples(*samples)
    assert batches[-16:] == SINGLE


def test_the_memory_of_the_last_joined_batch_is_released_if_it_fills_the_gpu(monkeypatch):
    batches = []
    released = []
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: ((len(batches) < 3) << 40, 1 << 40))
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: released.append(list(batches)))
    scored(recording_model(batches))
    assert released == [[32, 4, 32]]


@pytest.mark.parametrize(("reserved", "size"), [(25, 16), (26, 4)])
def test_two_ranks_on_a_gpu_each_count_half_of_it(reserved, size, monkeypatch):
    monkeypatch.setattr(joined_batches, "gpu_use", lambda _: {"host_gpus": 1})
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (100 - reserved, 100))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: reserved)
    batches = []
    scored(recording_model(batches), ranks=run_ranks(2, lambda transport: transport)[0])
    assert batches[-1] == size


@torch.no_grad()
def test_only_a_miss_after_the_first_round_ends_the_joining_for_good():
    batches = []
    gate = torch.ones((), device="cuda")
    model = recording_model(batches, Apply(lambda x: x + gate * batch_statistics(x))).cuda().eval()
    scorer = measure.Measure(FlatModel(model), LOSSES["cross_entropy"], solo(), Ledger(), joins=True)
    largest = []
    for depends_on_batch in (1, 0, 1, 0):
        gate.fill_(depends_on_batch)
        scorer.samples(torch.tensor(X[:64]).cuda(), torch.tensor(Y[:64]).cuda())
        largest.append(batches[-1])
        scorer.compare_again()
    assert largest == [4, 32, 4, 4]


def test_the_output_of_a_recurrent_layer_limits_the_batch():
    batches = []

    class Recurrent(nn.Module):
        def __init__(self):
            super().__init__()
            self.lstm = nn.LSTM(3, WIDTH, batch_first=True)

        def forward(self, x):
            batches.append(len(x))
            return self.lstm(x[:, None])[0][:, -1, :2]

    scored(Recurrent())
    assert max(batches) == 32
