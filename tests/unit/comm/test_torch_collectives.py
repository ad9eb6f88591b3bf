"""The laws of the collectives, mixers and exchanges over the torch.distributed transport."""

import pytest
from laws import (
    dense_laws,
    exchange_laws,
    gossip_laws,
    neighbor_laws,
    pairwise_laws,
    payload_laws,
    reduction_laws,
    sparse_bytes_laws,
    sparse_laws,
)
from laws.gossip_cases import CASES as MIXERS
from support.gloo_ranks import run_gloo_ranks

pytestmark = pytest.mark.slow


def check(size, laws, *arguments):
    def rank(transport):
        for law in laws:
            twin = transport.dup()
            getattr(law, "values", [law])[0](twin, *arguments)
            twin.close()

    run_gloo_ranks(size, rank)


def in_turn(names):
    """Give each name one of 2 to 4 ranks. The in-process transport runs every case on every size."""
    return [(name, 2 + index % 3) for index, name in enumerate(names)]


@pytest.mark.parametrize(("case", "size"), in_turn(dense_laws.CASES))
def test_dense_allreduces(case, size):
    check(size, dense_laws.LAWS, dense_laws.CASES[case])


@pytest.mark.parametrize(("case", "size"), in_turn(["randomk", "onebit", "bf16", "vote", "lowrank"]))
def test_compressed_reductions(case, size):
    check(size, reduction_laws.LAWS, reduction_laws.CASES[case])


@pytest.mark.parametrize(("scheme", "size"), in_turn(["gather", "doubling", "split", "regions"]))
def test_sparse_reductions(scheme, size):
    laws = [
        lambda t, make: sparse_laws.law_nothing_is_lost(t, make, [sparse_laws.CODECS["many"]]),
        sparse_laws.law_a_rank_that_is_not_finite_is_left_out,
        sparse_bytes_laws.law_what_is_counted_is_what_is_sent,
    ]
    check(size, laws, sparse_laws.MAKERS[scheme])


@pytest.mark.parametrize(("case", "size"), in_turn(["choco, top-k", "dense"]))
def test_mixers(case, size):
    check(size, gossip_laws.LAWS, MIXERS[case], gossip_laws.PLACEMENTS["several a rank"](size))


@pytest.mark.parametrize(("name", "size"), in_turn(exchange_laws.MAKERS))
def test_exchanges(name, size):
    check(size, exchange_laws.LAWS, exchange_laws.MAKERS[name])


@pytest.mark.parametrize("module", [neighbor_laws, pairwise_laws, payload_laws], ids=lambda m: m.__name__)
def test_laws_without_cases(module):
    check(3, module.LAWS)
