"""Generated tables, and runs over them with one thread per site."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import hpc_fl.tables
from hpc_fl import data
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.config import make_config
from hpc_fl.engine.session import Session
from laws.training_laws import QUIET


def write_table(path: Path, columns: Mapping[str, Any], *, header: bool = True) -> Path:
    rows = list(zip(*columns.values(), strict=True))
    if header:
        rows.insert(0, tuple(columns))
    path.write_text("".join(",".join(map(str, row)) + "\n" for row in rows), "utf-8")
    return path


def fitted(
    folder: Path, *tables: Mapping[str, Any], **options: Any
) -> tuple[data.LocalData, hpc_fl.tables.Preprocessor]:
    """Preprocess the tables, which are the parties 0, 1, ..., without holding out a row."""
    for number, table in enumerate(tables):
        write_table(folder / f"{number}.csv", table)
    dataset = hpc_fl.tables.files(str(folder / "[0-9].csv"), prepare="auto", holdout=0.0, **options)
    assert dataset.unprepared is not None
    prepared: tuple[data.LocalData, hpc_fl.tables.Preprocessor] = dataset.unprepared().alone(complete=True)
    return prepared


def run_sites(
    folder: Path, sites: Sequence[Mapping[str, Any]], *, resume: bool = False, **tree: Any
) -> list[Session]:
    """Train with these ``data`` sections, one for each rank, in the folders run0, run1, ..."""
    tree = {"rounds": 1, "model": "logistic", "telemetry": QUIET} | tree
    tree["training"] = {"epochs": 1, "executor": "loop"} | tree.get("training", {})

    def site(transport: Transport) -> Session:
        config = make_config(tree | {"data": {"name": "files", "local": True, **sites[transport.rank]}})
        session = Session(config, transport, run_dir=folder / f"run{transport.rank}", resume=resume)
        session.run()
        return session

    return run_ranks(len(sites), site)
