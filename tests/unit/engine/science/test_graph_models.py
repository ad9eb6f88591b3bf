"""Node masks never spoil a run in silence, and cached edges serve only their own graph."""

from types import SimpleNamespace

import pytest
import torch
from science_runs import train, warnings_of
from torch import nn

import hpc_fl
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.data.batch import as_batch
from hpc_fl.errors import DataError, ModelError


class Graph(SimpleNamespace):
    def to(self, device):
        return self


def graph(nodes=11, counted=None):
    mask = torch.arange(nodes) < 4
    masks = {"train_mask": mask, "test_mask": ~mask}
    y = torch.arange(nodes) % 2
    y = y if counted is None else y.where(masks[counted], -100)
    return Graph(x=torch.randn(nodes, 3), edges=torch.randperm(nodes), y=y, **masks)


class Nodes(nn.Linear):
    """Keeps ``make(graph)`` from its first call on, and takes ``use(graph, kept)`` as its features."""

    def __init__(self, make=lambda _: None, use=lambda graph, _: graph.x):
        super().__init__(3, 2)
        self.make = make
        self.use = use
        self.kept = None

    def forward(self, graph):
        if self.kept is None:
            self.kept = self.make(graph)
        self.features = self.use(graph, self.kept)
        return super().forward(self.features)


def run(model, folder, *, sizes=(11, 11), trained="train_mask", scored="test_mask", **settings):
    torch.manual_seed(0)
    parties = {party: [graph(nodes, trained)] for party, nodes in enumerate(sizes)}
    data = hpc_fl.from_torch(parties, [graph(counted=scored)], collate_fn=lambda some: some[0], classes=2)
    return warnings_of(train(model, data, folder, rounds=1, **settings))


@pytest.mark.parametrize(
    ("trained", "scored", "faults"),
    [
        (None, None, "trains on held-out nodes and scores training nodes"),
        (None, "test_mask", "trains on held-out nodes"),
        ("train_mask", None, "scores training nodes"),
    ],
)
def test_each_unapplied_mask_is_refused_by_name_unless_accepted(trained, scored, faults, tmp_path):
    with pytest.raises(ModelError, match=rf"the run {faults}\. .*unapplied_node_masks"):
        run(Nodes(), tmp_path, trained=trained, scored=scored)
    assert "mask" not in run(
        Nodes(), tmp_path, trained=trained, scored=scored, accept=["unapplied_node_masks"]
    )


def test_a_model_that_masks_its_own_loss_gets_no_warning(tmp_path):
    class Masking(Nodes):
        def forward(self, graph):
            mask = graph.train_mask if self.training else graph.test_mask
            return {"loss": nn.functional.cross_entropy(super().forward(graph)[mask], graph.y[mask])}

    assert "train_mask" not in run(Masking(), tmp_path, trained=None, scored=None)


class Flagged(Nodes):
    is_cached = False

    def forward(self, graph):
        if not self.is_cached:
            self.edges = graph.edges.clone()
            self.is_cached = True
        return nn.Linear.forward(self, graph.x[self.edges])


def score_by_function(model, batches, _context):
    (one,) = batches
    return {"loss": nn.functional.cross_entropy(model(one), one.y).item()}


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("kind", "ranks", "options"),
    [
        ("none", 1, {}),
        ("none", 2, {}),
        ("flag", 1, {}),
        ("flag", 3, {}),
        ("none", 1, {"callbacks": [hpc_fl.Callback()]}),
        ("flag", 2, {"evaluate": score_by_function}),
    ],
)
def test_cached_edges_train_each_party_and_score_each_graph_with_its_own(kind, ranks, options, tmp_path):
    torch.manual_seed(0)
    plain = Nodes(use=lambda graph, _: graph.x[graph.edges])
    caching = Nodes(lambda graph: graph.edges.clone(), lambda graph, edges: graph.x[edges])
    if kind == "flag":
        caching = Flagged()
    caching.load_state_dict(plain.state_dict())
    parties = {party: [graph(nodes, "train_mask")] for party, nodes in enumerate((11, 7, 11))}
    tests = [graph(counted="test_mask") for _ in range(1 if "evaluate" in options else 3)]
    data = hpc_fl.from_torch(parties, tests, collate_fn=lambda some: some[0], classes=2)
    settings = {"training": {"batch_size": 1} | ({"batches": "loader"} if "evaluate" in options else {})}

    expected = train(plain, data, tmp_path, options=options, **settings)
    result = train(caching, data, tmp_path, ranks=ranks, options=options, **settings)
    assert result.loss == pytest.approx(expected.loss)
    assert result.initial_scores.loss == pytest.approx(expected.initial_scores.loss)
    assert "initial value" not in warnings_of(result)
    unseen = graph()
    torch.testing.assert_close(result.model(unseen), expected.model(unseen))


def test_cached_edges_do_not_change_the_measured_noise_of_a_codec(tmp_path):
    torch.manual_seed(0)
    plain = Nodes(use=lambda graph, _: graph.x[graph.edges])
    caching = Flagged()
    caching.load_state_dict(plain.state_dict())
    parties = {party: [graph(7, "train_mask")] for party in range(2)}
    data = hpc_fl.from_torch(
        parties, [graph(counted="test_mask")], collate_fn=lambda some: some[0], classes=2
    )
    exchange = {"codec": "onebit", "collective": "allgather", "exact": []}
    runs = [train(model, data, tmp_path, exchange=exchange) for model in (plain, caching)]
    expected, found = (read_jsonl(run.run_dir / "metrics.jsonl")[-1]["codec_noise"] for run in runs)
    assert found == pytest.approx(expected)


@pytest.mark.parametrize(
    "make", [lambda graph: torch.arange(len(graph.x))[:, None].cos(), lambda _: torch.randn(11, 3)]
)
def test_a_table_that_suits_all_parties_stays_silent(make, tmp_path):
    model = Nodes(make, lambda graph, kept: graph.x + kept[: len(graph.x)])
    assert "keeps" not in run(model, tmp_path, sizes=(7, 11))


def test_a_split_that_fails_on_a_graph_gets_advice_that_works(tmp_path):
    class Neighbours(nn.Sequential):
        def forward(self, x, edges):
            return self[1](self[0](x)[edges[0]])

    one = graph()
    samples = [(one.x, one.edges.repeat(2, 1), one.y)]
    data = hpc_fl.from_torch({0: samples}, samples, collate_fn=lambda some: some[0], classes=2)
    model = Neighbours(nn.Linear(3, 5), nn.Linear(5, 2))
    with pytest.raises(ModelError, match="microbatches=1"):
        train(model, data, tmp_path, parallel={"stages": 2, "trace": True})
    split = train(model, data, tmp_path, parallel={"stages": 2, "microbatches": 1})
    assert split.loss == pytest.approx(train(model, data, tmp_path).loss)
    assert split.loss == pytest.approx(train(model, data, tmp_path, parallel={"stages": 2}).loss)


def test_a_graph_that_cannot_be_divided_names_the_setting():
    one = graph()
    for collated in (one, (one.x, one.edges.expand(2, -1), one.y)):
        with pytest.raises(DataError, match="microbatches=1"):
            as_batch(collated, 2).split(2)
