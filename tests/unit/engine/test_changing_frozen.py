"""A frozen parameter that forward changes is each party's own, or an error where it would leak."""

import json
from copy import deepcopy
from functools import partial

import pytest
import torch
from laws.training_laws import QUIET
from support.dying_ranks import Death, train_with_deaths
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.flat import FlatModel
from hpc_fl.errors import ModelError
from hpc_fl.models.state.frozen_writes import FrozenWatch

DATA = {"name": "synthetic", "samples": 96, "shape": [6], "classes": 3, "test_samples": 20}
SETTINGS = {"rounds": 3, "parties": 2, "data": DATA, "partition": "shuffle", "telemetry": QUIET}
TRAINING = {"executor": "loop", "batch_size": 8}
TRACED = {"parallel": {"stages": 2, "trace": True}}
GOSSIP = {"exchange": {"topology": "ring"}}
TWO_RANKS = {"stages": 2, "party_ranks": 2, "microbatches": 1}
WRITES = {
    "data": lambda slow, fast: slow.data.lerp_(fast.data, 0.1),
    "in place": lambda slow, fast: slow.lerp_(fast, 0.1),
    "assigned": lambda slow, fast: setattr(slow, "data", slow.lerp(fast, 0.1)),
    "aliased": lambda slow, fast: setattr(slow, "data", fast.data),
    "copied": lambda slow, fast: slow.copy_(fast),
    "clamped": lambda slow, _: slow.clamp_(-0.1, 0.1),
}

pytestmark = pytest.mark.filterwarnings("error:training has changed")


class Taught(nn.Module):
    def __init__(self, write="data", delay=0, buffer=False):
        super().__init__()
        self.student = nn.Linear(6, 4)
        self.head = nn.Linear(4, 3)
        self.write = WRITES[write]
        self.delay = delay
        weight = deepcopy(self.student.weight).requires_grad_(False)
        self.teacher = nn.Buffer(weight.data) if buffer else weight

    def forward(self, x):
        if self.training and self.delay:
            self.delay -= 1
        elif self.training:
            with torch.no_grad():
                self.write(self.teacher, self.student.weight)
        return self.head(self.student(x) + x @ self.teacher.T)


class Overwritten(Taught):
    def forward(self, x):
        self.teacher.copy_(self.student.weight.detach())
        return self.head(self.student(x) + x @ self.teacher.T)


class ReadLater(Taught):
    def forward(self, x):
        self.teacher.data.copy_(self.student.weight.data)
        return self.head(self.student(x)) + x @ self.teacher[:3].T


LATE = partial(Taught, delay=12)


def train(model, folder, ranks=1, **changes):
    config = hpc_fl.make_config(SETTINGS | {"training": TRAINING} | changes)

    def work(transport):
        return hpc_fl.train(config, model=model, run_dir=folder, resume=True, transport=transport)

    return (work(solo()) if ranks == 1 else run_ranks(ranks, work)[-1]).model.state_dict()


@pytest.mark.parametrize(
    ("write", "changes"), [("data", {}), ("in place", GOSSIP), ("assigned", {}), ("aliased", {})]
)
def test_a_teacher_trains_like_a_local_buffer_on_any_ranks_and_after_a_resume(write, changes, tmp_path):
    as_buffer = partial(Taught, write.replace("aliased", "copied"), buffer=True)
    local = TRAINING | {"buffers": {"teacher": "local"}}
    expected = train(as_buffer, tmp_path / "buffer", training=local, **changes)
    train(partial(Taught, write), tmp_path / "run", rounds=2, **changes)
    found = train(partial(Taught, write), tmp_path / "run", ranks=2, **changes)
    if write == "aliased":  # An alias also follows the last step.
        del found["teacher"], expected["teacher"]
    torch.testing.assert_close(found, expected)


@pytest.mark.parametrize(
    ("model", "changes"),
    [
        (LATE, {}),
        (LATE, GOSSIP),
        (partial(LATE, "copied"), {}),  # Evaluation would read the last party's copy.
        (LATE, {"training": TRAINING | {"executor": "hogwild"}}),
        (Taught, {"training": {"executor": "vmap"}}),
        (partial(Taught, "assigned"), TRACED),
        (Taught, TRACED),
        (partial(Taught, "copied"), TRACED),
        (partial(Taught, "in place"), TRACED),
    ],
)
def test_a_change_that_parties_would_share_is_an_error(model, changes, tmp_path):
    with pytest.raises(ModelError, match=r"parameter .?teacher"):
        train(model, tmp_path, **changes)


@pytest.mark.parametrize("write", ["assigned", "data", "in place"])
def test_a_split_by_default_keeps_a_teacher_for_each_party(write, tmp_path):
    expected = train(partial(Taught, write), tmp_path / "whole")
    torch.testing.assert_close(
        train(partial(Taught, write), tmp_path / "split", parallel={"stages": 2}), expected
    )


@pytest.mark.parametrize(
    "changes", [{"parallel": {"stages": 2, "trace": True}}, {"exchange": {"secure": {}}}]
)
def test_a_parameter_that_is_overwritten_before_each_use_cannot_leak(changes, tmp_path):
    expected = train(Overwritten, tmp_path / "own", parties=4)
    found = train(Overwritten, tmp_path / "shared", ranks=3, parties=4, **changes)
    del found["teacher"], expected["teacher"]
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-3)


@pytest.mark.parametrize(
    ("model", "message"), [(Taught, "teacher, which would leak"), (ReadLater, "one stage has all")]
)
def test_a_leaking_or_stale_parameter_on_two_ranks_is_an_error(model, message, tmp_path, caplog):
    with pytest.raises(SystemExit):
        train(model, tmp_path, ranks=2, parallel=TWO_RANKS | {"cuts": ["head"]})
    assert message in caplog.text


@pytest.mark.parametrize("cut", ["1", "2"])
def test_an_overwritten_parameter_may_be_on_either_rank_of_a_party(cut, tmp_path):
    def model():
        layers = nn.Sequential(nn.Linear(6, 6), Overwritten(), nn.Linear(3, 3))
        layers[0].table = nn.Buffer(torch.ones(1 << 20))  # Only one rank has so large a buffer.
        return layers

    def loss(transport, name, **changes):
        config = hpc_fl.make_config(SETTINGS | {"training": TRAINING} | changes)
        return hpc_fl.train(config, model=model, run_dir=tmp_path / name, transport=transport).loss

    found = run_ranks(2, partial(loss, name="split", parallel=TWO_RANKS | {"cuts": [cut]}))
    assert found == pytest.approx([loss(solo(), "whole")] * 2, rel=1e-5)


@pytest.mark.parametrize("changes", [{"parties": 1}, {"ranks": 2, "accept": ["frozen_parameters_differ"]}])
def test_a_late_change_only_warns_for_a_single_party_or_if_it_is_accepted(changes, tmp_path):
    with pytest.warns(UserWarning, match="Each rank has its own value"):
        train(LATE, tmp_path, **changes)


def test_a_late_change_is_an_error_even_if_each_party_has_a_rank(tmp_path, caplog):
    with pytest.raises(SystemExit):
        train(LATE, tmp_path, ranks=2)
    assert "accept=[frozen_parameters_differ]" in caplog.text


@pytest.mark.filterwarnings("error:model. an earlier run")
def test_the_teachers_survive_the_loss_of_a_rank(tmp_path):
    config = hpc_fl.make_config(SETTINGS | {"training": TRAINING})
    (survivor,) = train_with_deaths(2, config, tmp_path / "run", {1: Death(1)}, model=Taught).survivors
    torch.testing.assert_close(survivor.model.state_dict(), train(Taught, tmp_path / "whole"))


def test_a_write_that_no_trial_finds_stops_a_resumed_run_unless_that_began_before_the_refusal(tmp_path):
    train(partial(Taught, delay=40), tmp_path, rounds=1)  # A party takes 30 steps a round.
    with pytest.raises(ModelError, match="would leak"):
        train(partial(Taught, delay=40), tmp_path, rounds=5)
    file = tmp_path / "versions.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": 7}))
    with pytest.warns(UserWarning, match="Each rank has its own value"):
        train(partial(Taught, delay=40), tmp_path, rounds=9)


def test_writes_that_do_not_depend_on_training_are_allowed(tmp_path):
    class Table(nn.Embedding):
        def forward(self, x):
            return super().forward((100 * x[:, 0]).long() % 50)

    train(lambda: nn.Sequential(Table(50, 6, max_norm=0.5, _freeze=True), Taught("clamped")), tmp_path)


def test_the_rounds_together_watch_every_element_of_a_large_tensor():
    module = nn.Linear(2048, 1536)
    reported = []
    module.weight.requires_grad = False
    watch = FrozenWatch(FlatModel(module), reported.append)
    for round_ in range(3):
        assert not reported
        with watch(round_):
            module.weight.data[0, 32] += 1
    assert reported == [["weight"]]


def test_a_change_that_the_trial_cannot_judge_can_be_accepted(tmp_path):
    class Validating(Overwritten):
        def forward(self, x):
            assert self.teacher.isfinite().all()
            return super().forward(x)

    changes = {"exchange": {"secure": {}}, "accept": ["frozen_parameters_differ"]}
    with pytest.warns(UserWarning, match="Each rank has its own value"):
        train(Validating, tmp_path, ranks=3, parties=4, rounds=1, **changes)


ROWS = torch.randn(2, 8, 6, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(8) % 3
SITE_TRAINING = {"executor": "loop", "steps": 2, "batch_size": 8, "optimizer": {"name": "SGD", "lr": 0.1}}


def train_sites(model, folder, rounds=2, **changes):
    """Train two sites with a party each, and return the weights."""
    settings = {"rounds": rounds, "data": {"local": True}, "training": SITE_TRAINING, "telemetry": QUIET}
    config = hpc_fl.make_config(settings | changes)

    def site(transport):
        x = ROWS[transport.rank]
        options = {"model": model, "dataset": hpc_fl.from_arrays("site", x, LABELS, x, LABELS)}
        return hpc_fl.train(config, run_dir=folder, resume=True, transport=transport, **options)

    return run_ranks(2, site, 60)[0].model.state_dict()


def test_sites_refuse_a_teacher_in_round_1_with_advice_that_gives_plain_fedavg(tmp_path, caplog):
    with pytest.raises(SystemExit):
        train_sites(Taught, tmp_path / "refused")
    assert "has changed the frozen parameter teacher" in caplog.text
    assert not list((tmp_path / "refused").rglob("model.safetensors"))

    expected = Taught(buffer=True)
    model = partial(deepcopy, deepcopy(expected))
    for _ in range(2):
        copies = [deepcopy(expected) for _ in ROWS]
        for copy, x in zip(copies, ROWS, strict=True):
            for _ in range(2):
                copy.zero_grad()
                nn.functional.cross_entropy(copy(x), LABELS).backward()
                torch.optim.SGD(copy.parameters(), 0.1).step()
        first, second = (copy.state_dict() for copy in copies)
        expected.load_state_dict({name: (first[name] + second[name]) / 2 for name in first})
    training = SITE_TRAINING | {"buffers": {"teacher": "mean"}}
    train_sites(model, tmp_path / "run", rounds=1, training=training)
    torch.testing.assert_close(train_sites(model, tmp_path / "run", training=training), expected.state_dict())


@pytest.mark.parametrize("model", [LATE, Taught], ids=["late", "mostly frozen"])
def test_sites_refuse_a_write_that_no_trial_would_find(model, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("hpc_fl.models.state.frozen_writes.has_small_frozen_part", lambda _: False)
    with pytest.raises(SystemExit):
        train_sites(model, tmp_path, rounds=8)
    assert "accept=[frozen_parameters_differ]" in caplog.text


@pytest.mark.parametrize("model", [Overwritten, partial(Taught, "clamped")], ids=["overwritten", "clamped"])
def test_sites_may_write_to_a_frozen_parameter_that_carries_nothing(model, tmp_path):
    train_sites(model, tmp_path)


def test_sites_may_accept_a_teacher_and_resume_one_that_began_before_the_refusal(tmp_path):
    train_sites(Taught, tmp_path / "accepted", accept=["frozen_parameters_differ"])
    train_sites(partial(Taught, delay=100), tmp_path / "old", rounds=1)
    for file in (tmp_path / "old").rglob("versions.json"):
        file.write_text(json.dumps(json.loads(file.read_text()) | {"format": 14}))
    train_sites(Taught, tmp_path / "old")
