"""The mixing rates and eigenvalues of mixing matrices, in memory that grows only with the edges.

A large matrix is solved by ARPACK, through SciPy. Its iteration is slow if the graph mixes slowly, because
the eigenvalues then crowd near 1. Such a graph has small cuts, so it is cheap to factorise instead.

Above 512 nodes the gap is computed from sparse matrices. Three rare cases still need a dense block: the check
of weights in which a node gives itself none, CHOCO's default step on a directed graph that is not circulant,
and the bypass of a large connected group of absent nodes.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import reduce
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.gossip.topology.matrix import Array, MixingMatrix, contraction, second_eigenvalue

DENSE_UP_TO: Final = 512
"""Up to so many nodes, a dense decomposition takes less time than importing SciPy."""
_ARPACK: Final = {"ncv": 32, "tol": 1e-11}
_RESTARTS: Final = 30
_SHIFT: Final = 1 + 1e-10
"""Just above the eigenvalue 1, at which the factorisation would be singular."""
_EXACT: Final = 1e-12


def dense_product(steps: Sequence[MixingMatrix]) -> Array:
    """Return the product of the matrices, with the first one applied first."""
    return reduce(lambda before, step: step @ before, [matrix.dense() for matrix in steps])


def contraction_of(steps: Sequence[MixingMatrix], target: Array) -> float:
    """Return :func:`contraction` of the product of ``steps``, which preserve the ``target``-weighted mean."""
    if len(target) <= DENSE_UP_TO:
        return contraction(dense_product(steps), target)
    from scipy.sparse import diags_array

    root = np.sqrt(target)
    scaled = [diags_array(root) @ _sparse(step) @ diags_array(1 / root) for step in steps]
    # The singular values of the product P are the square roots of the eigenvalues of P^T P.
    transposed = [step.T for step in reversed(scaled)]
    return _second_modulus([*scaled, *transposed], root, symmetric=True)


def second_eigenvalue_of(steps: Sequence[MixingMatrix]) -> float:
    """Return :func:`second_eigenvalue` of the product of ``steps``, whose columns sum to one."""
    size = steps[0].size
    if size <= DENSE_UP_TO:
        return second_eigenvalue(dense_product(steps))
    return _second_modulus(list(map(_sparse, steps)), np.full(size, size**-0.5), symmetric=False)


def eigenvalues(matrix: MixingMatrix) -> NDArray[Any]:
    """Return all eigenvalues. A large matrix is made dense unless it is circulant, like a directed ring's."""
    size = matrix.size
    first = matrix.rows[0]
    # In a circulant matrix, row i is the first row shifted by i. Its eigenvalues are that row's DFT.
    shifted = ({(j - i) % size: weight for j, weight in row.items()} for i, row in enumerate(matrix.rows))
    if size <= DENSE_UP_TO or any(row != first for row in shifted):
        return np.linalg.eigvals(matrix.dense())
    return np.fft.fft([first.get(j, 0.0) for j in range(size)])


def _sparse(matrix: MixingMatrix) -> Any:
    from scipy.sparse import csr_array

    rows, columns, weights = zip(
        *((i, j, weight) for i, row in enumerate(matrix.rows) for j, weight in row.items()), strict=True
    )
    return csr_array((weights, (rows, columns)), shape=(matrix.size, matrix.size))


def _second_modulus(factors: Sequence[Any], left: Array, *, symmetric: bool) -> float:
    """Return the second largest absolute value among the eigenvalues of a product of sparse matrices.

    The largest eigenvalue is 1, and belongs to the consensus. The second says how fast the nodes approach it.

    Args:
        factors: The sparse matrices (size, size), with the first one applied first.
        left: The product's left eigenvector (size,) for the eigenvalue 1, of length 1.
        symmetric: Whether the product has the form P^T P. The result is then the square root of the
            eigenvalue, which is P's second largest singular value.
    """
    from scipy.sparse.linalg import ArpackNoConvergence, LinearOperator, eigs, eigsh

    def deflated(x: Array) -> Array:
        """Remove the component along ``left``."""
        return x - left * float(left @ x)

    def apply(x: Array) -> Array:
        """Multiply by the product, with its eigenvalue 1 replaced by 0 and all others unchanged."""
        # The product keeps a vector orthogonal to ``left``. Deflating again only removes rounding errors.
        return deflated(reduce(lambda vector, factor: factor @ vector, factors, deflated(x)))

    solve = eigsh if symmetric else eigs
    power = 0.5 if symmetric else 1.0
    size = len(left)
    # A fixed start vector gives every rank the same result.
    start = np.random.default_rng(0).standard_normal(size)
    options = {"v0": start, "return_eigenvectors": False, **_ARPACK}

    # If the product gives the exact mean, the deflated operator is zero, on which ARPACK fails.
    if np.linalg.norm(apply(start)) < _EXACT:
        return 0.0

    # The largest eigenvalue of the deflated operator is the product's second largest.
    with suppress(ArpackNoConvergence):
        operator = LinearOperator((size, size), apply, dtype=np.float64)
        largest = solve(operator, k=1, maxiter=_RESTARTS, **options)
        return float(np.abs(largest).max() ** power)

    # The iteration did not converge, because the eigenvalues crowd near 1. With ``sigma`` (shift-invert),
    # SciPy factorises the product and returns the eigenvalues nearest to 1. Nothing is deflated here, so
    # the largest of them is 1 itself.
    product = reduce(lambda before, factor: factor @ before, factors).tocsc()
    nearest_to_one = solve(product, k=4, sigma=_SHIFT, **options)
    second_largest = np.sort(np.abs(nearest_to_one))[-2]
    return float(second_largest**power)
