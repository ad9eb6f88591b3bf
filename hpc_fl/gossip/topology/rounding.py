"""Restores the sums of mixing weights that were rounded for print, such as thirds written as 0.3333."""

from dataclasses import replace
from typing import Any, Final

import numpy as np

from hpc_fl.gossip.topology.matrix import TOLERANCE, Array, MixingMatrix
from hpc_fl.gossip.topology.topology import Topology

_MOST_DECIMALS: Final = 9
_FLOAT32_ERROR: Final = 1e-7
_SOLVER_TOLERANCE: Final = 1e-12


def with_exact_sums(topology: Topology, target: Array | None = None) -> Topology:
    """Correct a topology's own matrix if rounding alone explains why its sums are not one.

    Rows and columns are corrected if possible, and otherwise the columns, which suffice for push-sum. Zeros
    and symmetry are kept. A topology whose sums are right, or are further off, is returned unchanged.

    Args:
        topology: Any topology.
        target: Each node's share of the mean to preserve, by default equal.
    """
    given = topology.given
    size = topology.size
    if not isinstance(given, MixingMatrix) or not all(given.rows):
        return topology
    entries = [(i, j, weight) for i, row in enumerate(given.rows) for j, weight in row.items()]
    # Three arrays (entries,): the row, the column and the value of each non-zero weight.
    rows, columns, weights = map(np.array, zip(*entries, strict=True))
    if not (np.isfinite(weights) & (weights > 0)).all():
        return topology
    from scipy.sparse import csr_array

    ones = np.ones(len(weights))
    entry = np.arange(len(weights))
    ratios = ones if target is None else target[rows] / target[columns]
    is_uniform = bool((ratios == 1).all())
    # This matrix maps the weights to their row sums, followed by their column sums under the target.
    places = np.concatenate([rows, size + columns]), np.tile(entry, 2)
    sums = csr_array((np.concatenate([ones, ratios]), places), shape=(2 * size, len(weights)))

    errors = _rounding_errors(weights, topology.decimals)
    corrected = _corrected(weights, errors, sums)
    if corrected is None and is_uniform:
        corrected = _corrected(weights, errors, sums[size:])  # Only the column sums.
    if corrected is None or corrected is weights:  # The sums are beyond repair, or were right.
        return topology

    values = iter(corrected.tolist())
    exact = [{j: next(values) for j in row} for row in given.rows]
    if is_uniform and given.is_symmetric(0.0):
        exact = [{j: (w + exact[j][i]) / 2 for j, w in row.items()} for i, row in enumerate(exact)]
    return replace(topology, given=MixingMatrix(tuple(exact)))


def _rounding_errors(weights: Array, least_decimals: int) -> Array:
    """Return half a unit of each weight's last decimal, or 0 for a weight that is not rounded."""
    errors = np.zeros(len(weights))
    # Descending, so that the fewest decimals that represent a weight decide.
    for decimals in range(_MOST_DECIMALS, least_decimals - 1, -1):
        errors[np.abs(weights.round(decimals) - weights) <= _FLOAT32_ERROR * weights] = 0.5 / 10**decimals
    return errors


def _corrected(weights: Array, errors: Array, sums: Any) -> Array | None:
    """Return the nearest positive weights whose ``sums`` are one, or None if ``errors`` cannot explain it."""
    missing = 1 - sums @ weights
    if (np.abs(missing) <= TOLERANCE).all():
        return weights
    if (np.abs(missing) > sums @ errors + TOLERANCE).any():
        return None
    from scipy.sparse.linalg import lsqr

    # Find the correction with the least sum of correction^2 / weight: the minimum-norm solution in units of
    # sqrt(weight). Sinkhorn's scaling agrees to first order, but is slow on rings.
    scale = np.sqrt(weights)
    change = lsqr(sums.multiply(scale).tocsr(), missing, atol=_SOLVER_TOLERANCE, btol=_SOLVER_TOLERANCE)[0]
    corrected: Array = weights + scale * change
    is_valid = (corrected > 0).all() and (np.abs(1 - sums @ corrected) <= TOLERANCE).all()
    return corrected if is_valid else None
