"""Personalised sparsification: each party shares only the elements that its codec selects."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from laws.training_laws import config, params_of, run
from sklearn.datasets import load_digits

from hpc_fl.checkpoint.model_file import find_checkpoint, read_party
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config import make_config
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError
from hpc_fl.exchange.robust import SendersMean

PERSONAL: dict[str, Any] = {"codec": {"name": "topk", "ratio": 0.2, "personal": True}}


def wards(rank: int, ranks: int) -> Mapping[str, Any]:
    """Ten sites with non-IID digits, each of which holds out a fifth of its samples."""
    x, y = load_digits(return_X_y=True)
    rng = np.random.default_rng(0)
    shares = rng.dirichlet([0.1] * 10, 10)
    sites = np.array([rng.choice(10, p=shares[label]) for label in y])
    found = {}
    for site in range(rank, 10, ranks):
        rows = np.flatnonzero(sites == site)
        own = rows[len(rows) // 5 :]
        held = rows[: len(rows) // 5]
        found[f"ward {site}"] = (
            x[own].astype(np.float32) / 16, y[own], x[held].astype(np.float32) / 16, y[held]
        )  # fmt: skip
    return found


def test_each_element_is_averaged_over_its_senders() -> None:
    rows = torch.tensor([[1.0, 0.0, 2.0], [3.0, 0.0, 0.0]])
    found = SendersMean()(rows, torch.tensor([1.0, 3.0]))
    torch.testing.assert_close(found, torch.tensor([2.5, 0.0, 2.0]))


@pytest.mark.parametrize("personal", [True, False])
def test_where_all_elements_are_sent_it_is_federated_averaging(tmp_path: Path, personal: bool) -> None:
    whole = {"codec": {"name": "topk", "ratio": 1.0, "personal": personal}}
    feedback = {} if personal else {"error_feedback": {"local": True}}
    averaged = params_of(run(solo(), tmp_path / "all", model="logistic"))
    own = params_of(run(solo(), tmp_path / "own", model="logistic", exchange={**whole, **feedback}))
    torch.testing.assert_close(own, averaged)


def test_unsent_elements_stay_in_the_personalised_models(tmp_path: Path) -> None:
    """A resumed run is also bitwise identical."""
    exchange = {"codec": {"name": "topk", "ratio": 0.1}, "error_feedback": {"local": True}}
    session = Session(config(exchange=exchange, rounds=4), solo(), run_dir=tmp_path / "run")
    federation = session.federation
    before = session.federation.params.clone()
    federation.begin()
    for _ in range(2):
        before.copy_(federation.params)
        federation.step()
        changed = federation.params != before
        kept = [own["strategy.unsent"] for own in federation.rounds.state().parties.values()]
        assert len(kept) == 6
        assert 0.1 <= changed.float().mean() < 0.6
        assert all((own[changed] == 0).all() and (own != 0).any() for own in kept)
    session.run()
    run(solo(), tmp_path / "cut", exchange=exchange, rounds=2)
    resumed = run(solo(), tmp_path / "cut", exchange=exchange, rounds=4, resume=True)
    assert torch.equal(params_of(resumed), params_of(session))


def test_parties_train_from_their_unsent_residuals(tmp_path: Path) -> None:
    session = run(solo(), tmp_path / "run", exchange=PERSONAL)
    agreed = params_of(session)
    kept = session.federation.rounds.state().parties
    for party in range(6):
        own = kept[party]["strategy.model"]
        taken = kept[party]["strategy.taken"] > 0
        assert taken.float().mean() == pytest.approx(0.2, abs=0.01)
        assert torch.equal(own[taken], agreed[taken])
        assert (own[~taken] != agreed[~taken]).any()
    exported = read_party(find_checkpoint(tmp_path / "run"), "3")
    layout = [exported[segment.name].flatten() for segment in session.context.model.segments]
    assert torch.equal(torch.cat(layout), kept[3]["strategy.model"])


def test_an_interrupted_run_resumes(tmp_path: Path) -> None:
    whole = params_of(run(solo(), tmp_path / "whole", exchange=PERSONAL))
    run(solo(), tmp_path / "cut", exchange=PERSONAL, rounds=2)
    assert torch.equal(params_of(run(solo(), tmp_path / "cut", exchange=PERSONAL, resume=True)), whole)


@pytest.mark.slow
def test_a_tenth_of_the_bytes_matches_the_party_accuracy_of_fedavg(tmp_path: Path) -> None:
    """On samples that each party has held out, against federated averaging with all elements."""
    found = {}
    for name, exchange in (
        ("dense", {}),
        ("own", {"codec": {"name": "topk", "ratio": 0.01, "personal": True}}),
    ):

        def ranks(transport: Transport, name: str = name, exchange: dict[str, Any] = exchange) -> None:
            mine = {"rank": transport.rank, "ranks": transport.size}
            options: dict[str, Any] = {
                "data": {"name": f"{__name__}:wards", "local": True, "args": mine},
                "partition": {"name": "shuffle"}, "model": {"name": "mlp", "hidden": [64]}, "rounds": 30,
                "training": {"epochs": 2, "batch_size": 16, "optimizer": {"lr": 0.1}, "executor": "loop"},
                "evaluate": {"every": 30},
            }  # fmt: skip
            run(transport, tmp_path / name, exchange=exchange, **options)

        run_ranks(4, ranks)
        records = read_jsonl(tmp_path / name / "metrics.jsonl")
        found[name] = np.mean([*records[-1]["by_party"].values()]), sum(r["bytes_total"] for r in records)
    assert found["own"][0] >= found["dense"][0], found
    assert found["own"][1] <= 0.1 * found["dense"][1], found


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"strategy": "scaffold"}, "strategy: scaffold"),
        ({"cohort": {"name": "norm", "size": 2}}, "cohort: norm"),
        ({"exchange": {**PERSONAL, "error_feedback": True}}, "error_feedback"),
        ({"exchange": {**PERSONAL, "collective": "sparse"}}, "collective: sparse"),
        ({"exchange": {**PERSONAL, "topology": "ring"}}, "gossip mode does not implement"),
        ({"exchange": {"codec": "onebit", "error_feedback": {"local": True}}}, "selects no elements"),
        ({"exchange": {"codec": "topk", "error_feedback": {"local": True, "decay": 0.5}}}, "error_feedback"),
    ],
)
def test_incompatible_options_are_rejected(changes: dict[str, Any], line: str) -> None:
    with pytest.raises(ConfigError, match=line):
        make_config({"exchange": PERSONAL, **changes})
