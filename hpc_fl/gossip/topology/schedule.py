"""The validated mixing matrices of all rounds."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from math import ceil, log
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.errors import TopologyError, listed
from hpc_fl.gossip.topology.hierarchy import contract_to_groups, expand_to_nodes, group_graph, restrict_groups
from hpc_fl.gossip.topology.matrix import MixingMatrix, keeps_mean, second_eigenvalue, without_absent
from hpc_fl.gossip.topology.rounding import with_exact_sums
from hpc_fl.gossip.topology.spectrum import contraction_of, dense_product, second_eigenvalue_of
from hpc_fl.gossip.topology.topology import Groups, Topology
from hpc_fl.gossip.topology.weights import Rule, auto, metropolis
from hpc_fl.gossip.topology.weights import lazy as halved

_CACHED_MATRICES: Final = 64
"""The number of matrices that are cached in addition to those of one period."""
_DESCRIBED_ROUNDS: Final = 16
"""Rounds that :meth:`Schedule.describe` shows, at most."""


class Schedule:
    """Combines a topology with weights, validates them, and returns the mixing matrix of each round.

    The matrices depend only on the arguments and the round, so all ranks compute the same ones without
    communication. ``name``, ``size``, ``period``, ``static`` and ``groups`` are copied from the topology.

    Args:
        topology: The graph of each round.
        weights: The rule that assigns weights to a graph. The default is the topology's own weights if it has
            any, and :func:`auto` otherwise. Own weights that are rounded to 4 or more decimals are corrected.
        target: A positive weight for each node, to preserve the weighted mean instead of the plain one. The
            default rule is then :func:`metropolis`.
        lazy: Whether to use (I + W) / 2 instead of W. In a hierarchical topology this applies between groups.
        join: Whether the neighbours of absent nodes always connect directly. See :meth:`matrix`.

    Raises:
        TopologyError: If a weight is negative, rows and columns do not sum to one (for push-sum, columns
            suffice), the nodes are not connected within ``topology.window`` rounds, or the mixing oscillates
            instead of converging. The error names the nodes.

    Example:
        >>> schedule = Schedule(exponential(8))
        >>> round(schedule.spectral_gap(), 2)
        0.5
    """

    def __init__(
        self,
        topology: Topology,
        weights: Rule | None = None,
        *,
        target: Sequence[float] | None = None,
        lazy: bool = False,
        join: bool = False,
    ) -> None:
        self._topology = topology
        self._lazy = lazy
        self._join = join
        self.name = topology.name
        self.size = topology.size
        self.groups = topology.groups
        self.period = topology.period
        self.static = topology.static
        self.notes = topology.notes
        self._weights = weights
        self._target = _shares(target, topology)
        self._given = self._own_weights() if weights is None else None
        self._all = frozenset(range(topology.size))
        self._matrix = lru_cache(maxsize=topology.window + _CACHED_MATRICES)(self._make)
        # ``matrix`` reads ``_steps``, which must therefore exist, empty, while it is being computed.
        self._steps: list[MixingMatrix] = []
        self._steps = [self.matrix(t) for t in range(topology.window)]
        self._check()

    def matrix(self, round_: int, present: frozenset[int] | None = None) -> MixingMatrix:
        """Return the mixing matrix of a round, optionally restricted to the nodes that are present.

        Absent nodes keep their values and send nothing. Over the other nodes, the matrix remains doubly
        stochastic or column-stochastic, like the full one.

        For undirected graphs and push-sum, the rule is applied to the remaining edges, which may be
        disconnected (see :meth:`components`). For directed graphs, given weights and ``join``, weight that
        would flow through an absent node goes directly to the nodes behind it, so nodes that this round
        connects stay connected. In a round of pairs no node is behind an absent partner, so some nodes may
        meet later or never.

        Args:
            round_: The round, from 0.
            present: The nodes that take part, by default all.

        Returns:
            A matrix over all nodes, including the absent ones.

        Raises:
            TopologyError: If ``present`` holds a node that does not exist.
        """
        # The fast path, which matters for short messages.
        if present is None and self.period and self._steps:
            return self._steps[round_ % self.period]
        round_in_period = round_ if self.period is None else round_ % self.period
        return self._matrix(round_in_period, self._validate_present(present))

    def between(self, round_: int, present: frozenset[int] | None = None) -> MixingMatrix:
        """Return a round's mixing matrix between the group means. An absent group has an identity row."""
        groups = restrict_groups(self.groups, self._validate_present(present))
        return contract_to_groups(self.matrix(round_, present), groups)

    def components(self, present: frozenset[int] | None = None, round_: int = 0) -> Groups:
        """Return the connected components of the nodes in ``present``, over one window from ``round_``.

        A single component means that information from every node reaches every other.
        """
        known = self._validate_present(present)
        graphs = [self.matrix(round_ + t, known).graph() for t in range(self._topology.window)]
        union = graphs[0].union(graphs[1:])
        return tuple(component for component in union.components() if component[0] in known)

    @property
    def target(self) -> tuple[float, ...]:
        """Each node's share of the preserved mean. The shares sum to one."""
        return tuple(self._target.tolist())

    @cached_property
    def directed(self) -> bool:
        """Whether some node sends to one that does not send back in the same round."""
        return not all(matrix.graph().symmetric for matrix in self._steps)

    @cached_property
    def symmetric(self) -> bool:
        """Whether all matrices are symmetric."""
        return all(matrix.is_symmetric(1e-12) for matrix in self._steps)

    @property
    def doubly_stochastic(self) -> bool:
        """Whether rows and columns sum to one, so that the plain mean is preserved."""
        return self._keeps_mean and self.column_stochastic

    @cached_property
    def column_stochastic(self) -> bool:
        """Whether columns sum to one, so that push-sum finds the plain mean."""
        return bool(np.all(self._target == self._target[0]))

    def spectral_gap(self) -> float:
        """Return the spectral gap per round, from 0 to 1: one minus the consensus error's contraction factor.

        The factor is the largest singular value of ``P - 1 1^T / size`` to the power 1 / rounds, where P is
        the product of the matrices of one period or window. For a static symmetric matrix, that is the second
        largest eigenvalue in modulus. With a target, the norm is weighted by the target. For push-sum
        weights, the second largest modulus of P's eigenvalues is used, which is an asymptotic rate.
        """
        return float(1.0 - self._factor ** (1.0 / self._topology.window))

    def rounds_to_consensus(self, factor: float = 1e-3) -> int | None:
        """Return the number of rounds after which the spectral gap bounds the consensus error by ``factor``.

        Args:
            factor: The target error, relative to the initial one.

        Returns:
            A multiple of the period or window, or None if the gap is 0.
        """
        if self.size == 1:
            return 0
        if self._factor >= 1:
            return None
        periods = ceil(log(factor) / log(self._factor)) if self._factor > 0 else 1
        return self._topology.window * max(periods, 1)

    def describe(self) -> dict[str, Any]:
        """Return a JSON-ready summary for reports. ``steps`` lists each round's [source, target, weight]."""
        return {
            "name": self.name,
            "size": self.size,
            "directed": self.directed,
            "gap": self.spectral_gap(),
            "rounds_to_consensus": self.rounds_to_consensus(),
            "period": self.period,
            "steps": [
                [[j, i, w] for i in range(self.size) for j, w in matrix.sources(i)]
                for matrix in self._steps[:_DESCRIBED_ROUNDS]
            ],
        }

    @cached_property
    def _factor(self) -> float:
        """The contraction factor of the consensus error over one period or window."""
        steps = self._steps
        return contraction_of(steps, self._target) if self._keeps_mean else second_eigenvalue_of(steps)

    def _validate_present(self, present: Iterable[int] | None) -> frozenset[int]:
        known = self._all if present is None else frozenset(present)
        if not known <= self._all:
            raise TopologyError(
                f"{self.name}: present are {listed(sorted(known - self._all))}, which are not among the "
                f"nodes 0..{self.size - 1}"
            )
        return known

    def _own_weights(self) -> MixingMatrix | tuple[MixingMatrix, ...] | None:
        """Return the topology's weights, corrected for rounding unless they are valid as they stand."""
        given = self._topology.given
        if isinstance(given, MixingMatrix):
            try:
                keeps_mean(halved(given) if self._lazy else given, self._target, self.name)
            except TopologyError:
                return with_exact_sums(self._topology, self._target).given
        return given

    def _check(self) -> None:
        # A list, so that every round is validated even after one that does not keep the mean.
        keeps_by_round = [
            keeps_mean(matrix, self._target, f"{self.name}, round {t}")
            for t, matrix in enumerate(self._steps)
        ]
        self._keeps_mean = all(keeps_by_round)
        if self.groups and not self._keeps_mean:
            raise TopologyError(f"{self.name}: weights between groups must be doubly stochastic; use auto")
        if self._join and not (self._keeps_mean or self.static):
            raise TopologyError(f"{self.name}: join=True needs weights that keep the mean in every round")

        parts = ["{" + listed(component) + "}" for component in self.components()]
        if len(parts) > 1:
            rounds = f"{len(self._steps)} rounds" if len(self._steps) > 1 else "the graph"
            raise TopologyError(
                f"{self.name}: {rounds} not connected: the components {listed(parts, 4)} cannot all "
                "reach each other; add edges between them, both ways or in a cycle"
            )

        # A connected graph can oscillate for ever only if some self-weight is 0, as in a pair that swaps.
        no_self_weight = [i for step in self._steps for i in range(self.size) if step.self_weight(i) == 0]
        if no_self_weight and second_eigenvalue(dense_product(self._steps)) > 1 - 1e-9:
            raise TopologyError(
                f"{self.name}: no consensus is reached, because nodes {listed(no_self_weight)} have a self "
                "weight of 0; give them a positive one, or set lazy=True"
            )

    def _make(self, round_: int, present: frozenset[int]) -> MixingMatrix:
        if present == self._all:
            matrix = self._apply_weights(round_, present)
        else:
            matrix = self._with_absent_nodes(round_, present)

        if self._lazy and self.groups:
            groups = restrict_groups(self.groups, present)
            return expand_to_nodes(halved(contract_to_groups(matrix, groups)), groups, self.size)
        return halved(matrix) if self._lazy else matrix

    def _with_absent_nodes(self, round_: int, present: frozenset[int]) -> MixingMatrix:
        """Reweight the remaining edges if that gives valid weights, and bypass the absent nodes otherwise."""
        # Given weights have no rule to apply again. A directed graph that keeps the mean generally stops
        # doing so when it loses nodes.
        reweighs = self._given is None and not (self._keeps_mean and self.directed)
        if reweighs and not self._join:
            matrix = self._apply_weights(round_, present)
            # keeps_mean raises for invalid weights, and returns False for those that suit only push-sum.
            with suppress(TopologyError):
                if keeps_mean(matrix, self._target, self.name) or not self._keeps_mean:
                    return matrix
        return without_absent(self._apply_weights(round_, self._all), present)

    def _apply_weights(self, round_: int, present: frozenset[int]) -> MixingMatrix:
        """Return the topology's own weights, or the rule's weights for the edges between present nodes."""
        if self._given is not None:
            return self._given if isinstance(self._given, MixingMatrix) else self._given[round_]
        graph = self._topology.graph(round_)
        if present != self._all:
            graph = graph.restricted(present)
        if not self.groups:
            return self._rule(self._target.tolist())(graph)

        groups = restrict_groups(self.groups, present)
        between = group_graph(graph, groups)
        sizes = list(map(len, groups))
        if len(set(sizes)) > 1 and not between.symmetric:
            raise TopologyError(
                f"{self.name}: groups of {listed(sizes)} nodes over a directed graph; expected "
                "groups of equal size, or an undirected graph between them"
            )
        return expand_to_nodes(self._rule(sizes)(between), groups, self.size)

    def _rule(self, shares: Sequence[float]) -> Rule:
        """Return the weight rule for a graph whose nodes have these ``shares`` of the mean."""
        if self._weights is not None:
            return self._weights
        return auto if len(set(shares)) == 1 else partial(metropolis, target=shares)


def _shares(target: Sequence[float] | None, topology: Topology) -> NDArray[np.float64]:
    """Validate ``target`` and normalise it to sum to one. None gives equal shares."""
    shares = np.ones(topology.size) if target is None else np.array(target, np.float64)
    wrong = np.flatnonzero(~(np.isfinite(shares) & (shares > 0)))
    if shares.shape != (topology.size,) or len(wrong):
        raise TopologyError(
            f"{topology.name}: a target of shape {shares.shape} (not above 0 at nodes "
            f"{listed(wrong.tolist()) or 'none'}); {topology.size} numbers above 0 expected"
        )
    if target is not None and topology.groups:
        raise TopologyError(f"{topology.name}: no target with groups, whose nodes have equal weight")
    result: NDArray[np.float64] = shares / shares.sum()
    return result
