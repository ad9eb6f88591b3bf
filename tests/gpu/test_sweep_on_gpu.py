"""The scaling sweep measures a model that is split over a rank's GPUs."""

import pytest

from hpc_fl.bench.scaling.sweep import measurement
from hpc_fl.bench.scaling.sweep.workload import Point, SweepWorkload
from hpc_fl.cluster.prediction.machine import ASSUMED
from hpc_fl.cluster.prediction.round_clock import PARTS
from hpc_fl.comm.threads.transport import run_ranks

pytestmark = pytest.mark.gpus(2)


@pytest.mark.parametrize(("codec", "topology"), [("topk", "none"), ("onebit", "ring")])
def test_a_split_model_is_measured_on_its_gpus(codec, topology, tmp_path, monkeypatch):
    monkeypatch.setattr(measurement, "measure_links", lambda _: ASSUMED)
    workload = SweepWorkload.load("", {"parallel.stages": "2", "training.steps": "1"})
    config = workload.config(Point("weak", 2, 1, 7510, codec, "auto", topology, "none"))
    row, _ = run_ranks(2, lambda ranks: measurement.measure(config, ranks, tmp_path, 2, 0), 120)
    assert (row["device"], row["n"]) == ("cuda", 7510)
    assert 0 < row["bytes"] < 7510
    assert all(row[part] > 0 for part in PARTS)
