"""The forms in which graph tools write a graph all give that graph, and a directed file stays directed."""

import json
import tracemalloc

import networkx as nx
import pytest

from hpc_fl.comm.threads.transport import solo
from hpc_fl.config import make_config
from hpc_fl.core import memory_limit
from hpc_fl.engine.assemble.parts import make_schedule
from hpc_fl.errors import ConfigError, TopologyError
from hpc_fl.gossip import topology
from hpc_fl.gossip.topology import Graph

PATH = Graph.undirected(4, [(0, 1), (1, 2), (2, 3)])


def schedule_of(path, parties, strategy="dpsgd", **options):
    exchange = {"topology": {"name": "file", "path": path, **options}}
    config = make_config({"parties": parties, "strategy": strategy, "exchange": exchange})
    return make_schedule(config, solo(), (range(parties),))


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("once.edges", "0 1\n1 2\n2 3\n"),
        ("count.edges", "4\n0 1\n1 0\n1 2\n2 1\n2 3\n3 2\n"),
        ("counts.txt", "% a comment\n4 3\n0 1\n1 2\n2 3\n"),
        ("from_one.edges", "1\t2\r\n2\t3\r\n3\t4\r\n"),
        ("gaps.edgelist", "9 10\n10 200\n200 40000000000\n"),
        ("header.csv", "\ufeffsource;target\n0;1\n1;2\n2;3\n"),
        ("names.csv", 'From,To\n"Aix en Provence",Bonn\nBonn,Cork\nDelft,Cork\n'),
        ("names.txt", "a b\nb c\nc d\n"),
        ("ones.tsv", "0\t1\t1\n1\t2\t1\n2\t3\t1\n"),
        ("adjacency.csv", "0,1,0,0\n1,0,1,0\n0,1,0,1\n0,0,1,0\n"),
        ("labelled.csv", ",w,x,y,z\nw,0,1,0,0\nx,0,0,1,0\ny,0,0,0,1\nz,0,0,0,0\n"),
        ("once.json", '{"edges": [[0, 1], [2, 1], [2, 3]]}'),
    ],
)
def test_a_path_in_any_usual_form_gets_metropolis_weights(tmp_path, name, text):
    (tmp_path / name).write_text(text, encoding="utf-16" if name == "names.txt" else "utf-8")
    assert schedule_of(tmp_path / name, 4).matrix(0) == topology.metropolis(PATH)


def as_json(convert):
    return lambda graph, path: path.write_text(json.dumps(convert(graph)))


WRITERS = {
    "g.edges": nx.write_edgelist,
    "g.csv": lambda graph, path: nx.write_edgelist(graph, path, delimiter=","),
    "g.adjlist": nx.write_adjlist,
    "g.gml": nx.write_gml,
    "g.gexf": nx.write_gexf,
    "g.graphml": nx.write_graphml,
    "g.net": nx.write_pajek,
    "links.json": as_json(lambda graph: nx.node_link_data(graph, edges="links")),
    "edges.json": as_json(lambda graph: nx.node_link_data(graph, edges="edges")),
    "adjacency.json": as_json(nx.adjacency_data),
}


@pytest.mark.parametrize("name", WRITERS)
def test_what_networkx_writes_gives_the_same_graph(tmp_path, name):
    graph = nx.Graph(list(nx.connected_watts_strogatz_graph(13, 4, 0.5, seed=1).edges)[::-1])
    WRITERS[name](graph, tmp_path / name)
    assert schedule_of(tmp_path / name, 13).matrix(0).graph() == Graph.undirected(13, graph.edges)
    (tmp_path / name).write_text("{ [ <")
    with pytest.raises(ConfigError, match=name):
        schedule_of(tmp_path / name, 13)


def test_a_file_is_directed_only_if_the_run_can_use_it_so_or_the_user_says_so(tmp_path):
    (cycle := tmp_path / "cycle.edges").write_text("0 1\n1 2\n2 3\n3 0\n")
    assert schedule_of(cycle, 4).directed
    assert not schedule_of(cycle, 4, directed=False).directed
    (chord := tmp_path / "chord.edges").write_text("0 1\n1 2\n2 3\n3 0\n0 2\n")
    assert schedule_of(chord, 4, "sgp").directed
    assert not schedule_of(chord, 4).directed
    (named := tmp_path / "named.edges").write_text("a b\nb c\nc a\n")
    assert not schedule_of(named, 3).directed
    assert schedule_of(named, 3, directed=True).directed


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("0 1 120\n1 2 80\n2 3 95\n", "exchange.gossip.weights=metropolis"),
        ("9\n0 1\n1 2\n2 3\n", "a count of 9"),
        ("4 3\n1 2\n2 3\n1 4\n", "could be an edge"),
    ],
)
def test_a_doubtful_file_is_rejected_with_advice(tmp_path, text, words):
    (path := tmp_path / "g.edges").write_text(text)
    with pytest.raises(ConfigError, match=words):
        schedule_of(path, 4)


@pytest.mark.parametrize(
    "build",
    [
        *(
            getattr(topology, name)
            for name in ("ring", "star", "grid", "torus", "hypercube", "exponential", "base")
        ),
        *(topology.one_peer_exponential, topology.one_peer_hypercube, topology.random_matching),
        lambda size: topology.from_edges([(0, size, 0.5)]),
    ],
)
def test_a_graph_that_cannot_fit_is_rejected_before_it_is_built(monkeypatch, build):
    monkeypatch.setattr(memory_limit, "memory_limit", lambda: 400_000_000)
    tracemalloc.start()
    try:
        with pytest.raises(TopologyError, match="would need about"):
            build(2**20)
        assert tracemalloc.get_traced_memory()[1] < 1e6
    finally:
        tracemalloc.stop()
