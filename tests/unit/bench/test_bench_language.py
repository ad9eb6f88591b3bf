"""``bench language``: its baseline, and the bytes and compute time that its ranks count."""

from pathlib import Path
from typing import Any

import pytest

from hpc_fl.bench.accuracy import Runs
from hpc_fl.bench.language import METHODS, computing, run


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
    assert bits.holds is False
    sent = records["diloco, 150 rounds of 30 steps: bytes"]
    assert sent.ratio == pytest.approx(30 / (30 * 1.5 * 4000))
    assert figure.stat().st_size > 1000


def test_ranks_count_what_they_send_and_how_long_they_compute() -> None:
    found = computing(800, {"every": 2, "codec": "chunks", "delay": 1})
    assert 0.5 < found["share"] <= 1
    assert found["bytes"] == 0  # alone
