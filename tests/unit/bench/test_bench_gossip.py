"""``benchmarks.gossip``: the records that it derives from results, and one small end-to-end run."""

from __future__ import annotations

from itertools import chain
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from benchmarks import gossip
from benchmarks.accuracy import Runs
from benchmarks.gossip import cases, costs, defaults, digits, one_step, stragglers, table
from benchmarks.gossip.cases import LAB, SHORT, sent
from benchmarks.gossip.digits import CASES, CORRECTED, CORRECTED_MARGINS, PARTIES
from hpc_fl.bench.collectives.cases import HOROVOD, LIMIT, SENDRECV
from hpc_fl.bench.collectives.ranks import Series, Timing
from hpc_fl.bench.collectives.records import Place, records_of
from hpc_fl.bench.processes import run_worker
from hpc_fl.bench.record import Record
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import TopK
from hpc_fl.config.load import DIGITS, load_config
from hpc_fl.data import from_arrays
from hpc_fl.errors import ConfigError
from hpc_fl.gossip.topology import ring

N = 25_000_000
RUNS = Runs(Path(DIGITS), 100, 1, (0, 1, 2))

pytestmark = [pytest.mark.usefixtures("forked"), pytest.mark.not_in_ci]


def run_of(accuracy: float) -> dict[str, Any]:
    return {"accuracy": accuracy, "parameters": 10, "threads": 1, "bytes": 0}


def told(monkeypatch: pytest.MonkeyPatch, accuracies: dict[str, float]) -> dict[str, Record]:
    """The records of the cases with these mean accuracies, by case."""

    def run(_: Runs, seed: int, *settings: str) -> dict[str, Any]:
        (name,) = [
            name
            for name in accuracies
            if all(setting in settings for setting in CASES[name].settings)
            and len(settings) - len(CASES[name].settings) == 5
        ]
        return run_of(accuracies[name] + (seed - 1) / 100)

    monkeypatch.setattr(Runs, "run", run)
    records = chain.from_iterable(digits.records_of(tuple(accuracies), RUNS, 2))
    return {record.case: record for record in records}


@pytest.mark.parametrize("name", CASES)
def test_every_case_is_a_configuration(name: str) -> None:
    config = load_config(Path(DIGITS), [f"parties={PARTIES}", *CASES[name].settings])
    assert config.parties == PARTIES
    assert CASES[name].baseline in (*CASES, "")
    assert CASES[name].margin is None or CASES[name].baseline


@pytest.mark.parametrize(("name", "points"), [("ring", 3.0), ("exponential", 1.0)])
@pytest.mark.parametrize("off", [-0.01, 0.01])
def test_accuracy_target_is_a_margin_below_the_baseline(
    name: str, points: float, off: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = told(monkeypatch, {"fedavg": 0.98, name: 0.98 - points / 100 + off / 100})
    (record,) = found.values()
    assert record.holds is (off > 0)
    assert record.seconds == pytest.approx(98 - points + off)
    assert record.yardstick_seconds == pytest.approx(98)
    assert record.case == f"{CASES[name].title}, 100 rounds"


@pytest.mark.parametrize(("best", "holds"), [(0.959, False), (0.961, True)])
def test_the_better_algorithm_is_above_plain_gossip(
    best: float, holds: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    means = dict(zip((*CORRECTED_MARGINS, *CORRECTED), (0.95, 0.96, best, 0.90), strict=True))
    better = [record for case, record in told(monkeypatch, means).items() if "the better one" in case]
    assert [(record.yardstick, record.holds) for record in better] == [
        (CASES["skewed-plain"].title, holds),
        (CASES["skewed"].title, None),
    ]


def test_a_case_also_trains_its_baseline(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[tuple[str, ...]] = []

    def run(_: Runs, seed: int, *settings: str) -> dict[str, Any]:
        seen.append(settings)
        return run_of(0.5 + seed / 100)

    monkeypatch.setattr(Runs, "run", run)
    ((record,),) = digits.records_of(("choco-topk5",), RUNS, 1)
    assert record.yardstick == CASES["ring"].title
    assert len(seen) == 2 * len(RUNS.seeds)
    assert all(f"parties={PARTIES}" in settings for settings in seen)


@pytest.mark.parametrize(
    ("name", "wanted"),
    [
        ("one-peer", 4 * N),
        ("ring", 8 * N),
        ("exponential", 8 * N),
        ("ring bf16", 4 * N),
        ("choco topk 1%", 2 * TopK(ratio=0.01).nbytes(N)),
        ("choco sign", 2 * (N // 8 + 4)),
    ],
)
def test_bytes_of_a_step_on_four_ranks(name: str, wanted: int) -> None:
    formula = LAB[name].formula
    assert formula is not None
    assert formula(N, 4) == wanted


def test_two_ranks_of_a_ring_are_one_pair() -> None:
    assert sent(ring)(10, 2) == 40
    assert sent(ring)(10, 1) == 0


def test_targets_on_the_virtual_cluster() -> None:
    def sample(name: str, seconds: float, nbytes: int) -> Timing:
        return Timing(name, N, 4, 1, seconds, nbytes, nbytes, 0.0)

    samples = [
        sample("one-peer", 0.8 / 0.89, 4 * N),
        sample("ring", 1.6 / 0.86, 8 * N),
        sample("choco sign", 0.1, 2 * N // 8),
        sample(HOROVOD, 1.2, 0),
    ]
    records = records_of(Place("lab", 1e9), samples, (HOROVOD,), LAB)
    holds = {(r.case.partition(",")[0], r.yardstick): r.holds for r in records}
    assert holds["one-peer", LIMIT] is False
    assert holds["one-peer", HOROVOD] is False
    assert holds["ring", LIMIT] is True
    assert holds["ring", HOROVOD] is None
    assert holds["choco sign", HOROVOD] is True
    assert all(r.holds for r in records if r.yardstick == "formula")


@pytest.mark.parametrize(("seconds", "holds"), [(2.0, True), (2.1, False)])
def test_short_exchanges_take_twice_as_long_at_most(seconds: float, holds: bool) -> None:
    samples = [Timing(SENDRECV, 1024, 2, 1, 1.0), *(Timing(name, 1024, 2, 1, seconds) for name in SHORT)]
    records = records_of(Place("local", None), samples, (SENDRECV,), SHORT)
    assert [record.holds for record in records] == [holds, None]  # the asynchronous one has no target


@pytest.mark.parametrize("name", [*LAB, *SHORT])
def test_the_ranks_find_every_scheme(name: str) -> None:
    assert Series(8, [name], cases=cases.__name__).case(name) in (*LAB.values(), *SHORT.values())


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"speed": "1"}, "speed"),
        ({"where": "moon"}, "where: got 'moon'"),
        ({"where": "digits", "case": "ring,rung"}, "case: got 'rung'"),
        ({"where": "small", "exchanges": "0"}, "exchanges: got '0'"),
        ({"where": "digits", "seeds": "one"}, "seeds: got 'one'"),
        ({"where": "defaults", "graphs": "ring,torus"}, "graphs: got 'torus'"),
        ({"where": "defaults", "parties": "1"}, "parties: got '1'"),
    ],
)
def test_error_names_the_invalid_option(options: dict[str, str], named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        next(gossip.run(options))


@pytest.mark.parametrize(
    ("mean_model", "own_models", "holds"),
    [
        (73.6, 66.6, [True, True, True]),
        (73.4, 66.6, [False, True, True]),
        (75.0, 66.4, [True, False, True]),
        (75.0, 32.9, [True, False, False]),
    ],
)
def test_a_codec_must_keep_both_accuracies_and_beat_training_alone(
    mean_model: float, own_models: float, holds: list[bool]
) -> None:
    case = defaults.Case("mlp", "dirichlet", "ring", "onebit")
    results = {
        case._replace(graph="none", codec="dense"): defaults.Accuracy(60, 33),
        case._replace(codec="dense"): defaults.Accuracy(75, 68),
        case: defaults.Accuracy(mean_model, own_models),
    }
    assert [record.holds for record in defaults.compare(case, results)] == holds


def test_a_part_of_the_grid_runs_its_baselines_first_and_compresses_the_allreduce() -> None:
    grid = defaults.Grid(
        Path(), ["cnn"], ["iid"], ["allreduce", "ring", "none"], ["topk5", "onebit"], [0], 5, 3
    )
    assert [(case.graph, case.codec) for case in grid.cases()] == [
        ("none", "dense"),
        *(("ring", codec) for codec in ("dense", *reversed(defaults.GAINS), "topk5", "onebit")),
        *(("allreduce", codec) for codec in ("dense", "onebit")),
    ]
    carriers = [grid.config(case, 0).exchange.carrier for case in grid.cases()]
    assert carriers == [*6 * ["gossip"], "dense", "allgather"]


@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
@pytest.mark.every_case
def test_short_exchanges_from_end_to_end() -> None:
    (records,) = gossip.run({"where": "small", "exchanges": "20"})
    assert [record.case.partition(",")[0] for record in records] == list(SHORT)
    assert all(record.yardstick_seconds for record in records)
    assert records[0].bytes == 4096


@pytest.mark.parametrize(("onebit", "holds"), [(49.0, True), (51.0, False)])
def test_the_table_has_each_exchange_and_bounds_the_bytes_of_onebit_gossip(
    onebit: float, holds: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    measured = [[90.0, 80.0, sent] for sent in (700.0, 90.0, 60.0, 1000.0, 70.0, onebit)]
    monkeypatch.setattr(table, "run_worker", lambda *_, **__: measured)
    records = chain.from_iterable(gossip.run({"where": "table"}))
    assert [record.holds for record in records if record.unit == "kB"] == [*5 * [None], holds]
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[2:]]
    assert len(rows) == len(measured)
    assert rows[3] == ["ring", "dense", "90.0%", "80.0%", "1,000"]


@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
def test_the_table_counts_the_bytes_of_training_without_evaluation(tmp_path: Path) -> None:
    measured = run_worker(table.measure, [0], 2, 2, str(tmp_path), where=2, timeout=120)
    dense = 4 * (65 * 256 + 257 * 10)  # Each of two ranks sends one model, in an allreduce and in gossip.
    for case, (_, _, sent_bytes) in zip(table.CASES, measured, strict=True):
        least, most = (1, 1.01) if case.codec == "dense" else (1 / 32, 1 / 8)
        assert least <= sent_bytes / dense <= most, case


def test_a_round_of_one_step_is_compared_with_a_plain_step() -> None:
    record = Record(**run_worker(one_step.measure, "allreduce", 3, [7], timeout=120))
    assert (record.n, record.bar) == (1025 * 7 + 8 * 10, one_step.EXCHANGES["allreduce"][1])
    assert record.ratio == pytest.approx(record.seconds / record.yardstick_seconds)


def test_stragglers_compares_with_the_faster_fedavg_and_with_the_limit_of_the_sleeps():
    setting = stragglers.Setting("", 16, 1000)
    ends = {"fedavg": (80, 500.0), "fedavg-1bit": (80, 490.0), "ring": (80, 400.0), "one-peer": (79, 300.0)}
    results = {
        stragglers.Run(name, "iid", 0, 0.1, 80.0): stragglers.Reached(1000, *end, 1)
        for name, end in ends.items()
    }
    _, _, ring_time, ring_round, peer_time, peer_round = stragglers.compare(
        setting, results, has_targets=True
    )
    assert (ring_time.yardstick, ring_time.holds, peer_time.holds) == ("fedavg-1bit", True, False)
    assert (ring_round.bar / 1.1, peer_round.bar / 1.1) == pytest.approx((0.79, 0.74), abs=0.02)


def test_quasi_global_must_take_three_quarters_of_fedavgs_time_and_is_compared_with_fedavgm():
    seconds = {"fedavg": 100.0, "fedavgm": 50.0, "quasi-global": 70.0, "quasi-global-1bit": 80.0}
    results = {
        stragglers.Run(name, "iid", 0, 0.1, 80.0): stragglers.Reached(10, 80.0, one, 1)
        for name, one in seconds.items()
    }
    setting = stragglers.Setting("", 16, 10)
    _, _, *records = stragglers.compare(setting, results, has_targets=True)
    assert [(one.ratio, one.holds) for one in records] == [
        (0.7, True),
        (1.4, None),
        (0.8, False),
        (1.6, None),
    ]
    assert [setting.config(run, 16).strategy.name for run in results][2:] == ["quasi_global"] * 2


def test_a_straggler_sleeps_once_in_each_round_and_stops_at_its_goal(monkeypatch):
    x = np.random.default_rng(0).random((64, 1, 14, 14), np.float32)
    y = np.arange(64) % 10
    slept = []
    setting = stragglers.Setting("", 2, 30)
    monkeypatch.setattr(stragglers, "pooled_fashion", lambda _: from_arrays("noise", x, y, x, y))
    monkeypatch.setattr(stragglers, "time", SimpleNamespace(sleep=slept.append))
    monkeypatch.setattr(stragglers, "EVALUATE_EVERY", 2)
    run = stragglers.Run("ring", "iid", 0, 0.1, goal=1.0)
    assert {one.rounds for one in run_ranks(2, lambda one: stragglers._train(setting, run, one))} == {2}
    assert sorted(slept) == sorted(setting.sleeps(0)[:2].ravel())


def test_the_kernels_are_timed_against_an_addition():
    record = Record(**run_worker(costs.measure_exchange, 1001, 1, timeout=120))
    assert (record.n, record.yardstick, record.bar) == (1001, "torch.add", 3.2)
    assert record.seconds > 0


@pytest.mark.slow
def test_both_top_k_codecs_are_timed_against_one_bit():
    plain, quantised = (Record(**one) for one in run_worker(costs.measure_top_k, 1001, 1, timeout=120))
    assert (plain.bar, quantised.bar) == (2.2, None)
    assert plain.yardstick_seconds == quantised.yardstick_seconds > 0
