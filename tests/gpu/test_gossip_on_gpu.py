"""1-bit gossip and the estimate of its mean stay on the GPU, and seldom make the host wait."""

import pytest
import standin
import torch
from split_buffers import MARKS

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import OneBit
from hpc_fl.core.telemetry import Ledger, read_jsonl
from hpc_fl.gossip.lookahead import LookaheadMixer
from hpc_fl.gossip.topology import Schedule, ring

pytestmark = [*MARKS, pytest.mark.usefixtures("sanitized")]
N = 1003


@pytest.mark.parametrize("placement", [(range(5),), ((0, 2, 3, 5, 6), (1, 4))])
@pytest.mark.standin
def test_an_exchange_gives_the_hosts_rows_with_at_most_four_waits(placement):
    matrix = Schedule(ring(sum(map(len, placement)))).matrix(0)
    updates = torch.randn(matrix.size, N, generator=torch.Generator().manual_seed(0))

    def mixed(transport, device):
        mixer = LookaheadMixer(transport, Ledger(), placement, OneBit(block=64))
        mixer.agree(torch.zeros(N, device=device))
        own = updates[list(placement[transport.rank])].to(device)
        rows = torch.zeros_like(own)
        for round_ in range(3):
            rows.add_(own)
            with standin.record(this_thread=True) as activity:
                mixer.mix(rows, matrix, round_)
        mixer.close()
        return rows.cpu(), activity

    def on_rank(transport):
        (found, activity), (expected, _) = mixed(transport, "cuda:0"), mixed(transport, "cpu")
        torch.testing.assert_close(found, expected)
        assert len(activity.syncs) <= 4, activity.syncs

    run_ranks(len(placement), on_rank)


@pytest.mark.parametrize("codec", ["onebit", "topk"])
@pytest.mark.standin
def test_a_round_with_an_estimate_downloads_no_model_and_scores_as_on_the_host(tmp_path, codec):
    downloaded = {}

    class Count(hpc_fl.Callback):
        def before_round(self, round_):
            downloaded[round_] = activity.d2h.nbytes

    def losses(device):
        config = hpc_fl.make_config({
            "rounds": 3, "parties": 4, "device": device, "partition": "shuffle",
            "data": {"name": "synthetic", "samples": 64, "shape": [31], "classes": 3, "test_samples": 16},
            "model": {"name": "mlp", "hidden": [67, 67]}, "training": {"steps": 1, "executor": "loop"},
            "exchange": {"topology": "ring", "codec": codec},
            "telemetry": {"progress": False, "tensorboard": False, "report": False},
        })  # fmt: skip
        folder = tmp_path / device[:3]
        run_ranks(2, lambda one: hpc_fl.train(config, transport=one, run_dir=folder, callbacks=[Count()]))
        return [record["loss"] for record in read_jsonl(folder / "metrics.jsonl")]

    with standin.record() as activity:
        on_gpu = losses("cuda:0")
        assert (downloaded[2] - downloaded[1]) / 2 < 4 * 67 * (31 + 67 + 3)
        assert on_gpu == pytest.approx(losses("cpu"), rel=1e-3)
