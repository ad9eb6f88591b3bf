"""``bench collectives``: the records that it derives from timings, and one small end-to-end run."""

from __future__ import annotations

import json
import math
from importlib.util import find_spec
from math import prod
from pathlib import Path

import pytest

from hpc_fl.bench import collectives, run_benchmark
from hpc_fl.bench.collectives.cases import (
    CASES,
    FLOOR,
    GLOO,
    HOROVOD,
    LIMIT,
    MPI,
    PEERS,
    POWERSGD,
    floor_name,
    transformer_shapes,
)
from hpc_fl.bench.collectives.display import draw
from hpc_fl.bench.collectives.ranks import SETTINGS, Series, Timing, timings_of
from hpc_fl.bench.collectives.records import (
    ANY,
    BREAK_EVEN,
    COUNTED,
    FORMULA,
    MEDIUM,
    SMALL,
    Place,
    break_even,
    records_of,
)
from hpc_fl.bench.collectives.tune import tune
from hpc_fl.bench.record import Record, print_records
from hpc_fl.errors import ConfigError

N = 25_000_000
LAB = Place("lab", 1e9)
LOCAL = Place("local", None)

pytestmark = pytest.mark.usefixtures("forked")


def sample(name: str, seconds: float, nbytes: int = 0, **more: float) -> Timing:
    facts = {"n": N, "ranks": 4, "threads": 1} | more
    return Timing(name, seconds=seconds, bytes=nbytes, **facts)  # type: ignore[arg-type]


def only(records: list[Record], name: str, yardstick: str) -> Record:
    (found,) = [r for r in records if r.case.startswith(f"{name}, ") and r.yardstick == yardstick]
    return found


def test_break_even_is_bytes_saved_over_time_added() -> None:
    # 100 MB against 3 MB, 10 ms longer: at that speed the 97 MB take 10 ms.
    assert break_even(100e6, 3e6, 0.01) == pytest.approx(97e6 * 8 / 0.01)
    assert break_even(100e6, 3e6, 0.0) == math.inf
    assert break_even(100e6, 3e6, -0.1) == math.inf
    assert break_even(3e6, 3e6, 0.01) == break_even(1e6, 3e6, -0.01) == 0.0


@pytest.mark.parametrize("n", [8, 5000, 1_000_000, 25_000_000])
def test_the_transformer_has_exactly_so_many_parameters(n: int) -> None:
    shapes = transformer_shapes(n)
    assert sum(map(prod, shapes)) == n
    assert n < 100_000 or sum(prod(shape) for shape in shapes if len(shape) == 2) > 0.95 * n


@pytest.mark.parametrize("fastest", SETTINGS)
def test_mpi_baselines_run_with_their_fastest_settings(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], fastest: str
) -> None:
    ran: list[tuple[list[str], dict[str, str]]] = []

    def worker(
        _: object, series: dict[str, list[str]], *, variables: dict[str, str], **__: object
    ) -> list[dict[str, object]]:
        names = [*series["schemes"], *series["peers"]]
        ran.append((names, variables))
        seconds = 1.0 if variables == SETTINGS[fastest] else 2.0
        return [{"name": name, "n": N, "ranks": 4, "threads": 1, "seconds": seconds} for name in names]

    monkeypatch.setattr("hpc_fl.bench.collectives.ranks.run_worker", worker)
    timings_of(Series(N, ("onebit",), (HOROVOD, GLOO)), 4)
    assert ran[-1] == (["onebit", HOROVOD, GLOO], SETTINGS[fastest])
    assert f": {fastest} (tried" in capsys.readouterr().out
    ran.clear()
    timings_of(Series(N, ("onebit",), (GLOO,)), 4)
    assert ran == [(["onebit", GLOO], {})]


def test_targets_on_the_virtual_cluster() -> None:
    samples = [
        sample("dense", 1.25, 150_000_000, wire=150_300_000, off=0.002),
        sample("onebit", 0.2, 4_690_000, wire=4_900_000, off=0.04),
        sample("topk 0.1%", 0.1, 600_000, wire=700_000, off=0.1),
        sample(HOROVOD, 1.195),
        sample(GLOO, 1.3),
        sample(MPI, 1.9),
    ]
    records = records_of(LAB, samples, PEERS)
    limit = only(records, "dense", LIMIT)
    assert limit.yardstick_seconds == pytest.approx(1.2)
    assert limit.share == pytest.approx(0.96)
    assert limit.holds
    assert only(records, "dense", HOROVOD).holds
    assert only(records, "onebit", HOROVOD).bar == 1 / 8
    assert only(records, "onebit", HOROVOD).holds is False
    assert only(records, "onebit", GLOO).holds is False
    assert only(records, "topk 0.1%", HOROVOD).holds
    assert only(records, "onebit", MPI).holds is None
    counted = {r.case.partition(",")[0]: r for r in records if r.case.endswith(COUNTED)}
    assert [counted[name].holds for name in ("dense", "onebit", "topk 0.1%")] == [True, False, None]
    assert counted["onebit"].wire == 4_900_000


def test_horovod_targets_are_skipped_without_horovod(capsys: pytest.CaptureFixture[str]) -> None:
    records = records_of(LAB, [sample("onebit", 0.1, 4_690_000), sample(GLOO, 1.3)], PEERS)
    absent = only(records, "onebit", f"{HOROVOD} (not installed)")
    assert absent.holds is None
    assert absent.bar == 1 / 8
    assert (absent.ratio, absent.yardstick_seconds) == (None, None)
    print_records([absent])
    assert " 0.000 " not in capsys.readouterr().out
    assert only(records, "onebit", GLOO).holds
    json.dumps([record.ratio for record in records], allow_nan=False)


def test_break_even_uses_the_fastest_dense_allreduce() -> None:
    samples = [
        sample("dense", 0.050, 0),  # through memory that the ranks share
        sample("dense mean", 0.060, 150_000_000),
        sample("onebit", 0.050, 2_000_000),
        sample("topk 1%", 0.030, 1_000_000),
        sample(MPI, 0.040),
        sample(GLOO, 0.010),
    ]
    records = records_of(LOCAL, samples, PEERS)
    pays = {r.case.partition(",")[0]: r for r in records if r.case.endswith(BREAK_EVEN)}
    assert pays["onebit"].seconds == pytest.approx(148e6 * 8 / 0.010 / 1e9)  # gloo is TCP, no shared memory
    assert pays["onebit"].holds
    assert pays["topk 1%"].seconds == ANY
    assert "dense" not in pays


def test_floor_is_the_kernels_time_plus_the_wire_time(capsys):
    samples = [sample("onebit", 0.11, 5_000_000), sample(floor_name("onebit"), 0.05)]
    in_lab, local = (only(records_of(place, samples, ()), "onebit", FLOOR) for place in (LAB, LOCAL))
    assert (in_lab.yardstick_seconds, in_lab.holds) == (pytest.approx(0.09), True)
    assert (local.yardstick_seconds, local.holds) == (0.05, False)
    collectives.show([local])
    assert " 2.20 " in capsys.readouterr().out.partition("baseline")[0]


def test_targets_may_name_a_scheme_or_a_baseline_of_their_own():
    long = records_of(LOCAL, [sample("dense", 0.010), sample("dense mean", 0.012)], ())
    assert only(long, "dense mean", "dense").holds is False
    for ranks, holds in ((2, True), (4, None)):
        samples = [
            sample("lowrank 4", 0.1, n=MEDIUM, ranks=ranks),
            sample(POWERSGD, 0.2, n=MEDIUM, ranks=ranks),
        ]
        assert only(records_of(LOCAL, samples, ()), "lowrank 4", POWERSGD).holds is holds


def test_small_messages_have_their_own_targets() -> None:
    samples = [
        sample("dense", 1e-5, 4096, n=SMALL),
        sample(HOROVOD, 1e-3, n=SMALL),
        sample(MPI, 9e-6, n=SMALL),
    ]
    small = records_of(LAB, samples, PEERS)
    assert [r.yardstick for r in small if r.bar is not None] == [MPI]
    short = records_of(
        LAB, [sample("onebit", 1.0, 26_000, n=100_000), sample(HOROVOD, 1.0, n=100_000)], (HOROVOD,)
    )
    assert [r.yardstick for r in short if r.bar is not None] == [FORMULA]


@pytest.mark.parametrize("ended", [0, 50])
def test_runs_that_ended_are_counted(ended: int) -> None:
    (record,) = records_of(LAB, [sample("lowrank 4, 50 runs", 0.3, ended=ended)], PEERS)
    assert record.seconds == ended
    assert record.holds is (ended == 50)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"speed": "1"}, "speed"),
        ({"schemes": "onebit,twobit"}, "twobit"),
        ({"where": "moon"}, "where"),
        ({"n": "many"}, "n: got 'many'"),
        ({"ranks": "1"}, "ranks: got '1'"),
    ],
)
def test_error_names_the_invalid_option(options: dict[str, str], named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        next(collectives.run(options))


@pytest.mark.slow
def test_plot_and_table_show_every_scheme(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    samples = [sample(name, 0.1 + i, 1000 * i + 1) for i, name in enumerate((*CASES, *PEERS))]
    records = records_of(LAB, samples, PEERS)
    draw(records, tmp_path / "plot.png")
    assert (tmp_path / "plot.png").read_bytes()[:4] == b"\x89PNG"
    collectives.show(records)
    out = capsys.readouterr().out
    assert all(f"{name}, 25M x 4, lab" in out for name in CASES)
    assert "FAILS" in out


@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
@pytest.mark.not_in_ci
def test_a_small_benchmark_from_end_to_end(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hpc_fl.bench.collectives.ranks.SETTINGS", {"default": {}})
    measured: dict[str, list[Timing]] = {}

    def measure_once(series: Series, ranks: int) -> list[Timing]:
        """At this size, the series for ``p=2`` repeats the first series."""
        key = repr((series, ranks))
        if key not in measured:
            measured[key] = timings_of(series, ranks)
        return measured[key]

    monkeypatch.setattr(collectives, "timings_of", measure_once)
    file = tmp_path / "collectives.json"
    plot = tmp_path / "plot.png"
    few = ["where=local", "n=20000", "p=2", "times=1", "warmup=1", "schemes=dense,onebit"]
    run_benchmark("collectives", [*few, f"plot={plot}"], file)
    first, *found = json.loads(file.read_text())
    records = [Record(**record) for record in found]
    assert first["benchmark"] == "collectives"
    for peer in PEERS if find_spec("horovod") else (GLOO, MPI):
        assert only([r for r in records if r.n == 20_000], "onebit", peer).yardstick_seconds
        assert only([r for r in records if r.n == SMALL], "dense", peer).yardstick_seconds
    assert all(r.holds for r in records if r.yardstick == FORMULA and r.case.startswith("dense"))
    assert all(r.yardstick_seconds for r in records if r.yardstick == FLOOR)
    assert {r.case.partition(",")[0] for r in records if r.yardstick == FLOOR} == {"onebit"}
    assert {r.ranks for r in records} == {2}
    assert plot.exists()
    assert "onebit, 20000 x 2, local" in capsys.readouterr().out


def test_tune_needs_a_rank_count_or_a_launcher() -> None:
    with pytest.raises(ConfigError, match="-n"):
        tune([], None)
