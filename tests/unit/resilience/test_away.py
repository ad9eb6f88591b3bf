"""Sites that are not there, in a run that goes on without them: their parties keep number and state."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from laws.training_laws import QUIET

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.config import make_config
from hpc_fl.errors import DataError
from hpc_fl.session import Session
from hpc_fl.telemetry import read_jsonl


def save(folder: Path, site: str, classes: int = 2) -> None:
    rng = np.random.default_rng(ord(site))
    x = rng.normal(size=(60, 3))
    rows = np.column_stack([x, (x[:, 0] > 0).astype(int) + (np.arange(60) < 10) * (classes - 2)])
    np.savetxt(folder / f"{site}.csv", rows, "%g", ",", header="a,b,c,y", comments="")


def meet(folder: Path, sites: str, rounds: int, *, resume: bool = True, **changes: Any) -> list[Any]:
    """What each of these sites keeps after so many rounds, all in all: its party's number and state."""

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
def test_parties_keep_their_numbers_and_what_they_have(keeps: Any, tmp_path: Path) -> None:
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


def test_new_classes_have_to_be_there_at_the_start(tmp_path: Path) -> None:
    save(tmp_path, "a")
    save(tmp_path, "b")
    save(tmp_path, "c", classes=3)
    meet(tmp_path, "ab", 1, resume=False)
    with pytest.raises(DataError, match="3 classes, and the run began with 2"):
        meet(tmp_path, "abc", 2)


def test_tables_that_have_grown_are_named(tmp_path: Path) -> None:
    """Rows are divided anew, and may be held out after they were learned from."""
    save(tmp_path, "a")
    save(tmp_path, "b")
    meet(tmp_path, "ab", 1, resume=False)
    meet(tmp_path, "ab", 2)
    path = tmp_path / "a.csv"
    path.write_text(path.read_text() + "1,2,3,1\n" * 5)
    meet(tmp_path, "ab", 3)
    notes = [
        event["text"] for event in read_jsonl(tmp_path / "run" / "events.jsonl") if event["event"] == "Notice"
    ]
    assert sum("tables have other rows than before" in note for note in notes) == 1
