"""Ranks without a common file system: each site keeps its own parties' state, and a resumed run finds it."""

import os
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from laws.training_laws import config, params_of, run
from safetensors.torch import load_file
from torch import nn

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.session import Session
from hpc_fl.errors import CheckpointError, ConfigError


def model() -> nn.Module:
    """Build a model without random draws, because thread ranks share torch's generator."""
    linear = nn.Linear(5, 3)
    nn.init.zeros_(linear.weight)
    nn.init.zeros_(linear.bias)
    return linear


Train = Callable[..., list[Session]]
SITES = ("a", "a", "b")
"""The site of each rank."""
STATE: dict[str, Any] = {
    "model": {"name": f"{__name__}:model"},
    "exchange": {"codec": "topk", "collective": "allgather"},
    "strategy": "fedavgm",
    "checkpoint": {"every": 1},
}


@pytest.fixture
def train(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Train:
    """Runs on threads, of which each sees the folder of its site only."""

    def access(path: Path, _: int) -> bool:
        site = SITES[int(threading.current_thread().name.removeprefix("rank "))]
        return path.is_relative_to(tmp_path / site) and os.path.exists(path)  # noqa: PTH110

    monkeypatch.setattr("hpc_fl.checkpoint.separate.os.access", access)

    def start(*, resume: bool = False, **changes: Any) -> list[Session]:
        return run_ranks(
            len(SITES),
            lambda t: run(t, tmp_path / SITES[t.rank] / "run", resume=resume, **{**STATE, **changes}),
        )

    return start


def held(folder: Path) -> set[int]:
    """The parties whose state a site's newest checkpoint has."""
    newest = max((folder / "run" / "checkpoints").glob("round-*"))
    return {int(name.split("/")[0]) for file in newest.glob("parties-*") for name in load_file(file)}


@pytest.mark.parametrize("topology", [None, "ring"])
def test_each_site_stores_its_parties_and_resuming_matches_an_uninterrupted_run(
    tmp_path: Path, train: Train, topology: str | None
) -> None:
    exchange = {"codec": "topk", "topology": "ring"} if topology else STATE["exchange"]
    changes = {"exchange": exchange, "strategy": "dpsgd"} if topology else {}
    whole = run_ranks(3, lambda t: run(t, tmp_path / "shared", **{**STATE, **changes}))
    train(rounds=2, **changes)
    placement = whole[0].parties.placement
    assert held(tmp_path / "a") == {*placement[0], *placement[1]}
    assert held(tmp_path / "b") == {*placement[2]}
    assert (tmp_path / "b" / "run" / "config.yaml").exists()
    assert not (tmp_path / "b" / "run" / "metrics.jsonl").exists()
    resumed = train(resume=True, **changes)
    assert torch.equal(params_of(resumed[0]), params_of(whole[0]))
    events = read_jsonl(tmp_path / "a" / "run" / "events.jsonl")
    assert any("the ranks have 2 file systems" in event.get("text", "") for event in events)
    assert not list(tmp_path.glob("*/run/.folder-mark*"))


def test_the_newest_round_that_all_sites_have_is_used(tmp_path: Path, train: Train) -> None:
    train(rounds=3)
    shutil.rmtree(tmp_path / "b" / "run" / "checkpoints" / "round-00000003")
    damaged = tmp_path / "a" / "run" / "checkpoints" / "round-00000002" / "server.safetensors"
    damaged.write_bytes(damaged.read_bytes()[:-1])
    sessions = run_ranks(
        3,
        lambda t: Session(config(**STATE), t, run_dir=tmp_path / SITES[t.rank] / "run", resume=True),
    )
    assert [session.federation.round for session in sessions] == [1, 1, 1]


def test_a_site_without_its_state_is_named(tmp_path: Path, train: Train) -> None:
    train(rounds=1)
    kept = tmp_path / "b" / "run" / "checkpoints"
    kept.rename(tmp_path / "kept")
    with pytest.raises(CheckpointError, match=r"rank 0 has rounds \[1\].*rank 2 has rounds none"):
        train(resume=True)
    shutil.copytree(tmp_path / "a" / "run" / "checkpoints", kept)
    with pytest.raises(
        CheckpointError, match=r"/b/run/checkpoints: .*round-00000001 holds no state of parties"
    ):
        train(resume=True)
    shutil.rmtree(tmp_path / "a")
    with pytest.raises(ConfigError, match="/b/run holds a run"):
        train(rounds=1)
    shutil.rmtree(tmp_path / "b")
    train(rounds=1, training={"epochs": 1, "executor": "loop"})
    shutil.rmtree(kept)
    shutil.copytree(tmp_path / "kept", kept)
    with pytest.raises(CheckpointError, match="round 1 is not of the same run at all sites"):
        train(resume=True, training={"epochs": 1, "executor": "loop"})


def test_a_folder_that_cannot_be_made_is_named_before_the_first_round(tmp_path: Path, train: Train) -> None:
    (tmp_path / "b").write_text("no folder")
    with pytest.raises(CheckpointError, match=r"rank 2: .*/b/run: cannot be written \(Not a directory\)"):
        train()
    assert not (tmp_path / "a" / "run" / "metrics.jsonl").exists()
