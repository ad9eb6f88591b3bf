"""Configured exchanges in whole runs: on a model split across GPUs, with a user's codec, and without CuPy."""

from contextlib import closing
from dataclasses import dataclass

import numpy as np
import pytest
import standin
import torch
from matrix_cases import BASE, CASES, Case, merge
from matrix_runner import CPU, GPU, run_leg
from split_buffers import MARKS

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import OneBit
from hpc_fl.compression.registry import CODECS
from hpc_fl.core.multidevice import HostFallbackWarning
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError

pytestmark = MARKS

SPLIT = GPU | {
    "parallel": {"stages": 2, "trace": True, "devices": ["cuda:0", "cuda:1"], "balance": "parameters"}
}


@dataclass(frozen=True)
class NumpyOnly(OneBit):
    """A user's codec that cannot work on device memory."""

    def _encode(self, inputs):
        assert isinstance(inputs.g, np.ndarray)
        return super()._encode(inputs)


def case_with(**changes):
    return Case("exchange", merge(BASE, {"rounds": 2, **changes}))


def assert_resumed_run_matches_cpu(case, devices, folder, tolerance=1e-5):
    run_leg(case, devices, folder / "gpu", one_round=True)
    found = run_leg(case, devices, folder / "gpu")[0]
    expected = run_leg(case, CPU, folder / "cpu")[0]
    assert found.device.type == "cuda"
    torch.testing.assert_close(found.values, expected.values, rtol=tolerance, atol=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["exchange-unsent", "exchange-personal", "mode-secure-sparse"])
def test_selected_elements_of_a_split_model_match_the_cpu(name, tmp_path):
    (case,) = (case for case in CASES if case.name == name)
    assert_resumed_run_matches_cpu(case, SPLIT, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["identity", "onebit"])
def test_streaming_fragments_on_one_or_both_gpus_match_the_cpu(codec, tmp_path):
    strategy = {"name": "diloco", "fragments": 3, "delay": 1}
    case = case_with(strategy=strategy, training={"steps": 3}, exchange={"codec": codec})
    assert_resumed_run_matches_cpu(case, SPLIT, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    "exchange",
    [{}, {"collective": "allgather"}, {"topology": "ring"}],
    ids=["sharded", "allgather", "gossip"],
)
def test_users_codec_gets_host_copies_of_a_split_model_with_a_warning(exchange, tmp_path):
    case = case_with(exchange={"codec": f"{__name__}:NumpyOnly", **exchange})
    with pytest.warns(HostFallbackWarning, match="NumpyOnly runs on host copies"):
        assert_resumed_run_matches_cpu(case, SPLIT, tmp_path)


@pytest.mark.slow
def test_estimated_scores_of_a_split_gossip_run_match_the_cpu(tmp_path):
    exchange = {"topology": "ring", "codec": "onebit"}
    settings = merge(BASE, {"rounds": 2, "exchange": exchange}) | {"evaluate": {}}
    for name, devices in (("gpu", SPLIT), ("cpu", CPU)):
        run_leg(Case("estimate", settings, ranks=2), devices, tmp_path / name)
    found, expected = (read_jsonl(tmp_path / name / "metrics.jsonl")[0] for name in ("gpu", "cpu"))
    assert "loss" in found["estimated"]
    for key in ("loss", "consensus_distance"):
        assert found[key] == pytest.approx(expected[key], rel=0.01)


@pytest.mark.standin
@pytest.mark.parametrize(
    "exchange", [{}, {"codec": "fp16"}, {"aggregator": "median"}, {"topology": "ring"}], ids=str
)
def test_run_without_kernels_needs_no_cupy(exchange, tmp_path):
    with standin.without_cupy():
        assert_resumed_run_matches_cpu(case_with(exchange=exchange), GPU, tmp_path, tolerance=1e-4)


@pytest.mark.wide
@pytest.mark.standin
@pytest.mark.parametrize("codec", ["topk", "onebit", {"name": "qsgd", "rounding": "nearest"}], ids=str)
@pytest.mark.parametrize(
    ("devices", "exchange"),
    [(GPU, {}), (SPLIT, {}), (GPU, {"collective": "allgather"}), (GPU, {"topology": "ring"})],
)
def test_top_k_one_bit_and_nearest_rounding_run_as_torch_operations_without_cupy(
    codec, devices, exchange, tmp_path
):
    with standin.without_cupy():
        assert_resumed_run_matches_cpu(case_with(exchange={"codec": codec, **exchange}), devices, tmp_path)


@pytest.mark.standin
@pytest.mark.parametrize(
    "name", [name for name, kind in CODECS.items() if kind.uses_kernels and name not in ("topk", "onebit")]
)
def test_missing_cupy_is_a_configuration_error_that_says_what_to_install(name, tmp_path):
    (case,) = (case for case in CASES if case.name == f"codec-{name}")
    message = rf"exchange.codec: {name} cannot run on cuda:\d.*pip install 'hpc_fl\[gpu\]'"
    with standin.without_cupy(), pytest.raises(ConfigError, match=message):
        run_leg(case, GPU, tmp_path / "run")


@pytest.mark.standin
def test_users_codec_gets_host_copies_without_cupy_with_a_warning(tmp_path):
    case = case_with(exchange={"codec": f"{__name__}:NumpyOnly"})
    with standin.without_cupy(), pytest.warns(HostFallbackWarning, match="host copies.*need CuPy"):
        assert_resumed_run_matches_cpu(case, GPU, tmp_path)


@pytest.mark.standin
@pytest.mark.parametrize("codec", ["onebit", "topk"])
def test_whole_round_on_four_ranks_takes_at_most_8_synchronisations_and_24_launches(codec, tmp_path):
    settings = case_with(exchange={"codec": codec}, training={"steps": 2}).settings
    config = hpc_fl.make_config(settings | {"rounds": 3})  # The last round also measures the codec's noise.

    def work(transport):
        with closing(Session(config, transport, run_dir=tmp_path / "run")) as session:
            session.federation.step()
            with standin.record(this_thread=True) as activity:
                session.federation.step()
        return activity

    for activity in run_ranks(4, work):
        assert len(activity.syncs) <= 8, activity.syncs
        assert 0 < len(activity.launches) <= 24, activity.launches


def two_padded_embeddings():
    first, second = (torch.nn.Embedding(40, 6, padding_idx=1) for _ in range(2))
    return torch.nn.Sequential(first, torch.nn.Flatten(), torch.nn.Linear(18, 40), _Lookup(second))


class _Lookup(torch.nn.Module):
    """Adds a second embedding's row to the logits, so that each stage has a padding row."""

    def __init__(self, embedding):
        super().__init__()
        self.embedding = embedding

    def forward(self, logits):
        return logits + self.embedding(logits.argmax(1)).sum(1, keepdim=True) * logits


@pytest.mark.parametrize("devices", [GPU, SPLIT], ids=["gpu", "split"])
def test_one_bit_keeps_the_padding_rows_on_any_devices(devices, tmp_path):
    x = np.random.default_rng(0).integers(0, 40, (32, 3))
    settings = {"parties": 2, "rounds": 2, "partition": "shuffle", "exchange": {"codec": "onebit"}}
    training = {"training": {"steps": 1, "batch_size": 8, "executor": "loop"}, "telemetry": BASE["telemetry"]}
    config = hpc_fl.make_config(settings | training | devices)
    data = hpc_fl.from_arrays("ids", *[x, x[:, 0]] * 2)
    given = {"model": two_padded_embeddings, "dataset": data, "run_dir": tmp_path}
    state = run_ranks(2, lambda ranks: hpc_fl.train(config, transport=ranks, **given).model.state_dict())[0]
    assert not any(state[name][1].any() for name in ("0.weight", "3.embedding.weight"))
