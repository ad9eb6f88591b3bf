"""Models that initialise themselves, cache or assign their weights, or have sparse gradients."""

import logging
import random

import numpy as np
import pytest
import torch
from support.local_functions import regression
from torch import nn
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import HpcFlError, ModelError

X = torch.randn(91, 4, generator=torch.Generator().manual_seed(0))
Y = X @ torch.tensor([[1.0], [-1.0], [2.0], [0.5]])
LINE = hpc_fl.from_arrays("line", X[20:], Y[20:], X[:20], Y[:20])
BASE = "rounds=2 parties=3 partition=shuffle training.batch_size=8 training.executor=loop device=cpu"
QUIET = "telemetry={progress: false, tensorboard: false, report: false}"


@pytest.fixture
def train(tmp_path_factory):
    def run(model, *settings, ranks=1, dataset=LINE, **more):
        config = hpc_fl.load_config(None, [*BASE.split(), QUIET, *settings])
        more |= {"model": model, "dataset": dataset, "run_dir": tmp_path_factory.mktemp("run")}
        return run_ranks(ranks, lambda transport: hpc_fl.train(config, transport=transport, **more), 120)[0]

    return run


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


class ActNorm(nn.Linear):
    """Sets its bias at the first call, and notes that in a buffer of the given value, or in an attribute."""

    def __init__(self, flag, *, assigns=False):
        super().__init__(4, 1)
        self.assigns = assigns
        if isinstance(flag, torch.Tensor):
            self.register_buffer("is_initialised", flag.clone())
        else:
            self.is_initialised = flag

    def forward(self, x):
        if not self.is_initialised:
            bias = x.mean().reshape(1).detach()
            if self.assigns:
                self.bias.data = bias
            else:
                self.bias.data.copy_(bias)
            self.is_initialised += 1
        return super().forward(x)


@pytest.mark.parametrize("flag", [torch.tensor(0), torch.tensor(0.0), 0])
@pytest.mark.parametrize("assigns", [False, True])
def test_an_initialisation_at_the_first_call_is_refused_with_advice_that_helps(train, caplog, flag, assigns):
    def called_once():
        model = ActNorm(flag, assigns=assigns)
        model(X)
        return model

    train(called_once)
    assert not warnings_in(caplog)
    with pytest.raises(ModelError, match=r"initialises bias at its first call.*Call the model once"):
        train(lambda: ActNorm(flag, assigns=assigns))
    train(lambda: ActNorm(flag, assigns=assigns), "accept=[initialisation_at_first_call]")


class MaxNorm(nn.Linear):
    def __init__(self, *, assigns):
        super().__init__(4, 1)
        self.assigns = assigns

    def forward(self, x):
        limited = torch.renorm(self.weight.data, p=2, dim=0, maxnorm=0.25)
        if self.assigns:
            self.weight.data = limited
        else:
            self.weight.data.copy_(limited)
        return super().forward(x)


class TrainingActNorm(ActNorm):
    def forward(self, x):
        return super().forward(x) if self.training else nn.Linear.forward(self, x)


def one_step(model, _batches, _context):
    model(X).sub(Y).square().mean().backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    model.eval()


def own_functions(train, model, *settings, local=one_step):
    def evaluate(model, _batches, _context):
        return {"loss": model.eval()(X).sub(Y).square().mean()}

    return train(model, "training.batches=loader", *settings, local=local, evaluate=evaluate).model


def assert_two_plain_steps(trained, model):
    expected = model()
    for _ in range(2):
        expected.zero_grad()
        one_step(expected.train(), None, None)
    torch.testing.assert_close(trained.state_dict(), expected.state_dict())


@pytest.mark.parametrize("assigns", [False, True])
def test_a_layer_initialises_itself_only_once_under_both_functions(train, assigns):
    def model():
        torch.manual_seed(0)
        return nn.Sequential(TrainingActNorm(0, assigns=assigns))

    assert_two_plain_steps(own_functions(train, model), model)


class Binned(nn.Embedding):
    def forward(self, x):
        return super().forward((x > 0).long()).sum((1, 2)).unsqueeze(1)


@pytest.mark.parametrize(
    "model",
    [
        lambda: MaxNorm(assigns=False),
        lambda: MaxNorm(assigns=True),
        lambda: Binned(2, 8, max_norm=0.5),
        lambda: nn.Sequential(
            nn.LazyLinear(3), nn.LazyBatchNorm1d(), nn.utils.spectral_norm(nn.Linear(3, 1))
        ),
    ],
)
def test_other_writes_in_forward_get_no_warning(train, caplog, model):
    train(model)
    assert not warnings_in(caplog)


@pytest.mark.parametrize(
    "settings",
    [
        [],
        ["training.optimizer=Adam", "training.keep_optimizer=true"],
        ["training.clip_norm=0.5"],
        ["strategy=scaffold"],
        ["exchange.topology=ring"],
        ["training.personal=[weight]"],
        ["training.dtype=bfloat16"],
        ["training.executor=auto"],
    ],
)
def test_an_assignment_to_data_trains_like_a_copy(train, settings):
    copying = train(lambda: MaxNorm(assigns=False), *settings, "training.executor=loop", ranks=2)
    assigning = train(lambda: MaxNorm(assigns=True), *settings, ranks=2)
    assert assigning.loss == copying.loss
    torch.testing.assert_close(
        assigning.model(X.to(copying.model.bias)), copying.model(X.to(copying.model.bias))
    )


class Derived(nn.Module):
    """Uses the exponential of its weights, which it may keep until ``train()`` is called."""

    def __init__(self, *, caches):
        super().__init__()
        self.raw = nn.Parameter(torch.zeros(4, 1))
        self.shift = nn.Parameter(torch.zeros(1))
        self.caches = caches
        self.cache = {}

    def train(self, mode=True):
        if mode:
            self.cache.clear()
        return super().train(mode)

    def forward(self, x):
        weight = self.raw.exp() + self.shift - 1
        if self.caches and not self.training:
            weight = self.cache.setdefault("weight", weight.detach())
        return x @ weight


@pytest.mark.parametrize(
    "settings",
    [
        ["exchange.topology=ring"],
        ["training.personal=[shift]"],
        ["strategy=ditto"],
        ["strategy=ensemble", "rounds=1"],
        ["strategy=distil"],
        ["exchange.codec=onebit"],
        ["cohort={name: uniform, size: 1}", "rounds=4"],
        ["cohort={name: power_of_choice, size: 1, candidates: 3}", "training.personal=[shift]", "rounds=4"],
    ],
)
def test_a_cache_of_derived_weights_changes_no_score(train, settings):
    expected = train(lambda: Derived(caches=False), *settings, ranks=2)
    result = train(lambda: Derived(caches=True), *settings, ranks=2)
    assert result.outcome.scores == expected.outcome.scores
    assert torch.equal(result.model(X), expected.model(X))
    noise = [read_jsonl(run.run_dir / "metrics.jsonl")[-1].get("codec_noise") for run in (result, expected)]
    assert noise[0] == noise[1]


class Irrep(tuple):
    __slots__ = ()

    def __len__(self):
        raise NotImplementedError


class Unreadable(list):
    def __iter__(self):
        raise RuntimeError


class Proxy:
    def __getattribute__(self, name):
        raise ReferenceError


@pytest.mark.parametrize("kind", [Irrep, Unreadable, lambda _: Proxy()])
def test_an_attribute_that_cannot_be_read_ends_no_run(train, kind):
    def model():
        module = nn.Linear(4, 1)
        vars(module)["label"] = [kind([[]])]
        return module

    expected = train(lambda: nn.Linear(4, 1), local=regression)
    assert train(model, local=regression).loss == expected.loss


def test_what_a_tuple_without_a_length_holds_is_the_partys_own(train):
    def model():
        module = nn.Linear(4, 1)
        module.label = Irrep([[]])
        return module

    lengths = []

    def local(module, *_):
        module.label[0].append(1)
        lengths.append(len(module.label[0]))

    assert train(model, local=local).model.label[0] == []
    assert lengths == [1, 1, 1, 2, 2, 2]


@pytest.mark.parametrize(
    "settings",
    [
        ["training.clip_norm=0.5"],
        ["strategy=fedprox"],
        ["strategy=scaffold"],
        ["strategy=fedsgd"],
        ["training.clip_norm=0.5", "training.optimizer=Adam", "training.accumulate=2"],
    ],
)
def test_sparse_gradients_give_the_result_of_dense_ones(train, settings):
    dense = train(lambda: Binned(3, 2), *settings)
    sparse = train(lambda: Binned(3, 2, sparse=True), *settings)
    torch.testing.assert_close(sparse.model.weight, dense.model.weight)


@pytest.mark.parametrize("optimizer", ["Adam", "AdamW", "RMSprop"])
@pytest.mark.parametrize("executor", ["loop", "auto"])
def test_an_optimiser_without_sparse_steps_names_the_argument(train, optimizer, executor):
    settings = f"training.optimizer={optimizer}", f"training.executor={executor}"
    with pytest.raises(ModelError, match="sparse=False"):
        train(lambda: Binned(3, 2, sparse=True), *settings)


class Permuted(nn.Linear):
    def __init__(self, draw):
        super().__init__(4, 1)
        self.draw = draw
        self.generator = torch.Generator().manual_seed(0)
        self.order = None

    def forward(self, x):
        if self.order is None:
            self.order = torch.as_tensor(self.draw(self))
        return super().forward(x[:, self.order[self.order < 4]])


@pytest.mark.parametrize(
    "draw",
    [
        lambda model: torch.randperm(4, generator=model.generator),
        lambda _: torch.randperm(4),
        lambda _: np.random.permutation(4),  # noqa: NPY002
        lambda _: random.sample(range(4), 4),
        lambda _: np.random.default_rng().permutation(64),
    ],
)
def test_a_permutation_that_is_drawn_at_the_first_call_is_no_cached_input(train, caplog, draw):
    result = train(lambda: Permuted(draw))
    assert result.loss < result.initial_scores.loss
    assert not warnings_in(caplog)


@pytest.mark.parametrize(("part", "advice"), [(0, "inputs hold NaN"), (1, "targets hold NaN"), (None, "lr")])
def test_a_run_in_which_every_party_fails_blames_nan_only_if_there_is_one(train, part, advice):
    columns = [X.clone(), Y.clone()]
    if part is not None:
        columns[part][::3] = torch.nan
    parties = {name: TensorDataset(*(column[k::2] for column in columns)) for k, name in enumerate("ab")}
    dataset = hpc_fl.from_torch(parties, TensorDataset(X, Y))
    rate = "training.optimizer.lr=1e30" if part is None else "training.optimizer.lr=0.1"
    with pytest.raises(HpcFlError, match=advice) as raised:
        train(lambda: nn.Linear(4, 1), rate, "parties=2", "partition=natural", "rounds=20", dataset=dataset)
    assert ("lower training.optimizer.lr" in str(raised.value)) == (part is None)
