"""``bench scaling``: its options and the records that it derives. Nothing here is timed."""

import json
from pathlib import Path
from typing import Any

import pytest

from hpc_fl.bench import run_benchmark
from hpc_fl.bench.collectives.ranks import Series, Timing
from hpc_fl.bench.processes import peak_share, resident
from hpc_fl.bench.scaling import CASES, growth, parties, run, sweep, weak
from hpc_fl.bench.scaling.sweep import Point, SweepResults
from hpc_fl.cluster.netlab import namespaces
from hpc_fl.config import make_config
from hpc_fl.errors import ConfigError

FOUND = {
    "hosts": 1,
    "n": 99985,
    "bytes": 5.0,
    "memory": 12.0,
    "quickest": 1.0,
    "slowest": 3.0,
    "learned": 2.5,
}
PHASES = dict.fromkeys(("train", "encode", "communicate", "decode", "evaluate", "checkpoint"), 0.1)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"case": "parties", "turns": "3"}, "got 'turns', expected case, figure, parties, cohort, rounds"),
        ({"case": "all"}, "case: got 'all'"),
        ({"case": "sweep", "scaling": "both"}, "scaling: got 'both'"),
        ({"case": "sweep", "codec": "zip"}, "none of these combinations"),
        ({"case": "sweep", "link": "fast"}, "got 'fast'"),
    ],
)
def test_options_of_another_case_and_wrong_values_are_refused(
    options: dict[str, str], said: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=said):
        list(run({**options, **({"csv": str(tmp_path / "x.csv")} if options["case"] == "sweep" else {})}))


def test_configurations_of_all_cases_are_valid() -> None:
    make_config(parties.config_for(1_000_000, 1000))
    for codec in weak.CODECS:
        make_config(weak.config_for(2, 100, codec))
    assert set(CASES) == {"weak", "growth", "parties", "memory", "size", "ranks", "replay", "real", "sweep"}


def test_growth_error_is_zero_when_time_grows_like_the_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    class Lab:
        def __init__(self, hosts: int, *_: object, **__: object) -> None:
            self.hosts = hosts

        def __enter__(self) -> int:
            return self.hosts

        def __exit__(self, *_: object) -> None:
            pass

    def timings(series: Series, ranks: int) -> list[Timing]:
        [name] = series.schemes
        sent = 2 * (ranks - 1) / ranks * {"dense": 4.0, "onebit": 0.125}[name] * series.n
        return [Timing(name, series.n, ranks, 1, sent * (1.3 if (name, ranks) == ("onebit", 8) else 1.0))]

    monkeypatch.setattr(growth, "NetLab", Lab)
    monkeypatch.setattr(growth, "timings_of", timings)
    monkeypatch.setattr(namespaces, "unavailable_reason", lambda _: None)
    records = [one for some in run({"case": "growth", "schemes": "dense,onebit"}) for one in some]
    assert [(record.ranks, record.holds) for record in records] == [
        (4, True),
        (8, True),
        (4, True),
        (8, False),
    ]
    assert records[-1].seconds == pytest.approx(30, abs=0.1)
    assert records[-1].n == pytest.approx(32 * records[0].n, rel=1e-3)


def test_sweep_resumes_from_its_csv_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    measured: list[Point] = []

    def worker(_: object, fields: dict[str, Any], *__: object, **___: object) -> dict[str, Any]:
        measured.append(Point(**fields))
        # Half as long on two ranks, but for a tenth that does not get shorter.
        return {**FOUND, **PHASES, "seconds": 0.1 + 0.9 / measured[-1].ranks}

    monkeypatch.setattr(sweep, "run_worker", worker)
    file, picture = tmp_path / "x.csv", tmp_path / "x.png"
    asked = ["case=sweep", "scaling=strong", "params=1e5", "codec=identity,zip", f"csv={file}"]
    run_benchmark("scaling", [*asked, "ranks=1"], None)
    run_benchmark("scaling", [*asked, "ranks=1,2", f"plot={picture}"], tmp_path / "x.json")
    assert [point.ranks for point in measured] == [1, 2]
    assert picture.stat().st_size > 0
    [_, record] = json.loads((tmp_path / "x.json").read_text())
    assert record["ratio"] == pytest.approx(0.55 / 0.5)
    assert len(file.read_text().splitlines()) == 3


def test_sweep_ignores_results_of_another_commit(tmp_path: Path) -> None:
    table = SweepResults(tmp_path / "x.csv")
    table.add({"ranks": 2}, {"seconds": 1.5})
    assert SweepResults(tmp_path / "x.csv").find({"ranks": 2}) == table.find({"ranks": 2})
    assert table.find({"ranks": 3}) is None
    text = (tmp_path / "x.csv").read_text().splitlines()
    text[1] = ",".join([*text[1].split(",")[:2], "0" * 40, "1.5"])
    (tmp_path / "x.csv").write_text("\n".join(text))
    assert SweepResults(tmp_path / "x.csv").find({"ranks": 2}) is None
    (tmp_path / "y.csv").write_text("a,b\n1,2\n")
    with pytest.raises(ConfigError, match="another table"):
        SweepResults(tmp_path / "y.csv")


def test_shared_pages_are_divided_and_own_ones_are_not() -> None:
    now = resident()
    assert now["RssAnon"] <= peak_share() <= now["VmHWM"] + (1 << 20)
