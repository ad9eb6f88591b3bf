"""Each cost of a rank grows with the job as it should, and the cost model agrees with SimGrid."""

import shutil

import pytest

from hpc_fl.bench import scaling
from hpc_fl.bench.scaling import ranks
from hpc_fl.bench.scaling.ranks import CALLS, FILES, LINK, MESSAGES, THREADS
from hpc_fl.errors import ConfigError

N = 1 << 21


def growth(few, many):
    return {quantity: many[quantity] / few[quantity] for quantity in few}


@pytest.mark.parametrize("scheme", ["dense", "onebit", "topk", "gossip"])
def test_eight_times_the_nodes_cost_a_rank_no_more_except_for_the_steps_of_a_ring(scheme):
    few = 512 if scheme == "topk" else 128  # On fewer ranks, top-k's sum is exact and grows with the nodes.
    found = growth(*(ranks._counts(scheme, count, N) for count in (few, 8 * few)))
    assert 1 <= found[LINK] < 1.35
    assert max(found[MESSAGES], found[CALLS]) <= (8 if scheme == "dense" else 1.05)


def test_a_peer_of_the_torch_transport_costs_one_file_and_no_thread():
    few, many = (ranks._resources(count) for count in (3, 9))
    assert many[THREADS] <= 2.5
    assert many[FILES] - few[FILES] == pytest.approx(6, abs=1)


def test_the_records_say_how_they_were_obtained_and_are_plotted(tmp_path, monkeypatch):
    monkeypatch.setattr(ranks, "run_worker", lambda _, counts: [{THREADS: 2.0, FILES: 5.0}] * len(counts))
    options = {
        "case": "ranks",
        "ranks": "4,128,1024",
        "n": "65536",
        "schemes": "topk",
        "figure": str(tmp_path / "a.svg"),
    }
    cases = {(one.ranks, one.case) for some in scaling.run(options) for one in some}
    assert (4, "topk: Python calls; ranks as threads") in cases
    assert (128, "topk: Python calls; one rank of each node as a thread") in cases
    assert (1024, "topk: Python calls; one rank against simulated peers") in cases
    assert "simulated" in (tmp_path / "a.svg").read_text()


@pytest.mark.parametrize(("counts", "message"), [("48", "powers of two"), ("8", "at least two nodes")])
def test_a_job_that_cannot_be_replayed_is_rejected(counts, message, monkeypatch):
    monkeypatch.setattr(shutil, "which", lambda name: name)
    with pytest.raises(ConfigError, match=message):
        next(scaling.run({"case": "replay", "ranks": counts}))


@pytest.mark.slow
def test_the_predicted_network_times_are_within_a_fifth_of_simgrids(need):
    need(shutil.which("smpirun"), "SimGrid")
    records = [one for some in scaling.run({"case": "replay", "ranks": "128", "n": str(N)}) for one in some]
    assert [one.holds for one in records] == [True] * 4, records


@pytest.mark.slow
@pytest.mark.parametrize(("count", "n"), [("16", "9"), ("32", "100003"), ("128", "77777")])
def test_any_size_is_replayed_and_fills_one_panel(count, n, need, tmp_path):
    """Small buffers make top-k swap its sums in pairs, and odd ones would give the ranks unequal parts."""
    need(shutil.which("smpirun"), "SimGrid")
    options = {"case": "replay", "ranks": count, "n": n, "figure": str(tmp_path / "a.svg")}
    records = [one for some in scaling.run(options) for one in some]
    assert [one.yardstick_seconds > 0 and 0 <= one.n - int(n) < 16 * int(count) for one in records] == [
        True
    ] * 4
    assert (tmp_path / "a.svg").read_text().count('id="axes_') == 1


@pytest.mark.usefixtures("forked")
@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
def test_a_real_job_ends_with_one_model_for_each_scheme():
    options = {"case": "real", "processes": "3", "launchers": "torchrun"}
    records = [one for some in scaling.run(options) for one in some]
    assert [one.holds for one in records] == [True] * 8, records
