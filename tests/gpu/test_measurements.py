"""Commands that measure time give meaningful figures on a machine with GPUs."""

import time

import torch
from matrix_cases import BASE

import hpc_fl
from benchmarks.round import SHAPES
from hpc_fl.cluster.prediction import probe
from hpc_fl.comm.threads.transport import solo


def test_round_benchmark_stays_on_the_cpu_like_its_baseline():
    assert {hpc_fl.make_config(shape.config).device for shape in SHAPES.values()} == {"cpu"}


def test_probe_includes_the_queued_work_in_the_time_of_a_step(monkeypatch):
    now = [0.0]

    def drain_queue(_device):
        now[0] += 1.0

    monkeypatch.setattr(torch.cuda, "synchronize", drain_queue)
    monkeypatch.setattr(time, "perf_counter", lambda: now[0])
    assert probe.measure_step(solo(), hpc_fl.make_config(BASE), crowding=1.0)[0].value > 0
