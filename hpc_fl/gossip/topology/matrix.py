"""Mixing matrices: their validation, their restriction to the nodes present, and their mixing rate.

Xiao, Boyd: Fast Linear Iterations for Distributed Averaging, 2004; Boyd, Diaconis, Xiao: Fastest Mixing
Markov Chain on a Graph, SIAM Review 2004. Absent nodes: Meyer: Stochastic Complementation, Uncoupling Markov
Chains, and the Theory of Nearly Reducible Systems, SIAM Review 1989.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import isfinite
from types import MappingProxyType
from typing import Final, Self

import numpy as np
from numpy.typing import NDArray

from hpc_fl.errors import TopologyError, listed
from hpc_fl.gossip.topology.graph import Graph

Array = NDArray[np.float64]
Weights = tuple[tuple[int, float], ...]
"""(node, weight) pairs of a node's neighbours, in ascending order of node."""

TOLERANCE: Final = 1e-6
"""The allowed deviation of a row or column sum from one, as weights may come from text or float32."""
_ROUNDING: Final = 1e-12
"""A contraction factor below this is rounding error, and the mixing counts as exact."""


@dataclass(frozen=True)
class MixingMatrix:
    """The sparse weight matrix of one gossip step, ``x_i <- sum_j w_ij x_j``.

    Node j sends to another node i if w_ij is not 0. The weights are not validated here; :class:`Schedule`
    does that.

    Attributes:
        rows: ``rows[i][j]`` is the weight w_ij. Missing entries are 0.
    """

    rows: tuple[Mapping[int, float], ...]

    def __post_init__(self) -> None:
        rows = tuple(MappingProxyType({j: w for j, w in row.items() if w != 0}) for row in self.rows)
        object.__setattr__(self, "rows", rows)

    @cached_property
    def _targets(self) -> list[list[tuple[int, float]]]:
        targets: list[list[tuple[int, float]]] = [[] for _ in self.rows]
        for i, row in enumerate(self.rows):
            for j, weight in row.items():
                if i != j:
                    targets[j].append((i, weight))
        return targets

    @classmethod
    def from_dense(cls, matrix: Sequence[Sequence[float]] | Array) -> Self:
        """Build a mixing matrix from a square array with w_ij in row i and column j."""
        return cls(tuple({j: float(w) for j, w in enumerate(row) if w != 0} for row in np.asarray(matrix)))

    @classmethod
    def from_others(cls, rows: Iterable[Mapping[int, float]]) -> Self:
        """Build a matrix from off-diagonal weights, adding self-weights that make each row sum to one."""
        return cls(tuple({**row, i: 1.0 - sum(row.values())} for i, row in enumerate(rows)))

    @property
    def size(self) -> int:
        """The number of nodes."""
        return len(self.rows)

    def self_weight(self, node: int) -> float:
        """Return w_ii, the weight that ``node`` gives to its own value."""
        return self.rows[node].get(node, 0.0)

    def sources(self, node: int) -> Weights:
        """Return (j, w_ij) for each node j that sends to i = ``node``."""
        return tuple(sorted((j, w) for j, w in self.rows[node].items() if j != node))

    def targets(self, node: int) -> Weights:
        """Return (i, w_ij) for each node i that receives from j = ``node``."""
        return tuple(self._targets[node])

    def graph(self) -> Graph:
        """Return the graph with an edge from j to i for each non-zero off-diagonal w_ij."""
        return Graph(self.size, frozenset((j, i) for i, row in enumerate(self.rows) for j in row if i != j))

    def is_symmetric(self, tolerance: float) -> bool:
        """Return whether no w_ij differs from w_ji by more than ``tolerance``."""
        rows = self.rows
        return all(
            abs(w - rows[j].get(i, 0.0)) <= tolerance for i, row in enumerate(rows) for j, w in row.items()
        )

    def dense(self) -> Array:
        """Return a square float64 array with w_ij in row i and column j."""
        return _block_of(self, range(self.size), range(self.size))


def keeps_mean(matrix: MixingMatrix, target: Array, where: str) -> bool:
    """Validate a mixing matrix, and return whether it preserves the ``target``-weighted mean.

    Args:
        matrix: The weights.
        target: Each node's share of the mean, summing to one.
        where: The prefix of error messages.

    Returns:
        True if rows sum to one and ``sum_i target_i w_ij = target_j``, which for a uniform target means
        doubly stochastic. False if the target is uniform and only columns sum to one, which suffices for
        push-sum.

    Raises:
        TopologyError: Otherwise, naming the negative or non-finite entries, or the wrong row and column sums.
    """
    entries = [(i, j, w) for i, row in enumerate(matrix.rows) for j, w in row.items()]
    invalid = [f"{w:.4g} from {j} to {i}" for i, j, w in entries if not (isfinite(w) and w >= 0)]
    if invalid:
        raise TopologyError(f"{where}: weights {listed(invalid)}; numbers of 0 and above expected")

    # The row sums, the column sums, and the column sums weighted by the target.
    rows, columns, balance = np.zeros((3, matrix.size))
    for i, j, w in entries:
        rows[i] += w
        columns[j] += w
        balance[j] += w * target[i] / target[j]
    off_rows, off_columns, off_balance = (
        np.flatnonzero(np.abs(sums - 1) > TOLERANCE).tolist() for sums in (rows, columns, balance)
    )
    if not (off_rows or off_balance):
        return True
    uniform = bool(np.all(target == target[0]))
    if uniform and not off_columns:
        return False

    wrong = [f"row {i} ({rows[i]:.6g})" for i in off_rows]
    wrong += [f"column {j} ({balance[j]:.6g})" for j in off_balance]
    of_what = "rows and columns" if uniform else "rows, and columns weighted by the target,"
    raise TopologyError(
        f"{where}: {of_what} must sum to one, or columns alone for push-sum; these do not: {listed(wrong)}"
    )


def without_absent(matrix: MixingMatrix, present: frozenset[int]) -> MixingMatrix:
    """Return the stochastic complement ``W_pp + W_pa (I - W_aa)^-1 W_ap``, which bypasses absent nodes.

    Weight that would flow through absent nodes goes directly to the nodes behind them, and absent nodes get
    identity rows. Row sums, column sums, symmetry and connectivity are preserved. The result may have edges
    that ``matrix`` lacks.
    """
    # Absent nodes that reach no present node would make the system singular, and are left out of it.
    graph = matrix.graph()
    connected = {
        node for component in graph.components() if not present.isdisjoint(component) for node in component
    }
    bypassed = frozenset(connected - present)
    rows = [
        {j: w for j, w in row.items() if j in present} if i in present else {i: 1.0}
        for i, row in enumerate(matrix.rows)
    ]

    # The system has one block for each group of absent nodes that are adjacent.
    for block in Graph.undirected(matrix.size, graph.restricted(bypassed).edges).components():
        if block[0] in bypassed:
            sources = sorted(present.intersection(j for node in block for j in graph.sources(node)))
            targets = sorted(present.intersection(i for node in block for i in graph.targets(node)))
            # through = W_pa (I - W_aa)^-1 W_ap, as (targets, sources).
            inner = np.eye(len(block)) - _block_of(matrix, block, block)
            through = _block_of(matrix, targets, block) @ np.linalg.solve(
                inner, _block_of(matrix, block, sources)
            )
            for i, weights in zip(targets, through.tolist(), strict=True):
                rows[i].update({j: rows[i].get(j, 0.0) + w for j, w in zip(sources, weights, strict=True)})
    return MixingMatrix(tuple(dict(sorted(row.items())) for row in rows))


def _block_of(matrix: MixingMatrix, rows: Sequence[int], columns: Sequence[int]) -> Array:
    """Return some rows and columns of a matrix as a dense array."""
    places = {j: place for place, j in enumerate(columns)}
    block = np.zeros((len(rows), len(columns)))
    for row, i in zip(block, rows, strict=True):
        for j, weight in matrix.rows[i].items():
            if j in places:
                row[places[j]] = weight
    return block


def contraction(matrix: Array, target: Array) -> float:
    """Return an upper bound on the factor by which one mixing step multiplies the consensus error.

    It is the largest singular value of ``D^(1/2) W D^(-1/2) - r r^T``, where W is ``matrix`` (S, S), ``D =
    diag(target)``, ``target`` sums to one and r is its square root. For doubly stochastic W that matrix is
    ``W - 1 1^T / S``. For symmetric W the result is the second largest eigenvalue in modulus.
    """
    root = np.sqrt(target)
    scaled = matrix * root[:, None] / root[None, :] - np.outer(root, root)
    # As the root of an eigenvalue: several times faster than all singular values.
    factor = float(np.sqrt(max(np.linalg.eigvalsh(scaled.T @ scaled)[-1], 0.0)))
    return 0.0 if factor < _ROUNDING else factor


def second_eigenvalue(matrix: Array) -> float:
    """Return the second largest modulus of the eigenvalues, the asymptotic convergence rate of push-sum."""
    moduli = np.sort(np.abs(np.linalg.eigvals(matrix)))
    return float(moduli[-2]) if len(moduli) > 1 and moduli[-2] >= _ROUNDING else 0.0
