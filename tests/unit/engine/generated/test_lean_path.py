"""The lean path of a rank's only party changes no bit, in runs that are drawn from a seed.

The tests force that path on tiny models, where many runs are affordable. `HPC_FL_DRAWS=1000` runs more.
"""

import os
import random

import pytest
import torch
from laws.training_laws import config
from support.dying_ranks import Death, train_with_deaths
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.engine.plan.models import lean
from hpc_fl.engine.rounds.deadline import RoundDeadline
from hpc_fl.engine.session import Session

SEEDS = range(int(os.environ.get("HPC_FL_DRAWS", "24")))
FOUR_BITS = {"name": "qsgd", "width": 4, "rounding": "nearest"}
IN_TWO_LEVELS = [*["onebit"] * 5, "qtopk", "topk", {"name": "onebit", "block": 64}, FOUR_BITS, "ternary"]
CODECS = [*IN_TWO_LEVELS, "identity", "identity", "bf16", "lowrank", "randomk", "signsgd"]


def draw(seed):
    """Return a run's settings, the hosts of its ranks, and whether its model has BatchNorm."""
    pick = random.Random(seed).choice
    hosts = pick(["a", "aa", "aa", "aaa", "aabb"])
    exchange = {"codec": pick(IN_TWO_LEVELS), "levels": 2} if "b" in hosts else {"codec": pick(CODECS)}
    exchange |= pick([{}, {}, {"exact": ["0.bias"]}, {"transforms": [{"name": "clip", "norm": 0.1}]}])
    if exchange["codec"] in IN_TWO_LEVELS:
        exchange |= pick([{}, {}, {"warmup": 1}, {"error_feedback": {"decay": 0.9}}])
    is_normed = pick([False, True])
    training = {"steps": 2, "batch_size": 8, "executor": "loop", "keep_optimizer": pick([False, True])}
    training["optimizer"] = pick([{"name": "AdamW", "lr": 0.01}, {"name": "SGD", "lr": 0.1, "momentum": 0.5}])
    training |= pick([{}, {}, {"clip_norm": 0.5}, {"dtype": "bfloat16"}])
    parties = pick([2, 3]) if hosts == "aaa" else len(hosts)
    cohorts = ["all", "all", {"name": "uniform", "size": max(1, parties - 1)}, {"name": "all", "within": 600}]
    settings = {
        "seed": seed,
        "parties": parties,
        "partition": {"name": "quantity", "exponent": 1},
        "cohort": pick(cohorts),
        "strategy": pick(["fedavg", "diloco", "diloco", "fedadam", "fedprox"]),
        "exchange": exchange | {"dense": {"algorithm": "ring"}},
        "training": training,
        "evaluate": {"every": pick([1, 4])},
    }
    return settings, hosts, is_normed


class Faults(hpc_fl.Callback):
    """Gives rank 0's party NaN gradients in round 1 and in the first round after the resume."""

    def __init__(self, rank, is_normed):
        self.rank = rank
        self.is_normed = is_normed
        self.factor = 1.0
        self.excluded = []

    def model(self):
        norm = nn.BatchNorm1d(131) if self.is_normed else nn.Identity()
        module = nn.Sequential(nn.Linear(5, 131), norm, nn.Tanh(), nn.Linear(131, 3))
        module.register_forward_hook(lambda layer, _, out: out * self.factor if layer.training else out)
        return module

    def before_round(self, round_):
        self.factor = torch.nan if self.rank == 0 and round_ in (1, 4) else 1.0

    def after_round(self, round_, cohort, result):
        self.excluded += result.left_out


@pytest.fixture
def late_party(monkeypatch):
    """Under a deadline, let the last rank's party finish too late in one round."""
    close = RoundDeadline.__call__

    def late(self, training):
        if self._round == 2 and self._transport.rank == self._transport.size - 1:
            list(training)
        return close(self, training)

    monkeypatch.setattr(RoundDeadline, "__call__", late)


def force_lean(patch):
    patch.setattr(lean, "is_alone_on_gpu", lambda _, hosted: hosted == 1)
    patch.setattr(lean, "_LEAST_ON_CPU", 0)


def bits(state):
    return {name: tensor.reshape(-1).view(torch.uint8).tolist() for name, tensor in state.items()}


@pytest.mark.usefixtures("late_party")
@pytest.mark.parametrize("seed", SEEDS)
def test_exclusions_deadlines_and_a_resume_end_in_the_same_state(seed, tmp_path, monkeypatch):
    settings, hosts, is_normed = draw(seed)
    print(settings, hosts, is_normed)

    def final_states(*, is_lean):
        def rank(transport):
            faults = Faults(transport.rank, is_normed)
            for rounds in (4, 7):
                given = {"model": faults.model, "callbacks": [faults], "run_dir": tmp_path / str(is_lean)}
                session = Session(config(**settings, rounds=rounds), transport, resume=True, **given)
                loss = session.run().loss
            built = session.federation.rounds
            assert built.is_lean == (is_lean and len(built.hosted) == 1)
            assert faults.excluded or settings["cohort"] != "all"
            state = built.state()
            return loss, bits(state.shared), {party: bits(own) for party, own in state.parties.items()}

        return run_ranks(len(hosts), rank, hosts=hosts)

    expected = final_states(is_lean=False)
    force_lean(monkeypatch)
    assert final_states(is_lean=True) == expected


@pytest.mark.parametrize("seed", SEEDS[::4])
def test_a_recovery_ends_with_the_same_model(seed, tmp_path, monkeypatch):
    settings, _, _ = draw(seed)
    settings["exchange"].pop("exact", None)
    settings |= {"parties": 3, "cohort": "all", "elastic": {"residuals": "replicate"}, "rounds": 5}

    def final_model(name):
        run = train_with_deaths(3, config(**settings), tmp_path / name, {seed % 3: Death(2)})
        assert [one["source"] for one in run.recoveries] == ["memory"]
        return run.rounds_with(3), bits(run.survivors[0].model.state_dict())

    expected = final_model("usual")
    force_lean(monkeypatch)
    assert final_model("lean") == expected


class Reads(hpc_fl.Callback):
    """Keeps a part of each round's result, and reads the aggregate only after the evaluation."""

    def __init__(self, keep):
        self.keep = keep
        self.seen = []

    def after_round(self, round_, cohort, result):
        self.read = self.keep(result)

    def after_record(self, rounds_done, bytes_sent):
        self.seen.append(self.read())


class ReadsUpdates(Reads):
    allows_step_ahead = True

    def on_trained(self, trained, params, weights):
        self.update = trained.update

    def after_round(self, round_, cohort, result):
        self.read = self.update.clone().tolist


@pytest.mark.every_case
@pytest.mark.parametrize(
    "make",
    [
        lambda: Reads(lambda result: result.buffers["update"].tolist),
        lambda: Reads(lambda result: lambda: (type(result.buffers), bits(result.buffers))),
        lambda: ReadsUpdates(None),
    ],
    ids=["the aggregate", "the result", "an update"],
)
def test_a_callback_may_hold_what_it_is_given(make, tmp_path, monkeypatch):
    def seen(name):
        def rank(transport):
            asked = config(parties=2, exchange={"codec": "onebit"})
            Session(asked, transport, run_dir=tmp_path / name, callbacks=[callback := make()]).run()
            return callback.seen

        return run_ranks(2, rank)

    expected = seen("usual")
    force_lean(monkeypatch)
    assert seen("lean") == expected


@pytest.mark.parametrize(
    "keys",
    [
        {"strategy": "hpc_fl.strategies:FedAvg"},
        {"strategy": "scaffold"},
        {"training": {"local": "support.local_functions:train"}},
        {"exchange": {"codec": "hpc_fl.compression:OneBit", "collective": "sharded"}},
        {"exchange": {"overlap": True}},
        {"parties": 3},
    ],
    ids=str,
)
def test_code_that_may_keep_an_update_rules_the_path_out(keys):
    def is_lean(keys):
        return lean.is_lean(config(**{"parties": 2} | keys), torch.device("cuda"), 9, 1, 2, own_hooks=False)

    assert is_lean({})
    assert not is_lean(keys)


@pytest.mark.parametrize(
    ("elements", "hosted", "expected"), [(10**8, 1, True), (10**8, 2, False), (10**5, 1, False)]
)
def test_on_a_cpu_only_a_large_model_takes_the_path(elements, hosted, expected):
    assert (
        lean.is_lean(config(parties=2), torch.device("cpu"), elements, hosted, 2, own_hooks=False) == expected
    )
