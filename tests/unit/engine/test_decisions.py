"""The set-up decides once: it constructs a user's components at most twice, and all readers agree."""

import threading
from collections import Counter
from dataclasses import FrozenInstanceError
from functools import wraps

import pytest
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.cli.app import app
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.compression import TopK
from hpc_fl.engine.advice.header import describe_run, header_of
from hpc_fl.engine.advice.memory import MemoryPlan
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError
from hpc_fl.strategies import ADPSGD, DPSGD, FedAvgM, FedBuff, Scaffold

KINDS = {"momentum": FedAvgM, "scaffold": Scaffold, "gossip": DPSGD, "pairs": ADPSGD}
TINY = [
    "parties=4", "rounds=2", "model={name: mlp, hidden: [8]}", "training.steps=1", "training.executor=loop",
    "comm.threads=1", "telemetry={progress: false, tensorboard: false, report: false}",
]  # fmt: skip
OWN_CODEC = f"exchange.codec={__name__}:make_codec"
constructed = Counter()
"""The calls of this file's factories, by kind and by the thread of the rank."""


def make_strategy(kind):
    constructed["strategy", threading.current_thread()] += 1
    return KINDS[kind]()


def make_codec():
    constructed["codec", threading.current_thread()] += 1
    return TopK(ratio=0.3)


@pytest.fixture(autouse=True)
def _counting_fedbuff(monkeypatch):
    """Asynchronous modes take no strategy of the user's, so a built-in one is counted."""
    construct = FedBuff.__init__

    @wraps(construct)
    def counted(self, *args, **options):
        constructed["strategy", threading.current_thread()] += 1
        construct(self, *args, **options)

    monkeypatch.setattr(FedBuff, "__init__", counted)


def own_strategy(kind):
    return f"strategy={{name: '{__name__}:make_strategy', args: {{kind: {kind}}}}}"


def train(folder, settings, *, resume=False):
    """Train on two nodes, so that the warning about their link reads the codec too."""
    config = hpc_fl.load_config(overrides=[*TINY, *settings])

    def rank(transport):
        hpc_fl.train(config, transport=transport, run_dir=folder, resume=resume)

    constructed.clear()
    run_ranks(2, rank, hosts="ab")


def plan(settings):
    done = CliRunner().invoke(app, ["plan", "-n", "2", *TINY, *settings])
    assert done.exit_code == 0, done.output
    return done.output


def most_constructions():
    return {name: max(n for (kind, _), n in constructed.items() if kind == name) for name, _ in constructed}


RUNS = {
    "allreduce": [own_strategy("momentum")],
    "allgather": [own_strategy("momentum"), "exchange.collective=allgather"],
    "tracked updates": [own_strategy("scaffold"), "exchange.transforms=[{name: clip, norm: 1}]"],
    "gossip": [own_strategy("gossip"), "exchange.topology=ring"],
    "late updates": [own_strategy("momentum"), "cohort.first=3", "cohort.late=next"],
    "asynchrony": ["strategy={name: fedbuff, buffer: 2}", "pace=asynchronous"],
    "student": [own_strategy("momentum"), "student={model: logistic, steps: 1}"],
}


@pytest.mark.every_case
@pytest.mark.parametrize("name", RUNS)
def test_a_rank_constructs_a_users_strategy_and_codec_twice_also_on_a_resume(name, tmp_path):
    settings = [*RUNS[name], OWN_CODEC]
    train(tmp_path, settings)
    assert most_constructions() == {"strategy": 2, "codec": 2}
    train(tmp_path, [*settings, "rounds=3"], resume=True)
    assert most_constructions() == {"strategy": 2, "codec": 2}


@pytest.mark.parametrize("name", ["allreduce", "gossip"])
def test_the_command_plan_constructs_them_once(name):
    constructed.clear()
    plan([*RUNS[name], OWN_CODEC])
    assert most_constructions() == {"strategy": 1, "codec": 1}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (["exchange.codec=onebit", "exchange.exact=['*bias']"], "float32 for 1.bias, 3.bias"),
        (["exchange.codec=topk", "strategy=fedavgm"], "1% of the elements"),
        ([OWN_CODEC], "make_codec"),
    ],
    ids=["exact", "step-ahead", "own codec"],
)
def test_the_command_plan_and_the_header_read_the_same_decisions(settings, expected, tmp_path):
    config = hpc_fl.load_config(overrides=[*TINY, *settings])

    def rank(transport):
        session = Session(config, transport, run_dir=tmp_path)
        session.run()
        return session.context

    context, _ = run_ranks(2, rank)
    codec = header_of(context, describe_run(context))["codec"]
    assert expected in codec
    assert f"codec: {codec}\n" in plan(settings)

    planned = MemoryPlan(config, 2).buffers
    assert planned.config.exchange == context.config.exchange
    assert planned.algorithm == context.algorithm
    assert planned.checkpoint_bytes(nodes=1) == context.checkpoint_bytes
    with pytest.raises(FrozenInstanceError):
        context.algorithm.tracked = ()


def test_the_command_plan_names_the_keys_that_shrink_the_residuals():
    assert "residuals take about" in plan(["exchange.codec=topk", "exchange.collective=allgather"])


def test_an_elastic_run_refuses_a_users_strategy_that_needs_a_rank_for_each_party(tmp_path):
    settings = [own_strategy("pairs"), "exchange.topology=ring"]
    config = hpc_fl.load_config(overrides=[*TINY, *settings])
    with pytest.raises(ConfigError, match="needs a rank for each party"):
        hpc_fl.train(config, transport=solo(), run_dir=tmp_path, elastic=True)
