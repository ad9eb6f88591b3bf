"""Gossip runs on thread ranks: their properties and their errors."""

from pathlib import Path
from typing import Any

import pytest
import torch
from laws import gossip_training_laws
from laws.gossip_training_laws import gossip, models_of

from hpc_fl.comm.threads.transport import solo
from hpc_fl.config import make_config
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import ConfigError


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def spoilt(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """A loss that is not finite for class 2."""
    loss = torch.nn.functional.cross_entropy(outputs, targets, reduction="none")
    return torch.where(targets == 2, torch.inf, 1.0) * loss


def test_non_finite_party_is_reported_and_does_not_affect_its_neighbours(tmp_path: Path) -> None:
    changes: dict[str, Any] = {
        "exchange": {"topology": "ring"},
        "partition": {"name": "shards", "labels_per_party": 1},
        "training": {**gossip_training_laws.PLAIN, "loss": f"{__name__}:spoilt"},
        "accept": ["non_finite_parties"],
    }
    session = gossip(solo(), tmp_path / "run", **changes)
    left_out = [record["left_out"] for record in read_jsonl(tmp_path / "run" / "metrics.jsonl")]
    assert left_out[0]
    assert left_out == left_out[:1] * 4
    assert all(model.isfinite().all() for model in models_of(session).values())


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"strategy": "sgp"}, "strategy.name: got 'sgp' .* use gossip mode"),
        ({"strategy": "fedadam", "exchange": {"topology": "ring"}}, "there is no global model"),
        ({"strategy": {"name": "fedavg", "lr": 0.5}, "exchange": {"topology": "ring"}}, "no server step"),
        ({"exchange": {"topology": "nonsense"}}, "exchange.topology"),
        ({"exchange": {"topology": "random_matching", "codec": "topk"}}, "neighbours that recur"),
        (
            {
                "exchange": {
                    "topology": "random_matching",
                    "codec": "topk",
                    "gossip": {"method": "leaky_signs"},
                }
            },
            "method: leaky_signs",
        ),
        ({"exchange": {"topology": "ring", "codec": "signsgd"}}, "no mixing method supports"),
        ({"exchange": {"topology": "ring", "codec": "auto"}}, "no mixing method supports"),
        ({"exchange": {"topology": "ring", "codec": "topk", "gossip": {"method": "dense"}}}, "gossip.method"),
        ({"exchange": {"topology": "ring", "gossip": {"step": 0.5}}}, "takes a full step"),
        ({"exchange": {"topology": "ring", "warmup": 3}}, "gossip mode does not implement"),
        ({"exchange": {"topology": "ring", "error_feedback": True}}, "gossip mode does not implement"),
        ({"exchange": {"gossip": {"step": 0.5}}}, "use gossip mode"),
        (
            {"exchange": {"topology": "ring", "codec": "topk", "gossip": {"step": 1.5}}},
            "exchange.gossip.step",
        ),
        ({"strategy": "sgp", "exchange": {"topology": "hierarchical"}}, "Use dpsgd"),
        ({"strategy": "adpsgd", "exchange": {"topology": "exponential"}}, "a static undirected topology"),
        (
            {"strategy": "adpsgd", "exchange": {"topology": "ring", "gossip": {"weights": "uniform"}}},
            "has its own",
        ),
        (
            {
                "strategy": "quasi_global",
                "exchange": {"topology": "ring"},
                "training": {"optimizer": "Adam"},
            },
            "Use SGD",
        ),
        ({"strategy": "d2", "exchange": {"topology": "exponential"}}, "needs symmetric weights"),
        ({"strategy": "sgp", "exchange": {"topology": "ring", "codec": "topk"}}, "doubly stochastic weights"),
        (
            {"cohort": {"name": "uniform", "size": 2}, "exchange": {"topology": "ring", "codec": "topk"}},
            "need all parties",
        ),
        (
            {
                "strategy": "quasi_global",
                "exchange": {"topology": "ring"},
                "training": {"optimizer": {"momentum": 0.9}},
            },
            "which takes its place",
        ),
        (
            {
                "strategy": "gradient_tracking",
                "exchange": {"topology": "ring"},
                "training": {"optimizer": {"momentum": 0.9}},
            },
            "until they diverge",
        ),
    ],
)
def test_invalid_gossip_settings_are_rejected_at_load_time(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make_config(changes)


@pytest.mark.parametrize(
    "instead",
    [
        {"strategy": "dpsgd", "cohort": "all"},
        {"exchange": {"topology": "ring", "codec": "topk", "gossip": {"method": "squeeze"}}},
        {"exchange": {"topology": "ring", "codec": "bf16"}},
    ],
)
def test_setting_that_a_choco_error_suggests_is_accepted(instead: dict[str, Any]) -> None:
    refused = {
        "strategy": "sgp",
        "cohort": {"name": "uniform", "size": 2},
        "exchange": {"topology": "ring", "codec": "topk"},
    }
    with pytest.raises(ConfigError, match="Use cohort: all and a strategy other than sgp, or exchange"):
        make_config(refused)
    make_config(refused | instead)


def test_a_topology_that_parties_do_not_fit_is_refused_with_its_key(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"exchange.topology: hypercube: .*6"):
        gossip(solo(), tmp_path / "run", exchange={"topology": "hypercube"})


@pytest.mark.parametrize(
    ("strategy", "weights", "message"),
    [
        ("dpsgd", [[0.5, 0.5, 0.5], [0.25, 0.5, 0], [0.25, 0, 0.5]], "DPSGD cannot mix"),
        ("d2", [[0.5, 0, 0.5], [0.5, 0.5, 0], [0, 0.5, 0.5]], "D2 needs"),
    ],
)
def test_weights_that_the_algorithm_cannot_mix_are_refused(
    strategy: str, weights: list[list[float]], message: str, tmp_path: Path
) -> None:
    path = tmp_path / "weights.csv"
    path.write_text("\n".join(",".join(map(str, row)) for row in weights))
    topology = {"name": "file", "path": str(path)}
    with pytest.raises(ConfigError, match=f"exchange.topology: .*{message}"):
        gossip(solo(), tmp_path / "run", parties=3, strategy=strategy, exchange={"topology": topology})
