"""The forms in which graph tools write a graph all give that graph, and a directed file stays directed."""

import json
import tracemalloc

import networkx as nx
import numpy as np
import pytest

from hpc_fl.comm.threads.transport import solo
from hpc_fl.config import make_config
from hpc_fl.core import memory_limit
from hpc_fl.engine.features.gossip.choice import make_decentralised
from hpc_fl.engine.features.gossip.topology import make_schedule
from hpc_fl.errors import ConfigError, TopologyError
from hpc_fl.gossip import topology
from hpc_fl.gossip.topology import Graph

PATH = Graph.undirected(4, [(0, 1), (1, 2), (2, 3)])


def schedule_of(path, parties, strategy="dpsgd", names=(), **options):
    exchange = {"topology": {"name": "file", "path": path, **options}}
    config = make_config({"parties": parties, "strategy": strategy, "exchange": exchange})
    return make_schedule(config, make_decentralised(config), solo(), (range(parties),), names)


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
    (tmp_path / name).write_text(text, encoding="utf-8-sig" if name == "names.txt" else "utf-8")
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


SITES = ("zurich", "bern", "geneva", "basel")
STAR = topology.star(4).graph(0)


@pytest.mark.parametrize("name", WRITERS)
def test_named_nodes_are_the_parties_of_those_names(tmp_path, name):
    WRITERS[name](nx.star_graph(SITES), tmp_path / name)
    schedule = schedule_of(tmp_path / name, 4, names=SITES)
    assert schedule.matrix(0).graph() == STAR
    assert "zurich is party 0" in schedule.notes[0]
    assert not schedule_of(tmp_path / name, 4, names=sorted(SITES)).notes


@pytest.mark.parametrize(("name", "key"), [("g.graphml", "label"), ("g.gexf", "label"), ("g.gml", "name")])
def test_an_attribute_names_numbered_nodes(tmp_path, name, key):
    graph = nx.convert_node_labels_to_integers(nx.star_graph(SITES), ordering="sorted", label_attribute=key)
    WRITERS[name](graph, tmp_path / name)
    assert schedule_of(tmp_path / name, 4, names=SITES).matrix(0).graph() == STAR


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("w.edges", "a b 0.25\nb c 0.5"),
        ("w.json", '{"edges": [["a", "b", 0.25], ["b", "c", 0.5]]}'),
        ("w.csv", ",c,b,a\nc,0.5,0.5,0\nb,0.5,0.25,0.25\na,0,0.25,0.75"),
        ("w.csv", "site,c,b,a\nc,0.5,0.5,0\nb,0.5,0.25,0.25\na,0,0.25,0.75"),
    ],
)
def test_weights_follow_their_named_nodes(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    found = schedule_of(tmp_path / name, 3, names=["b", "c", "a"]).matrix(0).dense()
    assert found.tolist() == [[0.25, 0.5, 0.25], [0.5, 0.5, 0], [0.25, 0, 0.75]]


@pytest.mark.parametrize(
    ("nodes", "names", "warns"),
    [("abcd", "bacx", 1), ("abcd", "BACD", 1), ("abcd", "xwyz", 0), ("1234", "2134", 0)],
)
def test_other_names_keep_the_order_and_a_partial_match_warns(tmp_path, nodes, names, warns):
    nx.write_gml(nx.path_graph(nodes), path := tmp_path / "g.gml")
    schedule = schedule_of(path, 4, names=list(names))
    assert schedule.matrix(0).graph() == PATH
    assert [note[:8] for note in schedule.notes] == ["warning:"] * warns


@pytest.mark.parametrize("labels", ["abcd", "zzab"])
@pytest.mark.parametrize("more", ["", 'key 0 id "e1"'])
def test_undeclared_parallel_edges_of_gml_count_once(tmp_path, labels, more):
    nodes = "".join(f'node [ id {number} label "{name}" ]\n' for number, name in enumerate(labels))
    edges = "".join(
        f"edge [ source {a} target {b} {more} ]\n" for a, b in ["01", "01", "10", "12", "22", "23"]
    )
    (path := tmp_path / "g.gml").write_text(f'Creator "a graph [tool]"\ngraph\n[\n{nodes}{edges}]')
    assert schedule_of(path, 4).matrix(0).graph() == PATH


RING = sum(np.roll(np.eye(5), shift, 1) for shift in (-1, 0, 1)) / 3
UNEVEN = topology.metropolis(Graph.undirected(30, nx.barabasi_albert_graph(30, 3, seed=0).edges)).dense()
PUSHED = np.array([[2, 0, 3], [2, 3, 0], [2, 3, 3]]) / 6


@pytest.mark.parametrize("digits", ["%.3f", "%.4f", "%.4g", "%f"])
@pytest.mark.parametrize(
    ("matrix", "strategy"),
    [(RING, "dpsgd"), (UNEVEN, "dpsgd"), ((1 - np.eye(7)) / 6, "dpsgd"), (PUSHED, "sgp")],
)
def test_rounded_weights_are_corrected(tmp_path, matrix, strategy, digits):
    np.savetxt(path := tmp_path / "w.csv", matrix, digits)
    schedule = schedule_of(path, len(matrix), strategy)
    found = schedule.matrix(0).dense()
    assert found == pytest.approx(matrix, abs=1e-3 if digits == "%.3f" else 1e-4)
    assert found.sum(0) == pytest.approx(1, abs=1.1e-6)
    assert np.array_equal(found == 0, matrix == 0)
    assert schedule.symmetric == schedule.doubly_stochastic == (strategy == "dpsgd")


def test_rounded_rows_are_corrected_only_where_the_strategy_needs_them(tmp_path):
    matrix = [[0.3334, 0.3334, 0.3333], [0.3333, 0.3333, 0.3334], [0.3333, 0.3333, 0.3333]]
    np.savetxt(path := tmp_path / "w.csv", matrix, "%.4f")
    assert schedule_of(path, 3).doubly_stochastic
    assert schedule_of(path, 3, "sgp").matrix(0).dense().tolist() == matrix


@pytest.mark.parametrize(("factor", "digits"), [(0.9, "%g"), (0.999, "%.4f"), (0.99995, "%f")])
def test_weights_that_rounding_does_not_explain_are_refused(tmp_path, factor, digits):
    np.savetxt(path := tmp_path / "w.csv", factor * RING, digits)
    with pytest.raises(ConfigError, match="must sum to one"):
        schedule_of(path, 5)
