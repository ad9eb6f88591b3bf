"""Parameter servers: ranks without parties, each of which sums one shard of all updates."""

from pathlib import Path
from typing import Any

import pytest
import torch
from laws.training_laws import params_of, run

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config import make_config
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import ConfigError


def on(ranks: int, folder: Path, *, rounds: int = 5, resume: bool = False, **changes: Any) -> torch.Tensor:
    def rank(transport: Transport) -> torch.Tensor:
        return params_of(run(transport, folder, rounds=rounds, resume=resume, **changes))

    first, *others = run_ranks(ranks, rank)
    assert all(torch.equal(first, other) for other in others)
    return first


def test_servers_give_the_same_mean_as_an_allreduce(tmp_path: Path) -> None:
    served = on(5, tmp_path / "served", comm={"servers": 2})
    torch.testing.assert_close(served, on(3, tmp_path / "plain"), rtol=1e-4, atol=1e-6)
    last = read_jsonl(tmp_path / "served" / "metrics.jsonl")[-1]
    assert last["server_load"] > 0
    sent = last["bytes_sent"]["allreduce"]
    assert min(sent[3:]) > max(sent[:3])  # a server sends its part to all


@pytest.mark.parametrize("codec", ["onebit", {"name": "topk", "ratio": 0.05}])
def test_server_residuals_are_restored_on_resume(codec: Any, tmp_path: Path) -> None:
    changes: dict[str, Any] = {"comm": {"servers": 1}, "exchange": {"codec": codec}}
    whole = on(3, tmp_path / "whole", rounds=6, **changes)
    on(3, tmp_path / "parts", rounds=3, **changes)
    assert torch.equal(on(3, tmp_path / "parts", rounds=6, resume=True, **changes), whole)


@pytest.mark.slow
def test_a_server_does_not_wait_for_the_slowest_party(tmp_path: Path) -> None:
    training = {"steps": 4, "batch_size": 8, "executor": "loop", "optimizer": {"lr": 0.2}}
    strategy = {"name": "fedbuff", "buffer": 2}
    on(3, tmp_path, rounds=40, comm={"servers": 1}, strategy=strategy, training=training)
    records = read_jsonl(tmp_path / "metrics.jsonl")
    assert records[-1]["loss"] < 0.8 * records[0]["loss"]


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"exchange": {"collective": "allgather"}}, "servers replace the collective"),
        ({"exchange": {"topology": "ring"}}, "gossip mode does not implement"),
        ({"exchange": {"codec": "lowrank"}}, "cannot encode one server's shard"),
        ({"partition": "vertical", "model": "logistic"}, "vertical mode does not implement"),
    ],
)
def test_options_that_do_not_support_servers_are_rejected(changes: dict[str, Any], line: str) -> None:
    with pytest.raises(ConfigError, match=line):
        make_config({"comm": {"servers": 1}, **changes})


def test_more_servers_than_other_ranks_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="got 1, expected at most half of 1 ranks"):
        run(solo(), tmp_path, comm={"servers": 1})
