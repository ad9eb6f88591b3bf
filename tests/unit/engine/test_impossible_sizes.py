"""A size that no machine can hold gets one line of error, before memory is allocated for it."""

import json

import numpy as np
import pytest

import hpc_fl
from hpc_fl.checkpoint.migrations import migrate_config
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry.units import format_clock
from hpc_fl.data.builtin.json_text import text_of
from hpc_fl.engine.session import Session
from hpc_fl.errors import HpcFlError, TopologyError
from hpc_fl.gossip import topology
from hpc_fl.gossip.topology import graph

BASE = "rounds=1", "model=logistic", "partition=shuffle", "training.executor=loop", "telemetry.progress=false"


@pytest.mark.parametrize(
    ("setting", "says"),
    [
        (f"rounds={10**18}", "rounds"),
        (f"training.batch_size={2**63}", "training.batch_size: got"),
        (f"exchange.aggregator={{name: median, bucket: {2**63}}}", "aggregator.bucket: got"),
        (f"pace={{name: ssp, bound: {2**63}}}", "pace.bound: got"),
        ("strategy={name: fedbuff, buffer: 1e9}", "strategy.buffer: got"),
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
        (f"parties={10**9}", "parties: got"),
        (f"partition={{name: sample, size: {10**9}}}", "partition.size"),
        (f"data.augment={{size: {10**9}, noise: 0.1}}", "data.augment.size"),
        (f"data.augment={{size: 9, crop: {10**9}}}", "data.augment.crop"),
        (f"data={{name: text, length: {10**9}}}", "data.length"),
        (f"model={{name: resnet18, width: {10**9}}}", "model.width"),
        (f"model={{name: cnn, padding: {10**9}}}", "model.padding"),
        (f"model={{name: transformer, depth: {10**9}}}", "model.depth"),
        (f"cohort={{name: lazy, memory: {10**9}}}", "cohort.memory"),
        (f"data={{name: npz, path: a.npz, classes: {10**30}}}", "data.classes: got"),
        ("data={name: npz, path: a.npz, classes: 1}", "data.classes: got"),
    ],
)
def test_a_setting_that_cannot_work_is_named(setting, says, tmp_path):
    with pytest.raises(HpcFlError, match=says) as raised:
        hpc_fl.train(
            hpc_fl.load_config(None, [*BASE, "data={name: synthetic, shape: [4]}", setting]), run_dir=tmp_path
        )
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        (["partition={name: sample, size: 4}", f"parties={10**8}"], "lower parties"),
        ([f"partition={{name: sample, size: {10**7}}}"], "partition.size"),
        ([f"data.augment={{size: {10**6}, noise: 0.1}}"], "lower data.augment.size"),
        (["data.augment={size: 400, crop: 1000}"], "lower data.augment.crop"),
        ([f"data={{name: synthetic, test_samples: {10**6}}}"], "1,000,000 samples of shape"),
    ],
)
def test_samples_that_cannot_fit_into_this_memory_are_named(settings, says, tmp_path, monkeypatch):
    monkeypatch.setattr("hpc_fl.core.memory_limit.memory_limit", lambda: 10**9)
    with pytest.raises(HpcFlError, match=says):
        hpc_fl.train(hpc_fl.load_config(None, [*BASE, *settings]), run_dir=tmp_path)


NESTED = "[" * 100_000 + "]" * 100_000


@pytest.mark.parametrize("value", [NESTED, "9" * 5000], ids=["nested", "digits"])
@pytest.mark.parametrize("before", ["", '{"text": "a line"}\n'], ids=["first line", "later line"])
def test_a_text_record_that_python_cannot_parse_names_its_file(value, before):
    with pytest.raises(HpcFlError, match=r"corpus\.jsonl.*(too deeply|digits)"):
        text_of(f'{before}{{"text": "words", "meta": {value}}}\n', "corpus.jsonl", None)


def test_plain_text_may_begin_with_many_brackets():
    assert text_of(NESTED, "corpus.txt", None) == NESTED


@pytest.mark.parametrize(
    "text",
    [
        NESTED,
        f'{{"edges": [[0, {"9" * 5000}]]}}',
        f'{{"edges": [[0, {"9" * 400}]]}}',
        f'{{"matrix": [[{"9" * 400}]]}}',
    ],
    ids=["nested", "digits", "node beyond float", "weight beyond float"],
)
def test_a_json_graph_that_python_cannot_parse_names_its_file(text, tmp_path):
    (tmp_path / "graph.json").write_text(text)
    with pytest.raises(TopologyError, match=r"^graph\.json: "):
        topology.from_file(tmp_path / "graph.json")


@pytest.mark.parametrize("size", [None, 10, 10**6])
@pytest.mark.parametrize("suffix", ["edges", "csv", "json", "adjlist", "gml"])
def test_a_graph_file_above_the_limit_is_not_parsed(suffix, size, tmp_path):
    (tmp_path / f"graph.{suffix}").write_text("0 1\n" * 2_000_000)
    with pytest.raises(TopologyError, match="8,000,000 bytes, but the limit is 6,000,000"):
        topology.from_file(tmp_path / f"graph.{suffix}", size=size)


@pytest.mark.parametrize("suffix", ["csv", "json"])
def test_a_matrix_may_exceed_the_limit_of_other_graph_files(suffix, tmp_path, monkeypatch):
    monkeypatch.setattr("hpc_fl.gossip.topology.files._MOST_BYTES", 100)
    matrix = np.full((8, 8), 1 / 8)
    np.savetxt(tmp_path / "graph.csv", matrix, delimiter=",")
    (tmp_path / "graph.json").write_text(json.dumps({"matrix": matrix.tolist()}))
    assert topology.from_file(tmp_path / f"graph.{suffix}", size=8).size == 8


def test_a_run_that_began_with_a_graph_file_above_the_limit_resumes(tmp_path, monkeypatch):
    (graph_file := tmp_path / "graph.edges").write_text("0 1\n1 2\n2 3\n" + "# padding\n" * 100)
    settings = [*BASE, "parties=4", f"exchange.topology={{name: file, path: '{graph_file}'}}"]
    hpc_fl.train(hpc_fl.load_config(None, settings), run_dir=tmp_path / "run")
    monkeypatch.setattr("hpc_fl.gossip.topology.files._MOST_BYTES", 100)
    longer = hpc_fl.load_config(None, [*settings, "rounds=2"])
    run_ranks(2, lambda transport: Session(longer, transport, run_dir=tmp_path / "run", resume=True).run())
    with pytest.raises(HpcFlError, match="the limit is 100 "):
        hpc_fl.train(longer, run_dir=tmp_path / "new")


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
    monkeypatch.setattr(
        "hpc_fl.engine.assemble.run.choose_executor", lambda *_, **__: pytest.fail("the executors came first")
    )
    monkeypatch.setattr(graph, "_EDGE_BYTES", 10**15)
    settings = "data={name: synthetic, shape: [4]}", "parties=5", "exchange.topology=complete"
    with pytest.raises(HpcFlError, match="5 nodes with 20 edges would need about"):
        hpc_fl.train(hpc_fl.load_config(None, [*BASE, *settings]), run_dir=tmp_path)


def test_a_stored_run_with_more_rounds_than_are_now_accepted_opens():
    assert (
        hpc_fl.make_config({"rounds": migrate_config({"rounds": 10**18}, since=5)["rounds"]}).rounds == 10**15
    )


def test_a_stored_run_with_an_interval_beyond_int64_opens():
    stored = {"checkpoint": {"every": 10**30}, "model": {"name": "own:model", "args": {"seed": 10**30}}}
    config = hpc_fl.make_config(migrate_config(stored, since=14))
    assert (config.checkpoint.every, config.model.args) == (2**63 - 1, {"seed": 10**30})


def test_the_largest_staleness_bound_does_not_overflow(tmp_path):
    settings = [*BASE, "rounds=4", "parties=2", f"pace={{name: ssp, bound: {2**63 - 1}}}"]
    with np.errstate(over="raise"):
        hpc_fl.train(hpc_fl.load_config(None, settings), run_dir=tmp_path)


def test_the_time_left_of_an_endless_run_is_printed():
    assert (format_clock(90_000), format_clock(1e15)) == ("1 day, 1:00:00", "over 100 years")
