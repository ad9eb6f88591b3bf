"""Node masks and cached edges never spoil a run in silence, and harmless caches stay silent."""

from types import SimpleNamespace

import pytest
import torch
from science_runs import train, warnings_of
from torch import nn

import hpc_fl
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


@pytest.mark.parametrize("sizes", [(11, 11), (11, 7), (11,)])
def test_cached_edges_are_refused_by_name(sizes, tmp_path):
    layer = Nodes(lambda graph: (graph.edges.clone(), None), lambda graph, kept: graph.x[kept[0]])
    with pytest.raises(ModelError, match=r"computes 0\.kept from.*cached=False"):
        run(nn.Sequential(layer), tmp_path, sizes=sizes)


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
