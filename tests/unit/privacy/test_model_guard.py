"""With an epsilon, the model changes only through the mechanism, and holds no other trace of private rows."""

import json

import numpy as np
import pytest
import torch
from laws.training_laws import QUIET
from safetensors.torch import load_file
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.privacy.mechanism import GaussianMechanism

OUTLIER = 1000.0
TRAINING = {"steps": 2, "batch_size": 4, "executor": "loop", "optimizer": {"name": "SGD", "lr": 0.01}}
NOISE = [{"name": "clip", "norm": 0.01}, {"name": "noise", "multiplier": 5, "where": "central"}]
PARTY = {"strategy": {"name": "fedavg", "weighting": "equal"}, "exchange": {"transforms": NOISE}}
DP_SGD = {"training": TRAINING | {"dp": {"norm": 0.1, "multiplier": 5}}}
ACCEPT = {"accept": ["noise_without_guarantee"]}
BUDGET = {"privacy": {"epsilon": 50}}
GOSSIP = DP_SGD | {"exchange": {"topology": "ring"}}
both = pytest.mark.parametrize("keys", [PARTY, DP_SGD], ids=["party", "dp_sgd"])


@pytest.fixture(autouse=True)
def _silent_mechanism(monkeypatch):
    monkeypatch.setattr(GaussianMechanism, "noise", lambda _, size, *__: torch.zeros(size, dtype=torch.int64))


class Writer(nn.Module):
    """Stores the largest input in the tensor or attribute ``target`` whenever ``when(module, x)`` holds."""

    def __init__(self, target, when):
        super().__init__()
        self.out = nn.Linear(3, 2)
        self.target = target
        self.when = when
        self.calls = 0
        self.trained = nn.Parameter(torch.zeros(()))
        self.frozen = nn.Parameter(torch.zeros(()), requires_grad=False)
        self.register_buffer("constant", torch.zeros(()))
        self.register_buffer("created", None)
        self.extra = torch.zeros(())
        self.attribute = None

    def get_extra_state(self):
        return self.extra

    def forward(self, x):
        self.calls += 1
        if self.when(self, x):
            if self.target in ("created", "attribute"):
                setattr(self, self.target, x.detach().max())
            else:
                getattr(self, self.target).data.copy_(x.detach().max())
        return self.out(x.tanh()) + self.trained


def first_call(module, _):
    return module.calls == 1


def in_training(module, _):
    return torch.is_grad_enabled() and module.training


def in_evaluation(module, x):
    return not module.training and len(x) > 4


def on_the_outlier(_, x):
    return bool(x.max() == OUTLIER)


def train(folder, model, keys, *, ranks=1, resume=False, metrics=None, **changes):
    """Return the trained module, the last record, and the largest magnitude in any saved model."""
    x = np.random.default_rng(0).normal(size=(29, 3)).astype(np.float32)
    x[:, 0] = OUTLIER
    y = (x[:, 1] > 0).astype(np.int64)
    base = {"rounds": 2, "parties": 3, "partition": "shuffle", "training": TRAINING, "telemetry": QUIET}
    asked = hpc_fl.make_config(base | keys | changes)
    data = hpc_fl.from_arrays("rows", x[:21], y[:21], x[21:], y[21:])

    def one(transport):
        given = {"model": model, "dataset": data, "metrics": metrics}
        return hpc_fl.train(asked, **given, transport=transport, run_dir=folder, resume=resume).model

    module = one(solo()) if ranks == 1 else run_ranks(ranks, one)[0]
    return module, read_jsonl(folder / "metrics.jsonl")[-1], largest_saved(folder)


def largest_saved(folder):
    tensors = [tensor for path in folder.rglob("model.safetensors") for tensor in load_file(path).values()]
    return max((tensor.abs().max().item() for tensor in tensors), default=0.0)


@both
@pytest.mark.parametrize("target", ["trained", "frozen", "created", "attribute", "extra"])
def test_a_first_batch_initialisation_never_sees_private_rows(keys, target, tmp_path, caplog):
    for rounds in (1, 2):
        model = lambda: Writer(target, first_call)  # noqa: E731
        module, record, largest = train(tmp_path, model, keys, rounds=rounds, resume=True)
        assert record["epsilon"] > 0
        assert largest < 2
        assert getattr(module, target) < 1
    assert module.frozen == 0
    assert f"{target}" in caplog.text
    assert "in its first call" in caplog.text


@pytest.mark.parametrize("when", [in_training, in_evaluation, on_the_outlier])
@pytest.mark.parametrize("target", ["frozen", "constant", "created", "extra"])
def test_a_write_outside_the_noise_ends_the_epsilon_or_the_run(target, when, tmp_path):
    if (
        when is on_the_outlier and target == "constant"
    ):  # The trial shows it, and it is treated like BatchNorm.
        with pytest.raises(ConfigError, match="buffers"):
            train(tmp_path, lambda: Writer(target, when), PARTY)
        return
    if target == "frozen" and when is in_training:
        with pytest.raises(ModelError, match="would leak from each party"):
            train(tmp_path / "accepted", lambda: Writer(target, when), PARTY | ACCEPT)
    else:
        _, record, _ = train(tmp_path / "accepted", lambda: Writer(target, when), PARTY | ACCEPT)
        assert "epsilon" not in record
        assert target in record["no_guarantee"]
    for name, keys in {"default": PARTY, "budget": PARTY | BUDGET | ACCEPT, "dp_sgd": DP_SGD}.items():
        with pytest.raises(ModelError, match=rf"no epsilon would hold.*{target}"):
            train(tmp_path / name, lambda: Writer(target, when), keys, checkpoint={"every": 1})
        assert largest_saved(tmp_path / name) < 2


@pytest.mark.parametrize("target", ["trained", "frozen"])
@pytest.mark.parametrize(
    "mode",
    [
        {},
        GOSSIP,
        {"exchange": {"overlap": True}},
        {"strategy": {"name": "fedbuff", "buffer": 2}, "simulate": {}},
        {"strategy": {"name": "diloco", "fragments": 2}},
    ],
    ids=["synchronous", "gossip", "background", "virtual", "streaming"],
)
def test_dp_sgd_checks_values_in_every_mode(mode, target, tmp_path):
    with pytest.raises(ModelError, match=f"changes the parameter {target}"):
        train(tmp_path, lambda: Writer(target, in_training), DP_SGD | mode)
    assert largest_saved(tmp_path) < 2


def test_a_write_on_one_rank_ends_the_epsilon_of_all(tmp_path):
    made = []

    def model():
        made.append(Writer("frozen", in_training if len(made) == 2 else lambda *_: False))
        return made[-1]

    assert "frozen" in train(tmp_path, model, PARTY | ACCEPT, ranks=3)[1]["no_guarantee"]


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("keys", "when"),
    [
        (PARTY, on_the_outlier),
        (PARTY | {"training": TRAINING | {"executor": "auto"}}, on_the_outlier),
        (PARTY | {"training": TRAINING | {"executor": "hogwild"}}, on_the_outlier),
        (DP_SGD, in_evaluation),
        (GOSSIP, in_evaluation),
    ],
)
def test_trials_and_evaluations_leave_no_trace_in_trained_parameters(keys, when, tmp_path):
    metrics = {"hits": lambda outputs, targets: (outputs.argmax(1) == targets).float().mean()}
    module, record, largest = train(tmp_path, lambda: Writer("trained", when), keys, metrics=metrics)
    assert record["epsilon"] > 0
    assert largest < 2
    assert module.trained.abs() < 0.1


@pytest.mark.parametrize("parallel", [{"stages": 1}, {"stages": 2}, {"stages": 2, "trace": True}])
def test_tracing_a_split_marks_no_token(parallel, tmp_path):
    vectors = 2 + torch.rand(30, 4)

    def model():
        table = nn.Embedding.from_pretrained(vectors.clone(), freeze=False, max_norm=1.0)
        return nn.Sequential(table, nn.Flatten(), nn.Linear(12, 5), nn.Linear(5, 2))

    rows = [(torch.arange(3) + 3 * row, row % 2) for row in range(8)]
    asked = hpc_fl.make_config(
        {"rounds": 1, "parties": 1, "training": TRAINING, "parallel": parallel, "telemetry": QUIET} | PARTY
    )
    data = hpc_fl.from_torch({0: rows}, rows, classes=2)
    result = hpc_fl.train(asked, model=model, dataset=data, transport=solo(), run_dir=tmp_path)
    assert read_jsonl(tmp_path / "metrics.jsonl")[-1]["epsilon"] > 0
    assert (result.model[0].weight - vectors).norm() < 0.011


class Harmless(nn.Module):
    """Has a lazy layer, a cache and masked weights, none of which depends on the samples."""

    def __init__(self):
        super().__init__()
        self.first = nn.LazyLinear(4)
        self.out = nn.Linear(4, 2)
        self.fixed = nn.Parameter(torch.ones(4), requires_grad=False)
        self.register_buffer("mask", torch.tensor([1.0, 0, 1, 1]))
        self.register_buffer("cache", None)

    def forward(self, x):
        if self.cache is None:
            self.cache = torch.arange(4.0)
        self.out.weight.data.mul_(self.mask)
        self.fixed.data.mul_(self.mask)
        return self.out(self.first(x.tanh()) * self.fixed + self.cache)


@both
def test_writes_that_ignore_the_samples_keep_the_epsilon(keys, tmp_path):
    module, record, _ = train(tmp_path, Harmless, keys | BUDGET, ranks=2)
    assert record["epsilon"] > 0
    assert module.cache.tolist() == [0, 1, 2, 3]
    assert torch.equal(module.fixed, module.mask)


def as_begun_without_guard(folder):
    facts = json.loads((folder / "versions.json").read_text())
    del facts["model_guard"]
    facts["format"] = 4  # The last one without the guard.
    (folder / "versions.json").write_text(json.dumps(facts))


@pytest.mark.every_case
@both
@pytest.mark.parametrize(
    ("target", "when", "budget"),
    [("trained", first_call, BUDGET), ("created", first_call, BUDGET), ("frozen", in_training, {})],
)
def test_a_stored_run_with_a_leak_resumes_without_an_epsilon(keys, target, when, budget, tmp_path, caplog):
    train(tmp_path, lambda: Writer(target, lambda *_: False), keys | budget, rounds=1)
    as_begun_without_guard(tmp_path)
    for rounds in (2, 3):
        caplog.clear()
        module, record, _ = train(
            tmp_path, lambda: Writer(target, when), keys | budget, rounds=rounds, resume=True
        )
        assert record["round"] == rounds
        assert "epsilon" not in record
        assert "epsilons that an older release recorded are invalid" in caplog.text
    assert target != "created" or module.created == OUTLIER  # The stored weights were trained with it.


@both
def test_a_stored_run_without_a_leak_keeps_its_epsilon(keys, tmp_path):
    first = train(tmp_path, Harmless, keys | BUDGET, rounds=1)[1]
    as_begun_without_guard(tmp_path)
    assert train(tmp_path, Harmless, keys | BUDGET, resume=True)[1]["epsilon"] > first["epsilon"]
