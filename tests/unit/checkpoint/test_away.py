"""A run continues without absent sites, whose parties keep their ids and state."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from laws.training_laws import QUIET

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.config import make_config
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.session import Session
from hpc_fl.errors import DataError


def save(folder: Path, site: str, classes: int = 2) -> None:
    rng = np.random.default_rng(ord(site))
    x = rng.normal(size=(60, 3))
    rows = np.column_stack([x, (x[:, 0] > 0).astype(int) + (np.arange(60) < 10) * (classes - 2)])
    np.savetxt(folder / f"{site}.csv", rows, "%g", ",", header="a,b,c,y", comments="")


def meet(folder: Path, sites: str, rounds: int, *, resume: bool = True, **changes: Any) -> list[Any]:
    """Run these sites up to a total number of rounds, and return each one's party id and state."""

    def rank(transport: Transport) -> Any:
        site = sites[transport.rank]
        tree: dict[str, Any] = {
            "data": {"name": "files", "local": True, "train": str(folder / f"{site}.csv"), "prepare": "none"},
            "model": "logistic", "rounds": rounds, "telemetry": QUIET, "cohort": {"within": 60},
            "checkpoint": {"every": 1}, "training": {"batch_size": None, "epochs": 1},
        } | changes  # fmt: skip
        session = Session(make_config(tree), transport, run_dir=folder / "run", resume=resume)
        before = {party: dict(kept) for party, kept in session.federation.rounds.state().parties.items()}
        session.run()
        return session.parties.store.names, session.parties.sizes.tolist(), before

    return run_ranks(len(sites), rank)


@pytest.mark.parametrize(
    "keeps", [{}, {"strategy": "scaffold"}, {"exchange": {"codec": "topk", "collective": "allgather"}}]
)
def test_absent_parties_keep_their_ids_and_state(keeps: Any, tmp_path: Path) -> None:
    for site in "abc":
        save(tmp_path, site)
    meet(tmp_path, "ac", 2, resume=False, **keeps)
    found = meet(tmp_path, "abc", 4, **keeps)
    assert [found[0][0], found[0][1]] == [("a", "c", "b"), [48, 48, 48]]
    assert [[*of] for _, _, of in found] == [[0], [], [1]]  # who is new begins anew
    found = meet(tmp_path, "ab", 6, **keeps)
    assert found[0][1] == [48, 0, 48]
    meet(tmp_path, "abc", 8, **keeps)
    counted = [record["counted"] for record in read_jsonl(tmp_path / "run" / "metrics.jsonl")]
    assert counted == [[0, 1]] * 2 + [[0, 1, 2]] * 2 + [[0, 2]] * 2 + [[0, 1, 2]] * 2


def test_joining_site_with_new_classes_is_rejected(tmp_path: Path) -> None:
    save(tmp_path, "a")
    save(tmp_path, "b")
    save(tmp_path, "c", classes=3)
    meet(tmp_path, "ab", 1, resume=False)
    with pytest.raises(DataError, match="3 classes, and the run began with 2"):
        meet(tmp_path, "abc", 2)


def test_resume_reports_tables_that_have_grown(tmp_path: Path) -> None:
    """The train/test split is drawn again, so rows that were trained on may now be held out."""
    save(tmp_path, "a")
    save(tmp_path, "b")
    meet(tmp_path, "ab", 1, resume=False)
    meet(tmp_path, "ab", 2)
    path = tmp_path / "a.csv"
    path.write_text(path.read_text() + "1,2,3,1\n" * 5)
    meet(tmp_path, "ab", 3, accept=["test_rows_in_training"])
    notes = [
        event["text"] for event in read_jsonl(tmp_path / "run" / "events.jsonl") if event["event"] == "Notice"
    ]
    assert sum("tables have other rows than before" in note for note in notes) == 1
