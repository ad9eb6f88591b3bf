"""Runs and predictions wire named sites as the graph file does, wherever the names come from."""

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.cluster.prediction.job import workload_of
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.data import from_torch
from hpc_fl.data.builtin.text import text
from hpc_fl.engine.advice.notices import run_notices
from hpc_fl.engine.assemble.run import SessionInputs, UserInputs, assemble_run
from hpc_fl.engine.features.choose import choose_features
from hpc_fl.engine.parties.parties import natural_names
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.gossip.topology import Graph

PATH = Graph.undirected(4, [(0, 1), (1, 2), (2, 3)])
MATRIX = ",a,c,b,d\na,0,0,1,0\nc,0,0,1,1\nb,1,1,0,0\nd,0,1,0,0"
"""The path a, b, c, d, in another order."""
X = np.ones((8, 3), np.float32)
Y = np.arange(8) % 2
SAMPLES = TensorDataset(torch.tensor(X), torch.tensor(Y))


def sites(names="dcba"):
    return {name: (X + ord(name), Y, X, Y) for name in names}


SOURCES = {
    "dictionary": lambda _: sites(),
    "from_torch": lambda _: from_torch(dict.fromkeys("abcd", SAMPLES), SAMPLES),
    "groups": lambda _: from_torch(SAMPLES, SAMPLES, groups=list("dcbadcba")),
    "local": lambda rank: sites(["ab", "cd"][rank]),
}


def config_of(folder, **settings):
    (folder / "path.csv").write_text(MATRIX)
    exchange = {"topology": {"name": "file", "path": folder / "path.csv"}}
    return hpc_fl.make_config(
        {"exchange": exchange, "model": "logistic", "training": {"executor": "loop"}, **settings}
    )


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("source", SOURCES)
def test_sites_are_wired_and_placed_by_name_unless_a_stored_run_began_otherwise(source, is_stored, tmp_path):
    division = {"data": {"local": True}} if source == "local" else {"parties": 4, "partition": "natural"}
    config = config_of(tmp_path, **division)
    before = ResumeInfo(unnamed_nodes=is_stored)
    data = [SOURCES[source](rank) for rank in range(2)]

    def build(world):
        given = UserInputs(dataset=data[world.rank])
        context, _ = assemble_run(
            config, world, Spans(), choose_features(config), given, SessionInputs(before=before)
        )
        context.parties.close()
        return context, " ".join(run_notices(context))

    for context, notices in run_ranks(2, build):
        in_order = Graph.undirected(4, [(0, 2), (2, 1), (1, 3)])
        assert context.features[0].schedule.matrix(0).graph() == (in_order if is_stored else PATH)
        assert ("matched to the parties by name" in notices) != is_stored
        assert list(context.parties.placement[0]) == ([0, 2] if is_stored and source != "local" else [0, 1])


def test_a_prediction_has_the_wiring_of_the_run(tmp_path):
    config = config_of(tmp_path, data={"name": f"{__name__}:sites"})
    assert workload_of(config).gossip.schedule.matrix(0).graph() == PATH


def test_text_files_name_their_parties(tmp_path):
    for name in ("a.txt", "b.txt", "test.md"):
        (tmp_path / name).write_text("some words")
    data = text(str(tmp_path / "*.txt"), test=str(tmp_path / "test.md"))
    assert natural_names(config_of(tmp_path, parties=2, partition="natural"), data) == ("a", "b")
    assert natural_names(config_of(tmp_path, parties=2, partition="shuffle"), data) == ()
