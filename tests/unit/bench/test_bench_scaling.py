"""``bench scaling``: its options and the records that it derives. Nothing here is timed."""

import pytest

from hpc_fl.bench.collectives.ranks import Series, Timing
from hpc_fl.bench.processes import peak_share, resident
from hpc_fl.bench.scaling import CASES, growth, parties, run, weak
from hpc_fl.cluster.netlab import namespaces
from hpc_fl.config import make_config
from hpc_fl.errors import ConfigError


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"case": "parties", "turns": "3"}, "got 'turns', expected case, figure, parties, cohort, rounds"),
        ({"case": "all"}, "case: got 'all'"),
        ({"case": "parties", "figure": "a.png"}, "only the cases sweep, ranks and replay"),
        ({"case": "ranks", "exchange.levels": "2"}, "no effect on case=ranks"),
        ({"config": "mine.yaml"}, "use case=sweep"),
    ],
)
def test_options_of_another_case_and_wrong_values_are_refused(options, said):
    with pytest.raises(ConfigError, match=said):
        list(run(options))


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


def test_shared_pages_are_divided_and_own_ones_are_not() -> None:
    now = resident()
    assert now["RssAnon"] <= peak_share() <= now["VmHWM"] + (1 << 20)
