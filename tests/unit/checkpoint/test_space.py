"""A run that would fill the disk reports this before it starts."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from hpc_fl.checkpoint.space import require_space
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.errors import CheckpointError


@pytest.mark.parametrize(
    ("free", "said"),
    [(400, ""), (399, "warning: .* and 4 checkpoints"), (99, "a checkpoint takes at least 100")],
)
def test_low_disk_space_warns_or_raises(
    free: int, said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1000, free=free))
    notes: list[str] = []

    def rank(transport: object) -> None:
        require_space(tmp_path, 100, 3, transport, notes.append)  # type: ignore[arg-type]

    if free < 100:
        with pytest.raises(CheckpointError, match=said):
            run_ranks(2, rank)
        return
    run_ranks(2, rank)
    assert len(notes) == (2 if said else 0)
    assert all(note.startswith("warning") and "4 checkpoints take at least 400 B" in note for note in notes)
