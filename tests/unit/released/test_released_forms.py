"""The helpers that only earlier releases had still give their results."""

from math import nan

import pytest

from hpc_fl.released.forms import Totals, twolevel_bytes


def test_totals_have_the_last_and_the_best_score_as_attributes():
    totals = Totals()
    for number, accuracy in enumerate((0.5, 0.9, 0.7, nan), 1):
        totals.add({"round": number, "accuracy": accuracy})
    assert (totals.accuracy, totals.best_accuracy, totals.loss) == ((3, 0.7), (2, 0.9), None)
    assert not hasattr(totals, "best_speed")


@pytest.mark.parametrize(("nodes", "per_node"), [(1, 3), (2, 2), (3, 1), (3, 4)])
def test_two_levels_send_a_ring_inside_each_node_and_one_between_them(nodes, per_node):
    n = 1200
    placement = [node for node in range(nodes) for _ in range(per_node)]
    inside = 2 * 4 * n * (per_node - 1) // per_node
    between = 2 * 4 * (n // per_node) * (nodes - 1) // nodes
    for rank in range(len(placement)):
        assert twolevel_bytes(n, placement, rank, shared=True) == between
        assert twolevel_bytes(n, placement, rank, shared=False) == inside + between
