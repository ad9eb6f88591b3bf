"""A size that no machine can hold gets one line of error, before memory is allocated for it."""

import pytest

import hpc_fl
from hpc_fl.checkpoint.migrations import migrate_config
from hpc_fl.core.telemetry.units import format_clock
from hpc_fl.engine.assemble import context
from hpc_fl.errors import HpcFlError, TopologyError
from hpc_fl.gossip import topology
from hpc_fl.gossip.topology import graph

BASE = "rounds=1", "model=logistic", "partition=shuffle", "training.executor=loop", "telemetry.progress=false"


@pytest.mark.parametrize(
    ("setting", "says"),
    [
        (f"rounds={10**18}", "rounds"),
        (f"training.epochs={10**11}", "training.epochs"),
        (
            f"training={{steps: {10**9}, batch_size: 1000, executor: loop}}",
            "lower training.epochs or training.steps",
        ),
        (f"training.accumulate={10**18}", "training.accumulate"),
        (f"comm.threads={10**11}", "comm.threads"),
        (f"parallel.stages={10**11}", "parallel.stages"),
        (f"parallel.microbatches={10**11}", "parallel.microbatches"),
        (f"data.samples={10**13}", "lower data.samples"),
        (f"data.test_samples={10**13}", "data.test_samples"),
        (f"data.classes={10**13}", "data.classes"),
        (f"data.shape=[{10**7}, {10**6}]", "lower data.shape"),
    ],
)
def test_a_setting_that_cannot_work_is_named(setting, says, tmp_path):
    with pytest.raises(HpcFlError, match=says) as raised:
        hpc_fl.train(
            hpc_fl.load_config(None, [*BASE, "data={name: synthetic, shape: [4]}", setting]), run_dir=tmp_path
        )
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize(
    "build",
    [
        lambda: topology.complete(10**6),
        lambda: topology.exponential(10**12),
        lambda: topology.erdos_renyi(10**7),
        lambda: topology.small_world(10**7, 10**6),
        lambda: topology.hierarchical([range(300_000)], topology.ring).graph(0),
    ],
)
def test_a_graph_that_cannot_fit_is_rejected(build):
    with pytest.raises(TopologyError, match="would need about"):
        build()


def test_a_graph_that_cannot_fit_is_rejected_before_the_executors_are_timed(monkeypatch, tmp_path):
    monkeypatch.setattr(context, "choose_executor", lambda *_, **__: pytest.fail("the executors came first"))
    monkeypatch.setattr(graph, "_EDGE_BYTES", 10**15)
    settings = "data={name: synthetic, shape: [4]}", "parties=5", "exchange.topology=complete"
    with pytest.raises(HpcFlError, match="5 nodes with 20 edges would need about"):
        hpc_fl.train(hpc_fl.load_config(None, [*BASE, *settings]), run_dir=tmp_path)


def test_a_stored_run_with_more_rounds_than_are_now_accepted_opens():
    assert (
        hpc_fl.make_config({"rounds": migrate_config({"rounds": 10**18}, since=5)["rounds"]}).rounds == 10**15
    )


def test_the_time_left_of_an_endless_run_is_printed():
    assert (format_clock(90_000), format_clock(1e15)) == ("1 day, 1:00:00", "over 100 years")
