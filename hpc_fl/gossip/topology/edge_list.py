"""Reads the table of a graph file, and finds the edges in it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from hpc_fl.errors import TopologyError

_SEPARATORS: Final = re.compile(r"[,;|\t]")
_COLUMN_NAMES: Final = re.compile(
    r"(source|target|from|to|src|dst|dest|node|vertex|u|v)[ _]?(id|node)?[ab12]?"
)


class Line(NamedTuple):
    """A line of a file that has content, with its number from 1."""

    number: int
    fields: list[str]


def is_number(field: str) -> bool:
    """Return whether the text is a number."""
    try:
        float(field)
    except ValueError:
        return False
    return True


def lines_of(text: str) -> list[Line]:
    """Split the lines at the usual separators. Spaces separate names only if nothing else does."""
    lines = []
    for number, line in enumerate(text.splitlines(), 1):
        content = "" if line.startswith("%") else line.split("#")[0]
        fields = _SEPARATORS.sub(" ", content).split()
        if not all(map(is_number, fields)) and _SEPARATORS.search(content):
            fields = _SEPARATORS.split(content)
        unquoted = [field.strip(" \"'") for field in fields]
        fields = [field for field in unquoted if field]
        if fields:
            lines.append(Line(number, fields))
    return lines


def numbers_of(lines: Iterable[Line], name: str) -> list[list[float]]:
    """Return the fields as numbers, or raise a :class:`TopologyError` that names the line."""
    rows = []
    for number, fields in lines:
        try:
            rows.append([float(field) for field in fields])
        except ValueError as error:
            raise TopologyError(f"{name}, line {number}: {error}; numbers expected") from None
    return rows


def without_heading(lines: Sequence[Line], name: str, size: int | None) -> Sequence[Line]:
    """Return the lines of the edges, without a first line of column names or of counts.

    Args:
        lines: The lines of an edge list.
        name: The file's name, for messages.
        size: The number of nodes, if it is known.

    Raises:
        TopologyError: If a count is wrong, or the first line could be an edge as well as two counts.
    """
    if len(lines) < 2:
        return lines
    number, first = lines[0]
    rest = lines[1:]
    nodes = {node for line in rest for node in line.fields[:2]}

    # The first line may hold column names.
    if not any(map(is_number, first)) and nodes.isdisjoint(first):
        has_usual_names = all(_COLUMN_NAMES.fullmatch(field.lower()) for field in first[:2])
        return rest if has_usual_names or all(map(is_number, nodes)) else lines

    # A single number counts the nodes or the edges.
    if len(first) == 1 and first[0].isdecimal():
        if int(first[0]) not in (len(nodes), len(rest)):
            raise TopologyError(
                f"{name}, line {number}: a count of {first[0]}, but {len(rest)} edges between {len(nodes)} "
                "nodes follow; every node needs an edge"
            )
        return rest

    # Two numbers may count the nodes and the edges, or be an edge that happens to have those values.
    if first != [str(len(nodes)), str(len(rest))]:
        return lines
    fits_as_edge = size == len(nodes | set(first))
    fits_as_counts = size == len(nodes)
    # The expected size decides if it fits only one of the two readings.
    if fits_as_edge and not fits_as_counts:
        return lines
    # Otherwise they are taken as counts if the list has at least as many edges as nodes.
    if len(rest) >= len(nodes) or (fits_as_counts and not fits_as_edge):
        return rest
    raise TopologyError(
        f"{name}, line {number}: {' '.join(first)} could be an edge, or the numbers of nodes and edges. Put "
        "# before counts, or begin with another edge."
    )


def node_names(lines: Sequence[Line]) -> tuple[str, ...]:
    """Return the sorted names of the edges' nodes, or nothing if all are numbers."""
    nodes = {node for line in lines for node in line.fields[:2]}
    return () if all(map(is_number, nodes)) else tuple(sorted(nodes))


def numbered_edges(lines: Sequence[Line], name: str) -> list[list[float]]:
    """Return the edges with their nodes numbered from 0, in the order of their numbers or names."""
    # An edge is [node, node] or [node, node, weight]. Only its first two fields are renumbered.
    names = node_names(lines)
    if not names:
        edges = numbers_of(lines, name)
        values = sorted({node for edge in edges for node in edge[:2]})
        if not all(value >= 0 and value.is_integer() for value in values):
            return edges  # from_edges names the invalid ones.
        place = {value: float(number) for number, value in enumerate(values)}
        return [[*map(place.__getitem__, edge[:2]), *edge[2:]] for edge in edges]

    places = {node: str(number) for number, node in enumerate(names)}
    renumbered = (
        Line(number, [*map(places.__getitem__, fields[:2]), *fields[2:]]) for number, fields in lines
    )
    return numbers_of(renumbered, name)
