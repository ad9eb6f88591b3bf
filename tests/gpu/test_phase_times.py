"""A phase is charged with the GPU work that it queued, and timing it adds no wait."""

import json
import time

import pytest
import standin
import torch
from torch import nn

import hpc_fl
from hpc_fl.config import make_config
from hpc_fl.core.telemetry import Spans, gpu_clock, read_jsonl
from hpc_fl.core.telemetry.spans import Trace

CYCLES = 400_000_000
LEAST_SECONDS = 0.1
"""No GPU runs at more than 4 GHz."""


def on_gpus(count=1, trace=None):
    spans = Spans(trace)
    torch.cuda._sleep(1)  # Loading the kernel may wait.
    torch.cuda.synchronize()
    spans.use_clock(gpu_clock.GpuClock([torch.device("cuda", index) for index in range(count)]))
    return spans


@pytest.mark.not_on_null("its kernels finish at once")
def test_a_phase_that_waits_for_earlier_work_is_not_charged_with_it(tmp_path):
    trace = Trace(0)
    spans = on_gpus(trace=trace)
    began = time.perf_counter()
    with spans("train"):
        torch.cuda._sleep(CYCLES)
    with spans("encode"):
        torch.cuda.synchronize()
    with spans("communicate"):
        time.sleep(0.05)
    seconds = spans.take()
    assert seconds["train"] > max(LEAST_SECONDS, 2 * seconds["encode"])
    assert seconds["communicate"] >= 0.05
    assert sum(seconds.values()) <= time.perf_counter() - began

    trace.write(tmp_path / "trace.json")
    train, encode, _ = json.loads((tmp_path / "trace.json").read_text())["traceEvents"][2:]
    assert train["dur"] == pytest.approx(1e6 * seconds["train"])
    assert encode["ts"] >= train["ts"] + train["dur"] - 1


@pytest.mark.not_on_null("its kernels finish at once")
def test_unfinished_work_of_a_side_stream_counts_once_in_a_later_record():
    spans = on_gpus()
    side = torch.cuda.Stream()
    with spans("train"):
        with torch.cuda.stream(side):
            torch.cuda._sleep(CYCLES)
        torch.cuda.current_stream().wait_stream(side)
    assert spans.take()["train"] == 0
    torch.cuda.synchronize()
    assert spans.take()["train"] > LEAST_SECONDS
    assert spans.take()["train"] == 0


@pytest.mark.gpus(2)
@pytest.mark.not_on_null("its kernels finish at once")
def test_a_phase_of_a_split_model_ends_with_its_last_gpu():
    spans = on_gpus(2)
    with spans("train"):
        torch.cuda._sleep(CYCLES // 100)
        with torch.cuda.device(1):
            torch.cuda._sleep(CYCLES)
    with spans("encode"):
        torch.cuda.synchronize(1)
    seconds = spans.take()
    assert seconds["train"] > max(LEAST_SECONDS, 2 * seconds["encode"])


@pytest.mark.standin
def test_timing_adds_no_wait_and_reuses_its_events_without_take(monkeypatch):
    spans = on_gpus()
    events = []
    make_event = torch.cuda.Event
    monkeypatch.setattr(torch.cuda, "Event", lambda **kind: events.append(make_event(**kind)) or events[-1])
    monkeypatch.setattr(torch.cuda.Stream, "query", lambda _: False)  # The stream is never idle.
    with standin.record() as activity:
        for _ in range(1000):
            with spans("train"):
                pass
        torch.cuda._sleep(CYCLES // 100)
        with spans("train"):
            pass
        assert spans.take()["train"] > 0
    assert not activity.syncs
    assert 0 < len(events) < 100


@pytest.mark.standin
def test_a_broken_context_does_not_hide_the_first_error(monkeypatch):
    def fail(*_):
        raise RuntimeError("CUDA error: device-side assert triggered")

    def train():
        torch.cuda._sleep(CYCLES // 100)
        with spans("train"):
            for kind in (torch.cuda.Stream, torch.cuda.Event):
                monkeypatch.setattr(kind, "query", fail)
            raise IndexError("the first error")

    spans = on_gpus()
    with pytest.raises(IndexError, match="the first error"):
        train()
    assert spans.take()["train"] > 0


class SlowOnGpu(nn.Linear):
    def forward(self, x):
        if self.training and x.is_cuda:
            torch.cuda._sleep(CYCLES)
        return super().forward(x.flatten(1))


@pytest.mark.hardware
def test_a_run_charges_queued_training_to_the_train_phase(tmp_path):
    settings = {"data": "digits", "parties": 2, "rounds": 3, "device": "cuda", "training": {"steps": 1}}
    config = make_config(settings | {"telemetry": {"report": False}})
    hpc_fl.train(config, model=lambda: SlowOnGpu(64, 10), run_dir=tmp_path / "run")
    seconds = read_jsonl(tmp_path / "run" / "metrics.jsonl")[-1]["seconds"]
    assert seconds["train"] > LEAST_SECONDS, seconds
    assert seconds["train"] > 2 * (seconds["encode"] + seconds["communicate"] + seconds["decode"]), seconds
