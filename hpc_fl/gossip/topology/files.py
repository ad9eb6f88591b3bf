"""Reads a topology from a file: a matrix, an edge list, or a format of networkx."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import numpy as np

from hpc_fl.core.json_input import parse_json
from hpc_fl.core.memory_limit import require_memory
from hpc_fl.core.text_input import decode
from hpc_fl.errors import TopologyError, listed
from hpc_fl.gossip.topology.edge_list import (
    Line,
    is_number,
    lines_of,
    node_names,
    numbered_edges,
    numbers_of,
    without_heading,
)
from hpc_fl.gossip.topology.given import from_edges, from_matrix, from_networkx
from hpc_fl.gossip.topology.matrix import TOLERANCE
from hpc_fl.gossip.topology.topology import Topology

__all__ = ["from_edges", "from_file", "from_matrix", "from_networkx"]

_NAME_ATTRIBUTES: Final = ("label", "name", "Label", "Name")
_GML_WORDS: Final = re.compile(r'"[^"]*"|#.*|\b(?P<graph>graph\s*\[)|\b(?P<key>key)\b')
_MOST_BYTES: Final = 6_000_000
"""The limit of a graph file, about half a million edges. docs/reference/limits.md states it."""
_ENTRY_BYTES: Final = 32
"""A matrix may be larger, up to this many bytes for each entry."""
_PEAK_PER_BYTE: Final = 40
"""The bytes of memory that parsing takes for each byte of a matrix of single digits."""


def from_file(
    path: str | Path, *, directed: bool | None = None, size: int | None = None, limited: bool = True
) -> Topology:
    """Read a static topology from a file, in the format that its extension selects.

    - ``.edges``, ``.edgelist``: one edge per line, as ``j i`` or ``j i weight``, or as networkx writes it. A
      first line may hold counts or column names. Nodes are numbered in the order of their numbers or names.
    - ``.csv``, ``.tsv``, ``.txt``: such a list, a square mixing matrix, or an adjacency matrix of 0 and 1.
    - ``.json``: ``{"matrix": [[...], ...]}``, or ``{"edges": [[j, i], ...]}`` with optional ``"size"`` and
      ``"undirected"``, or the node-link or adjacency data of networkx.
    - ``.adjlist``, ``.gexf``, ``.gml``, ``.graphml``, ``.net``: read by networkx.

    In lists and matrices, ``#`` starts a comment.

    Args:
        path: The file.
        directed: Whether an edge goes only from its first node to its second. With None it goes both ways,
            unless the format says otherwise, or the file has only numbers and is connected as it stands.
        size: The expected number of nodes, which tells a first line of counts from an edge.
        limited: Whether to refuse a file of more than 6 MB, unless it holds a matrix.

    Returns:
        The topology, named after the file.

    Raises:
        TopologyError: If the file is too large, or cannot be read or parsed. The error names the file.
    """
    path = Path(path)
    if (suffix := path.suffix.lower()) not in _READERS:
        raise TopologyError(f"{path.name}: a file that ends in {' '.join(_READERS)} expected")
    text = _read_text(path, size, limited)
    topology = _READERS[suffix](_GraphFile(path, text, directed, size))
    # Only the text tells a rounded 0.333 from a wrong 0.3330.
    has_three_decimals = re.search(r"\.\d{3}", text) and not re.search(r"\.\d{4}", text)
    return replace(topology, decimals=3) if has_three_decimals else topology


def _read_text(path: Path, size: int | None, limited: bool) -> str:
    """Return the text of a graph file for ``size`` nodes, after checking that it is small enough to parse."""
    try:
        nbytes = path.stat().st_size
        if limited and size is not None:
            _require_within_limit(path, nbytes, size)
        advice = "list only the edges, or use a built-in topology"
        require_memory(f"{path.name}: parsing it", _PEAK_PER_BYTE * nbytes, advice, TopologyError)
        text = decode(path.read_bytes())
    except (OSError, UnicodeError) as error:
        raise TopologyError(f"{path}: cannot be read: {error}") from None
    if limited:
        _require_within_limit(path, len(text), _matrix_rows(text, path.suffix.lower()))
    return text


def _matrix_rows(text: str, suffix: str) -> int:
    """Return about how many rows the matrix in a file has, or 0 if it holds none. This parses nothing."""
    if suffix == ".json" and re.match(r'\s*\{\s*"matrix"', text):
        rows = text.count("[")
    elif _READERS[suffix] is _GraphFile.table:
        rows = max(text.count("\n"), text.count("\r"))
    else:
        return 0
    return rows if rows**2 <= len(text) else 0  # An edge list has many short lines.


def _require_within_limit(path: Path, nbytes: int, rows: int) -> None:
    if nbytes > max(_MOST_BYTES, _ENTRY_BYTES * rows**2):
        raise TopologyError(
            f"{path.name}: has {nbytes:,} bytes, but the limit is {_MOST_BYTES:,} for a graph file, or "
            f"{_ENTRY_BYTES} for each entry of the parties' matrix. Use a sparser graph, or a built-in "
            "topology."
        )


@dataclass(frozen=True)
class _GraphFile:
    """A file's text, and what the user says about it; see :func:`from_file`."""

    path: Path
    text: str
    directed: bool | None
    size: int | None

    @property
    def name(self) -> str:
        return self.path.name

    def table(self) -> Topology:
        """Read a matrix, or else an edge list."""
        lines = lines_of(self.text)
        if labels := _matrix_labels(lines):
            lines = [Line(number, fields[1:]) for number, fields in lines[1:]]
        if self._has_attributes or _is_edge_list(lines):
            return self.edge_list()
        rows = numbers_of(lines, self.name)
        given = from_matrix(rows, self.name)
        matrix = np.array(rows)
        # A matrix of 0 and 1 is an adjacency matrix, whose weights come from a rule. The exception is a
        # permutation, with a single 1 in each row, which is a directed mixing matrix as it stands.
        if np.isin(matrix, (0, 1)).all() and (self.directed is False or matrix.sum(1).max() > 1):
            given = self._oriented(sorted(given.graph(0).edges), given.size, may_be_directed=True)
        return _named(given, labels)

    @property
    def _has_attributes(self) -> bool:
        """Whether some line ends in a dictionary of edge attributes, as networkx writes them."""
        return any(line.split("#")[0].rstrip().endswith("}") for line in self.text.splitlines())

    def edge_list(self) -> Topology:
        """Read one edge from each line."""
        if self._has_attributes:
            return self.by_networkx(self._parse_with_attributes)
        lines = lines_of(self.text)
        listing = without_heading(lines, self.name, self.size)
        edges = numbered_edges(listing, self.name)
        # By default, only a bare list can be directed: numbers from 0, without a heading or names.
        is_plain = all(is_number(field) for line in lines for field in line.fields)
        may_be_directed = is_plain and numbers_of(lines, self.name) == edges
        topology = self._oriented(edges, size=None, may_be_directed=may_be_directed)
        return _named(topology, node_names(listing))

    def _parse_with_attributes(self, networkx: Any) -> Any:
        # The delimiter is the character before the attributes' "{". None means white space.
        delimiter = next((mark for mark in ",;|\t" if f"{mark}{{" in self.text), None)
        kind = networkx.DiGraph if self.directed else networkx.Graph
        return networkx.parse_edgelist(self.text.splitlines(), delimiter=delimiter, create_using=kind)

    def _oriented(
        self, edges: Sequence[Sequence[float]], size: int | None, *, may_be_directed: bool
    ) -> Topology:
        """Return the topology of ``edges``, with their reverses unless they are to be taken as they stand."""
        as_listed = from_edges(edges, size, name=self.name)
        keeps_direction = (
            self.directed is None and may_be_directed and as_listed.graph(0).strongly_connected()
        )
        if not (self.directed or keeps_direction):
            pairs = {(edge[0], edge[1]) for edge in edges}
            edges = [*edges, *((i, j, *weight) for j, i, *weight in edges if (i, j) not in pairs)]

        # Weights that are all 1 only mark the edges, except in a directed cycle, which is a permutation.
        marks_edges = all(tuple(edge[2:]) == (1,) for edge in edges)
        if marks_edges and not (keeps_direction and len(edges) == as_listed.size):
            edges = [edge[:2] for edge in edges]
        return from_edges(edges, size, name=self.name)

    def json(self) -> Topology:
        """Read a matrix, an edge list, or the node-link or adjacency data of networkx."""
        try:
            content = parse_json(self.text)
        except ValueError as error:
            raise TopologyError(f"{self.name}: invalid JSON: {error}") from None
        keys = set(content) if isinstance(content, dict) else set()
        if keys == {"matrix"}:
            return from_matrix(content["matrix"], self.name)
        if keys - {"size", "undirected"} == {"edges"} and isinstance(content.get("size", 1), int):
            return self._json_edges(content)
        if {"nodes", "adjacency"} <= keys:
            return self.by_networkx(lambda networkx: networkx.adjacency_graph(content))
        if "nodes" in keys and (links := next(iter(keys & {"links", "edges"}), None)):
            return self.by_networkx(lambda networkx: networkx.node_link_graph(content, edges=links))
        raise TopologyError(
            f"{self.name}: keys {listed(sorted(keys)) or 'none'}; expected either matrix alone, or edges "
            "with the optional keys size (an integer) and undirected, or nodes and links"
        )

    def _json_edges(self, content: dict[str, Any]) -> Topology:
        """Read the key ``edges``, whose nodes are all numbers or all names."""
        edges = content["edges"]
        lines = []
        are_rows = isinstance(edges, list) and all(isinstance(edge, list) for edge in edges)
        if are_rows and all(isinstance(node, str) for edge in edges for node in edge[:2]):
            lines = [Line(number, list(map(str, edge))) for number, edge in enumerate(edges, 1)]
        if names := node_names(lines):
            edges = numbered_edges(lines, self.name)

        topology = from_edges(**content | {"edges": edges}, name=self.name)
        if "undirected" not in content:
            topology = self._oriented(edges, topology.size, may_be_directed=not names)
        return _named(topology, names)

    def gml(self) -> Topology:
        """Read GML. Its nodes are ordered by their labels, or by their ids unless labels are unique."""

        def parse(networkx: Any) -> Any:
            try:
                graph = networkx.parse_gml(self.text, label=None)
            except networkx.NetworkXError:  # The Internet Topology Zoo does not declare its parallel edges.
                graph = networkx.parse_gml(_GML_WORDS.sub(_for_multigraph, self.text), label=None)
            labels = networkx.get_node_attributes(graph, "label")
            return networkx.relabel_nodes(graph, labels) if len(set(labels.values())) == len(graph) else graph

        return self.by_networkx(parse)

    def adjacency_list(self) -> Topology:
        """Read one node and its neighbours from each line."""
        kind = "DiGraph" if self.directed else "Graph"
        lines = self.text.splitlines()
        return self.by_networkx(lambda nx: nx.parse_adjlist(lines, create_using=getattr(nx, kind)))

    def by_networkx(self, read: Callable[[Any], Any]) -> Topology:
        """Return the graph that ``read`` gets from networkx, without parallel edges and unweighted loops."""
        networkx = import_module("networkx")  # torch depends on it.
        try:
            graph = read(networkx)
        except Exception as error:  # Its parsers raise many kinds.
            raise TopologyError(
                f"{self.name}: networkx cannot read it: {' '.join(str(error).split())}"
            ) from None
        if not graph:
            raise TopologyError(f"{self.name}: networkx finds no nodes in it")

        # Converting to a simple graph merges parallel edges.
        is_directed = graph.is_directed() and self.directed is not False
        graph = networkx.DiGraph(graph) if is_directed else networkx.Graph(graph)
        if all(str(node).isdecimal() for node in graph):
            graph = networkx.relabel_nodes(graph, int)
        is_weighted = any(weight not in (None, 1) for _, _, weight in graph.edges(data="weight"))
        if not is_weighted:
            graph.remove_edges_from(list(networkx.selfloop_edges(graph)))

        topology = from_networkx(graph, weight="weight" if is_weighted else None, name=self.name)
        # Each attribute that may hold names gives one naming. A node without the attribute keeps its id.
        labels = filter(None, (networkx.get_node_attributes(graph, key) for key in _NAME_ATTRIBUTES))
        namings = ([str(label.get(node, node)) for node in sorted(graph)] for label in labels)
        return _named(topology, *namings)


def _named(topology: Topology, *namings: Sequence[str]) -> Topology:
    """Add the namings that cover all nodes to a topology."""
    complete = (tuple(names) for names in namings if len(names) == topology.size)
    return replace(topology, namings=(*topology.namings, *complete))


def _for_multigraph(word: re.Match[str]) -> str:
    """Declare GML's graph a multigraph, and rename ``key``, which parallel edges could not share."""
    if word["graph"]:
        return word[0] + " multigraph 1 "
    if word["key"]:
        return word[0] + "Ignored"
    return word[0]


def _matrix_labels(lines: Sequence[Line]) -> list[str]:
    """Return the labels of a square matrix that has them above its columns and before its rows."""
    if len(lines) < 3 or any(len(line.fields) != len(lines) for line in lines[1:]):
        return []
    heading = lines[0].fields
    labels = [line.fields[0] for line in lines[1:]]
    # The heading may begin with a title above the column of labels.
    has_corner = heading[1:] == labels and not any(map(is_number, heading))
    return labels if heading == labels or has_corner else []


def _is_edge_list(lines: Sequence[Line]) -> bool:
    """Return whether the lines are rather edges than the rows of a matrix."""
    # An edge has 2 or 3 fields. The first line is ignored here, because it may be a heading.
    widths = {len(line.fields) for line in lines[1:]}
    if len(widths) != 1 or not widths <= {2, 3}:
        return False
    if len(lines) not in widths or len(lines[0].fields) not in widths:  # The table is not square.
        return True

    # The table is 2 x 2 or 3 x 3, so only its values can tell.
    if not all(is_number(field) for line in lines for field in line.fields):  # names, or a typing error
        return not any(map(is_number, lines[0].fields[:2]))
    matrix = np.array([line.fields for line in lines], np.float64)
    is_stochastic = any(np.allclose(matrix.sum(axis), 1, atol=TOLERANCE) for axis in (0, 1))
    # It is a matrix if it holds mixing weights, only 0 and 1, or fractions where an edge has its nodes.
    return not (is_stochastic or np.isin(matrix, (0, 1)).all() or (matrix[:, :2] % 1).any())


_READERS: Final[dict[str, Callable[[_GraphFile], Topology]]] = {
    ".csv": _GraphFile.table,
    ".txt": _GraphFile.table,
    ".edges": _GraphFile.edge_list,
    ".json": _GraphFile.json,
    ".tsv": _GraphFile.table,
    ".edgelist": _GraphFile.edge_list,
    ".adjlist": _GraphFile.adjacency_list,
    ".gml": _GraphFile.gml,
    ".gexf": lambda file: file.by_networkx(lambda networkx: networkx.read_gexf(file.path)),
    ".graphml": lambda file: file.by_networkx(lambda networkx: networkx.read_graphml(file.path)),
    ".net": lambda file: file.by_networkx(lambda networkx: networkx.parse_pajek(file.text)),
}
