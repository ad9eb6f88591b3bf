"""Gossip on a large graph needs no dense matrix, and gives the figures of the dense computation."""

import numpy as np
import pytest
import torch

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import OneBit
from hpc_fl.config import make_config
from hpc_fl.core.telemetry import Ledger
from hpc_fl.data.splits.rows import SampledRows
from hpc_fl.engine.features.gossip.topology import graph_edges, graph_period
from hpc_fl.engine.session.session import Session
from hpc_fl.errors import ModelError
from hpc_fl.gossip import DenseMixer
from hpc_fl.gossip import topology as t
from hpc_fl.gossip.steps import stable_step_factor
from hpc_fl.gossip.topology import Schedule, matrix, spectrum
from hpc_fl.parallel import capacity
from hpc_fl.strategies import DPSGD

N = 64
LOPSIDED = t.Graph(N, frozenset([*((i, (i + 1) % N) for i in range(N)), (0, 9), (20, 3)]))
SCHEDULES = {
    "ring": lambda: Schedule(t.ring(N)),
    "line": lambda: Schedule(t.grid(N, 1)),
    "weighted torus": lambda: Schedule(t.torus(N), target=range(1, N + 1)),
    "exponential": lambda: Schedule(t.exponential(N)),
    "directed ring": lambda: Schedule(t.directed_ring(N)),
    "exact in a period": lambda: Schedule(t.one_peer_exponential(N)),
    "one peer": lambda: Schedule(t.one_peer_exponential(N - 1)),
    "expander": lambda: Schedule(t.expander(N)),
    "push-sum": lambda: Schedule(t.fixed("lopsided", LOPSIDED), t.push_sum),
}


@pytest.mark.parametrize("restarts", [1, 300], ids=["factorised", "iterated"])
@pytest.mark.parametrize("case", SCHEDULES)
def test_sparse_figures_equal_the_dense_ones(case, restarts, monkeypatch):
    def figures():
        schedule = SCHEDULES[case]()
        return schedule.spectral_gap(), stable_step_factor(schedule.matrix(0), OneBit()) or 0.0

    dense = figures()
    monkeypatch.setattr(spectrum, "DENSE_UP_TO", 0)
    monkeypatch.setattr(spectrum, "_RESTARTS", restarts)
    assert figures() == pytest.approx(dense, rel=1e-6)


@pytest.mark.parametrize("topology", [t.ring, t.directed_ring])
def test_a_large_ring_mixes_without_a_dense_matrix(topology, monkeypatch):
    size = 3000
    block_of = matrix._block_of

    def small_block(of, rows, columns):
        assert len(rows) * len(columns) < size
        return block_of(of, rows, columns)

    monkeypatch.setattr(matrix, "_block_of", small_block)
    schedule = Schedule(topology(size), join=True)
    second = (1 + 2 * np.cos(2 * np.pi / size)) / 3 if schedule.symmetric else np.cos(np.pi / size)
    assert schedule.spectral_gap() == pytest.approx(1 - second, rel=1e-4)
    stable_step_factor(schedule.matrix(0), OneBit())
    weights = schedule.matrix(0, frozenset(node for node in range(size) if node % 5 > 1))
    placement = [range(size // 2), range(size // 2, size)]

    def work(transport):
        mixer = DenseMixer(transport, Ledger(), placement)
        rows = torch.tensor(placement[transport.rank], dtype=torch.float64)[:, None]
        mixer.mix(rows, weights, 0)
        mixer.close()
        return rows[:, 0]

    mixed = torch.cat(run_ranks(2, work))
    assert mixed.tolist() == pytest.approx([sum(j * w for j, w in row.items()) for row in weights.rows])
    assert float(mixed.sum()) == pytest.approx(sum(range(size)))


periodic = pytest.mark.parametrize(
    ("name", "size"), [("one_peer_exponential", 600), ("one_peer_hypercube", 1024), ("base", 600)]
)


@periodic
def test_placement_and_the_memory_check_see_the_edges_of_the_real_graph(name, size):
    config = make_config({"parties": size, "exchange": {"topology": name}})
    graphs = getattr(t, name)(size)
    found = [set(map(tuple, edges.T.tolist())) for edges in graph_edges(config, DPSGD(), ())]
    assert found == [graphs.graph(round_).edges for round_ in range(graphs.period)]
    assert graph_period(config) == graphs.period


@periodic
def test_oversized_gossip_is_refused_before_its_graph_is_built(name, size, monkeypatch, tmp_path):
    built = []
    monkeypatch.setattr(t.Graph, "__post_init__", lambda graph: built.append(graph.size))
    # The models fit, and so would the copies of one round of the period.
    monkeypatch.setattr(capacity, "address_space_left", lambda: 10**9)
    data = {"data": {"name": "synthetic", "samples": 99}, "partition": {"name": "sample", "size": 2}}
    exchange = {"topology": name, "codec": "onebit"}
    config = make_config({"parties": size, "model": "mlp", "exchange": exchange, **data})

    def start(transport):
        with pytest.raises(ModelError, match="does not fit"):
            Session(config, transport, run_dir=tmp_path / "run")

    run_ranks(2, start)
    assert size not in built


def test_sampled_rows_are_the_same_when_drawn_together():
    rows = SampledRows(7, 100, np.full(9, 4))
    assert rows.concatenated([5, 2]).tolist() == [*rows[5], *rows[2]]
