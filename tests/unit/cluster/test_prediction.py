"""Predicted rounds: properties of the formulas, the machine file, and invalid command lines."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.bench.predict import run
from hpc_fl.cli import app
from hpc_fl.cluster.prediction import probe
from hpc_fl.cluster.prediction.answer import scenario_of
from hpc_fl.cluster.prediction.forecast import rounds
from hpc_fl.cluster.prediction.job import Workload, workload_of
from hpc_fl.cluster.prediction.machine import ASSUMED, Estimate, Machine, average_machines
from hpc_fl.collectives.cluster_model import ClusterModel, Kernel
from hpc_fl.collectives.cost import CANDIDATES, choose_codec
from hpc_fl.collectives.formulas import WORK, work_of
from hpc_fl.collectives.messages import Link
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Identity, OneBit, TopK
from hpc_fl.compression.indices import expected_index_bytes, write_indices
from hpc_fl.compression.specs import SPECS
from hpc_fl.config import make_config
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.engine.assemble import make_rounds
from hpc_fl.engine.session.context import make_context
from hpc_fl.errors import ConfigError

ROOT = Path(__file__).parents[3]
N = 1 << 22
KERNELS = dict.fromkeys(SPECS, Kernel(2e-9, 1e-9))
FAST = Link(1e-6, 1e10)


def hosts(ranks: int, per_node: int = 1, near: Link | None = FAST) -> ClusterModel:
    return ClusterModel(ranks, Link(5e-5, 1.25e8), KERNELS, per_node=per_node, near=near)


@pytest.mark.parametrize("codec", [Identity(), OneBit(), TopK(ratio=0.01)])
def test_ranks_that_share_a_node_change_nothing_where_all_links_are_alike(codec: Identity) -> None:
    alone = hosts(16)
    shared = hosts(16, 4, near=None)
    # But for those that send past each other: they share one link.
    assert shared.seconds(work_of(shared, codec, N)) >= alone.seconds(work_of(alone, codec, N)) * (1 - 1e-9)
    assert hosts(16, near=None).seconds(work_of(alone, codec, N)) == alone.seconds(work_of(alone, codec, N))


def test_two_levels_send_less_between_nodes_than_a_ring_of_all_ranks() -> None:
    flat = hosts(64, 8, near=None)
    levels = hosts(64, 8)
    assert levels.seconds(work_of(levels, Identity(), N)) < flat.seconds(work_of(flat, Identity(), N))


def test_every_codec_has_a_cost_with_each_of_its_collectives() -> None:
    carriers = {carrier for spec in SPECS.values() for carrier in spec.collectives}
    assert carriers == set(WORK)


@pytest.mark.parametrize("share", [0.001, 0.01, 0.0156, 0.1, 0.3])
def test_sparse_indices_take_the_predicted_bytes(share: float) -> None:
    n = 1 << 20
    chosen = np.flatnonzero(np.random.default_rng(0).random(n) < share).astype(np.int32)
    assert write_indices(chosen, n)[1].nbytes == pytest.approx(expected_index_bytes(len(chosen), n), rel=0.01)


def test_first_forecast_uses_the_configured_or_automatic_codec() -> None:
    job = Workload(N, cohort=64, steps=10, flop=1e9)
    machine = ASSUMED.with_link(0.1, None)
    (first, *others) = rounds(machine, job, 64, 64)
    assert first.codec.split()[0] == choose_codec(machine.world(64, 64), N).codec
    assert {one.codec.split()[0] for one in (first, *others)} >= {one.codec for one in CANDIDATES[:-1]}
    assert first.compute == 10 * 1e9 / 50e9


def test_a_users_own_server_strategy_is_not_taken_for_one_of_gossip() -> None:
    assert "identity" in predicted("strategy=hpc_fl.strategies:FedAvg", "--ranks", "8")


def test_a_configured_topology_comes_first() -> None:
    found = predicted("exchange.topology=ring", "--ranks", "8").splitlines()
    assert found[2].split()[:2] == ["identity", "ring"]
    assert sum(line.split()[1:2] == ["ring"] for line in found) == 1, "and is not compared with itself"


@pytest.mark.parametrize(
    ("topology", "parties", "ranks"), [("ring", 6, 3), ("exponential", 6, 4), ("complete", 3, 3)]
)
def test_gossip_sends_what_is_predicted(topology: str, parties: int, ranks: int) -> None:
    """Between parties, some of which share a rank: the bytes of a round of training, on the busiest rank."""
    config = make_config(
        {"parties": parties, "training": {"steps": 1}, "exchange": {"topology": topology, "codec": "bf16"}}
    )

    def sent(transport: Transport) -> int:
        site = make_context(config, transport, Spans())
        made = make_rounds(site)
        made.step(0, stop=False)
        made.close()
        return site.ledger.take()["gossip"]

    assert next(rounds(ASSUMED, workload_of(config), ranks, ranks)).nbytes == max(run_ranks(ranks, sent))


def test_rounds_to_consensus_do_not_depend_on_the_rank_count() -> None:
    job = workload_of(make_config({"parties": 6, "exchange": {"topology": "ring"}}))
    assert {next(rounds(ASSUMED, job, ranks, ranks)).agreed_after for ranks in (1, 3, 1000)} == {18}


def test_parties_are_divided_over_the_ranks() -> None:
    job = Workload(N, cohort=1000, steps=10, flop=1e9, codec=Identity())
    seconds = [next(rounds(ASSUMED, job, ranks, ranks)).compute for ranks in (1, 10, 1000, 100_000)]
    assert seconds == pytest.approx([200.0, 20.0, 0.2, 0.2])


def unequal_parties(kind: str):
    """Six parties, of which 0 and 4 share a home on two ranks, whether placed by size or in turn."""
    sizes = [8, 7, 6, 5, 4, 3]
    x = torch.rand(33, 2)
    y = torch.arange(33) % 2
    if kind == "arrays":
        return hpc_fl.from_arrays("a", x, y, x, y, groups=np.repeat(np.arange(6), sizes))
    sets = {
        f"p{party}": torch.utils.data.TensorDataset(x[:size], y[:size]) for party, size in enumerate(sizes)
    }
    parties = sets if kind == "named" else {name: lambda one=one: one for name, one in sets.items()}
    return hpc_fl.from_torch(parties, sets["p0"], classes=2)


@pytest.mark.parametrize(
    ("kind", "settings", "steps"),
    [
        ("arrays", {}, 8),
        ("arrays", {"comm": {"move_parties": False}}, 12),
        ("arrays", {"strategy": "scaffold"}, 12),
        ("arrays", {"cohort": "all"}, 17),
        ("arrays", {"cohort": {"name": "poisson", "rate": 1e-9}}, 0),
        ("named", {}, 8),
        ("functions", {}, 12),
    ],
)
def test_the_busiest_rank_follows_the_runs_rule_and_the_real_sizes(kind, settings, steps) -> None:
    base = {
        "data": {"name": f"{__name__}:unequal_parties", "args": {"kind": kind}},
        "cohort": {"name": "fixed", "rounds": [[0, 4]]},
        "model": "logistic",
        "training": {"epochs": 1, "batch_size": 1},
    }
    config = make_config({"parties": 6, "partition": "natural"} | base | settings)
    for job in (workload_of(config), workload_of(config, N)):
        assert next(rounds(ASSUMED.with_link(None, None, 1.0), job, 2, 2)).compute == steps


def test_prediction_works_at_the_largest_rank_count() -> None:
    found = list(rounds(ASSUMED, Workload(10**9, cohort=1_000_000, steps=1, flop=1), 100_000, 12_500))
    assert len(found) == len(CANDIDATES) - 1, "low rank needs the tensors' shapes"


def test_a_machine_file_is_read_back_equal(tmp_path: Path) -> None:
    ASSUMED.save(tmp_path / "m.yaml")
    assert Machine.load(tmp_path / "m.yaml") == ASSUMED


@pytest.mark.parametrize(
    ("text", "told"),
    [("version: 2", "version"), ("[", "not YAML"), ("version: 1", "between"), ("42", "hpc-fl probe")],
)
def test_another_file_is_refused(tmp_path: Path, text: str, told: str) -> None:
    (tmp_path / "m.yaml").write_text(text)
    with pytest.raises(ConfigError, match=told) as caught:
        Machine.load(tmp_path / "m.yaml")
    assert len(str(caught.value).splitlines()) == 1


@pytest.mark.parametrize(
    ("hosts", "within", "between"), [("aa", True, False), ("ab", False, True), ("aabb", True, True)]
)
def test_ranks_measure_the_same_machine(
    monkeypatch: pytest.MonkeyPatch, hosts: str, within: bool, between: bool
) -> None:
    monkeypatch.setattr(probe, "host_names", lambda _: list(hosts))
    monkeypatch.setattr(probe, "_TIMES", 1)
    monkeypatch.setattr(probe, "_REPEATS", 2)
    monkeypatch.setattr(probe, "_EXTRA_CODECS", ())
    monkeypatch.setattr(probe, "_REDUCED_CODECS", (OneBit(),))
    first, *others = run_ranks(len(hosts), probe.measure_machine)
    assert all(
        (one.kernels, one.within, one.between) == (first.kernels, first.within, first.between)
        for one in others
    )
    assert first.within.bandwidth.source == ("measured" if within else "assumed")
    assert first.between.bandwidth.source == ("measured" if between else "assumed")
    assert average_machines([first, first]).kernels == first.kernels


def test_an_estimate_is_the_best_and_its_interval_holds_it() -> None:
    found = probe.estimate([3.0, 1.0, 2.0, 9.0])
    assert (found.value, found.low) == (1.0, 1.0)
    assert 1.0 <= found.high <= 9.0
    both = Estimate.joined([found, Estimate.of(5.0, "measured")])
    assert (both.value, both.low, both.high) == (3.0, 1.0, 5.0)


def predicted(*words: str) -> str:
    done = CliRunner().invoke(app, ["predict", *words])
    if done.exception is not None:
        raise done.exception
    return done.stdout


def test_the_assumed_speed_of_four_bits_is_listed_under_its_name() -> None:
    told = predicted("--ranks", "4")
    assert "fourbit: encode" in told
    assert "qsgd" not in told


def test_a_codec_that_the_machine_file_lacks_is_assumed(tmp_path: Path) -> None:
    measured = {"identity": ASSUMED.kernels["identity"]}
    ASSUMED.model_copy(update={"kernels": measured}).save(tmp_path / "m.yaml")
    told = predicted("exchange.codec=chunks", "--machine", str(tmp_path / "m.yaml"))
    assert re.search(r"chunks: encode .* assumed", told)


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["--ranks", "0"], "--ranks"),
        (["--ranks", "100001"], "--ranks"),
        (["--ranks", "4", "--nodes", "5"], "--nodes"),
        (["--gbit", "-1"], "--gbit"),
        (["--latency-us", "-1"], "--latency-us"),
        (["--machine", "nowhere.yaml"], "nowhere.yaml"),
        (["--simulate", "straglers=1"], "stragglers"),
        (["--simulate", "slowdown=0.5"], "slowdown"),
        (["exchange.codec=mine:codec"], "mine:codec"),
        (["exchange.topology=hierarchical"], "hierarchical"),
        (["parties=6", "exchange.topology=hypercube"], "hypercube: 6 nodes; a power of two expected"),
        (["parallel.party_ranks=2"], "divide --ranks and --parameters by 2"),
        (["partition=vertical", "model=logistic"], "only the exchange of updates, not of activations"),
    ],
)
def test_bad_input_is_one_line_that_names_the_option(words: list[str], told: str) -> None:
    with pytest.raises(ConfigError, match=told) as caught:
        predicted(*words)
    assert len(str(caught.value).splitlines()) == 1


@pytest.mark.parametrize("points", ["", "4", "1:10mbit", "4:none", "4:10foo"])
def test_the_benchmark_refuses_points_that_say_nothing(points: str) -> None:
    with pytest.raises(ConfigError, match=r"points|rate"):
        list(run({"points": points}))


def test_scenario_is_parsed_from_key_value_pairs() -> None:
    scenario = scenario_of("stragglers=0.1, gossip=true, rounds=3")
    assert (scenario.stragglers, scenario.gossip, scenario.rounds) == (0.1, True, 3)
    assert scenario_of("none") == scenario_of("")
    assert ASSUMED.with_link(None, None) == ASSUMED


def clock(text: str) -> float:
    """Seconds, of the way in which the tables write them."""
    if ":" in text:
        hours, minutes, seconds = map(int, text.split(":"))
        return 3600 * hours + 60 * minutes + seconds
    value, unit = text.split()
    return float(value) * {"s": 1.0, "ms": 1e-3}[unit]


@pytest.mark.parametrize(
    ("run", "reported", "factor"), [("INTELLECT-1", 498.0, 2.0), ("SparseLoCo", 70.0, 1.5)]
)
def test_predictions_match_published_runs(run: str, reported: float, factor: float) -> None:
    """By the command lines of benchmarks/reports/prediction.md, which also say what was assumed."""
    page = (ROOT / "benchmarks/reports/prediction.md").read_text().replace("\\\n", "")
    (line,) = re.findall(rf"^# {run}\nhpc-fl predict (.*)$", page, re.MULTILINE)
    words = [
        str(ROOT / word) if word.startswith("configs/") else word for word in shlex.split(line, comments=True)
    ]
    row = predicted(*words).splitlines()[2]
    _, encode, exchange, _ = re.findall(r"\d+:\d\d:\d\d|[\d.]+ m?s", row)
    assert reported / factor < clock(encode) + clock(exchange) < reported * factor


def test_the_plot_has_the_phases_and_a_curve_for_each_codec(tmp_path):
    predicted("--ranks", "8", "--nodes", "4", "--plot", str(tmp_path / "plot.svg"))
    image = (tmp_path / "plot.svg").read_text()
    assert all(text in image for text in ("A round by phase: identity", "onebit, ", "topk"))


@pytest.mark.parametrize(("step_seconds", "names_one_bit"), [("0.01", True), ("1", False)])
def test_four_bits_are_advised_and_one_bit_only_for_a_fifth_of_the_round(step_seconds, names_one_bit):
    words = f"--parameters 1e8 --gbit 1 --step-seconds {step_seconds} training.steps=5"
    output = predicted(*words.split())
    assert re.search(r"^fourbit +sharded", output, re.MULTILINE)
    assert "\nuse fourbit: " in output
    caution = re.search(r"onebit would shorten that round by \d+%. 1-bit can ruin a run", output)
    assert bool(caution) == names_one_bit


def test_auto_is_predicted_with_a_codec_that_the_settings_allow():
    words = "--parameters 1e8 --gbit 1000 training.steps=5 exchange.codec=auto"
    assert "use dense" in predicted(*words.split())
    assert "use fourbit" in predicted(*words.split(), "exchange.error_feedback=true")
