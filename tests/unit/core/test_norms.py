"""Norms of a whole model are right to 1e-4 and dot products to 3e-4, and short ones keep torch's bits."""

import pytest
import torch

from hpc_fl.core.norms import dot, l2_norm
from hpc_fl.training.executors.loop import clip_rows_

LAYER = torch.outer(*torch.randn(2, 999, generator=torch.Generator().manual_seed(0))).flatten()


@pytest.mark.every_case
@pytest.mark.parametrize("layers", [1, 3, 41])
def test_a_long_gradient_has_its_exact_norm_and_is_clipped_to_the_bound(layers):
    gradient = LAYER.repeat(layers)
    exact = float(LAYER.double().norm()) * layers**0.5
    assert float(l2_norm(gradient.view(layers, -1))) == pytest.approx(exact, rel=1e-4)
    # Up to four layers, the dot product is torch's own, whose error depends on the processor's BLAS kernel.
    tolerance = 3e-4 if layers <= 4 else 1e-4
    assert float(dot(gradient, gradient)) == pytest.approx(exact**2, rel=tolerance)
    clip_rows_(gradient[None], 1.0)
    assert float(gradient[: len(LAYER)].double().norm()) * layers**0.5 == pytest.approx(1, rel=1e-4)


def test_each_long_row_has_its_own_norm():
    rows = LAYER.repeat(2, 2) * torch.tensor([[1.0], [3.0]])
    torch.testing.assert_close(l2_norm(rows, dim=1), rows.double().norm(dim=1).float(), rtol=1e-5, atol=0)


def test_a_short_vector_keeps_the_bits_of_torch():
    assert l2_norm(LAYER) == LAYER.norm()
    assert dot(LAYER, LAYER) == LAYER.dot(LAYER)
