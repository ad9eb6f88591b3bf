"""``benchmarks.language``: its baseline, its resumable sweep, and the bytes and time that its ranks count."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from benchmarks import BENCHMARKS
from benchmarks.accuracy import Runs
from benchmarks.language import METHODS, computing, run
from benchmarks.language.settings import CONFIG, decoder
from benchmarks.language.sweep import TRIALS
from hpc_fl.config import load_config
from hpc_fl.errors import ConfigError

pytestmark = pytest.mark.not_in_ci


@pytest.mark.slow
@pytest.mark.every_case
def test_each_method_is_compared_with_an_exchange_after_every_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def trained(_: Runs, seed: int, *settings: str) -> dict[str, Any]:
        whole = "parties=1" in settings
        return {"bits": 2.0 + seed if whole else 2.03 + seed, "bytes": 30, "parameters": 1000, "threads": 1}

    monkeypatch.setattr(Runs, "run", trained)
    figure = tmp_path / "ways.png"
    found = [*run({"case": "quality", "seeds": "0,1", "figure": str(figure)})]
    records = {record.case: record for some in found for record in some}
    assert len(records) == 2 * len(METHODS)
    bits = records["diloco, 150 rounds of 30 steps: bits per byte"]
    assert bits.ratio == pytest.approx(2.53 / 2.5)
    assert bits.holds is None
    sent = records["diloco, 150 rounds of 30 steps: bytes"]
    assert sent.ratio == pytest.approx(30 / (30 * 1.5 * 4000))
    assert figure.stat().st_size > 1000


def test_ranks_count_what_they_send_and_how_long_they_compute() -> None:
    found = computing(800, {"every": 2, "codec": "chunks", "delay": 1})
    assert 0.5 < found["share"] <= 1
    assert found["bytes"] == 0  # alone


@pytest.fixture
def trained(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Replace training by a loss of 2 + seed + the inner learning rate, and list the seeds trained."""
    seeds: list[int] = []

    def train(runs: Runs, seed: int, *settings: str) -> dict[str, Any]:
        seeds.append(seed)
        lr = load_config(runs.config, settings).model_dump()["training"]["optimizer"]["lr"]
        return {"bits": 2 + seed + lr, "bytes": 0, "parameters": 1000, "threads": 1}

    monkeypatch.setattr(Runs, "run", train)
    return seeds


def sweep(folder: Path, **options: str) -> list[Any]:
    given = {"case": "sweep", "trial": "step", "seeds": "0", "results": str(folder), **options}
    return [record for records in run(given) for record in records]


def test_sweep_compares_with_the_best_baseline(tmp_path: Path, trained: list[int]) -> None:
    *_, diloco = sweep(tmp_path, trial="step,step-lr0.01,step-lr0.04,diloco", seeds="0,1")
    assert diloco.yardstick == "step-lr0.01"
    assert diloco.ratio == pytest.approx(2.52 / 2.51)
    assert trained == [0, 1] * 4


def test_sweep_trains_only_runs_that_are_not_stored(tmp_path: Path, trained: list[int]) -> None:
    first = sweep(tmp_path)
    assert sweep(tmp_path) == first
    assert trained == [0]
    for change in ({"seeds": "0,1"}, {"width": "32,16"}, {"rounds": "3"}, {"trial": "step,diloco"}):
        trained.clear()
        sweep(tmp_path, **change)
        assert len(trained) == 1


@pytest.mark.usefixtures("trained")
def test_sweep_names_a_result_or_folder_that_it_cannot_use(tmp_path: Path) -> None:
    sweep(tmp_path)
    (stored,) = tmp_path.iterdir()
    stored.write_text("{")
    with pytest.raises(ConfigError, match=f"cannot read .*{stored.name}"):
        sweep(tmp_path)
    with pytest.raises(ConfigError, match="Choose another folder"):
        sweep(stored)


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [("trial", "diloco", "no baseline"), ("width", "32,30", "multiples of 4"), ("seeds", "", "at least one")],
)
def test_sweep_rejects_options_before_training(
    tmp_path: Path, trained: list[int], key: str, value: str, message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        sweep(tmp_path, **{key: value})
    assert not trained


def test_methods_have_equally_many_distinct_trials_on_equally_many_samples() -> None:
    assert BENCHMARKS["language"].options["trial"][0] == ",".join(TRIALS)
    assert len(set(Counter(name.partition("-")[0] for name in TRIALS).values())) == 1
    configs = [load_config(CONFIG, [*decoder(150), *own]) for own in TRIALS.values()]
    assert len({config.model_dump_json() for config in configs}) == len(TRIALS)
    assert len({one.parties * one.training.batch_size * one.training.steps for one in configs}) == 1
