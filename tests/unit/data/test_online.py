"""Online data, which are reloaded during a run."""

import csv
from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
import torch
from laws.training_laws import config, params_of, run

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.engine.session import Session
from hpc_fl.errors import EXIT_FAILURE, DataError, MissingDataError, exit_code_of
from hpc_fl.tables import files

SEEN: list[int] = []


def stream(round_: int, parts: int = 6) -> dict[str, Any]:
    """Other samples in every round, more of them as time goes on."""
    SEEN.append(round_)
    rng = np.random.default_rng(round_)
    found = {}
    for party in range(parts):
        x = rng.standard_normal((10 + round_, 4)).astype(np.float32)
        y = (x[:, 0] > 0).astype(np.int64)
        found[f"site {party}"] = x, y, x[:4], y[:4]
    return found


def wider(round_: int) -> dict[str, Any]:
    return stream(round_, 6 if round_ < 2 else 5)


LOCAL: dict[str, Any] = {
    "partition": {"name": "shuffle"},
    "training": {"steps": 2, "batch_size": 5, "executor": "loop"},
}


def test_a_stream_is_reloaded_during_the_run(tmp_path: Path) -> None:
    SEEN.clear()
    data = {"name": f"{__name__}:stream", "local": True, "online": 2}
    session = run(solo(), tmp_path / "run", data=data, rounds=5, **LOCAL)
    assert SEEN == [0, 2, 4]
    assert session.parties.sizes.tolist() == [14] * 6
    again = run(solo(), tmp_path / "again", data=data, rounds=5, **LOCAL)
    assert torch.equal(params_of(session), params_of(again))


def vanishing(round_: int) -> dict[str, Any]:
    if round_:
        raise MissingDataError("a.csv is not there")
    return stream(round_)


def test_a_file_that_vanishes_during_the_run_is_a_failure_and_not_invalid_input(tmp_path: Path) -> None:
    data = {"name": f"{__name__}:vanishing", "local": True, "online": 1}
    with pytest.raises(DataError, match="is not there") as raised:
        run(solo(), tmp_path / "run", data=data, **LOCAL)
    assert exit_code_of(raised.value) == EXIT_FAILURE


def test_other_parties_are_refused(tmp_path: Path) -> None:
    data = {"name": f"{__name__}:wider", "local": True, "online": 2}
    with pytest.raises(DataError, match=r"before round 3 .* other parties"):
        run(solo(), tmp_path / "run", data=data, **LOCAL)


@pytest.mark.parametrize("executor", ["loop", "vmap"])
@pytest.mark.parametrize("cohort", ["all", {"name": "weighted", "size": 2}])
def test_a_table_may_grow(executor: str, cohort: Any, tmp_path: Path) -> None:
    """Rows are added to a file between two rounds."""

    def rows(name: str, first: int, last: int) -> None:
        site = ord(name[0])  # two files that are alike would be refused
        with (tmp_path / name).open("a") as file:
            writer = csv.writer(file)
            if first == 0:
                writer.writerow(["age", "dose", "y"])
            writer.writerows([i * 7 % 13, i * 5 % 11 + site, i * 3 % 2] for i in range(first, last))

    for name in ("a.csv", "b.csv", "c.csv"):
        rows(name, 0, 30)

    data = {"name": "files", "train": str(tmp_path / "*.csv"), "local": True, "online": 1, "prepare": "none"}
    options: dict[str, Any] = {
        "data": data, "cohort": cohort, "partition": {"name": "shuffle"},
        "training": {"epochs": 1, "batch_size": 8, "executor": executor}, "evaluate": {"every": 9},
    }  # fmt: skip
    session = Session(config(**options, rounds=3), solo(), run_dir=tmp_path / "run")
    session.federation.begin()
    session.federation.step()
    before = session.parties.sizes.tolist()
    rows("b.csv", 30, 200)
    session.federation.step()
    wanted = [before[0], 200 - session.parties.judged.counts[1], before[2]]
    assert 150 < wanted[1] < 170
    assert session.parties.sizes.tolist() == session.parties.store.counts.tolist() == wanted


def test_all_ranks_reload_the_same_data(tmp_path: Path) -> None:
    """Data that are divided: every rank reads the same ones, and parties stay where they are."""
    data = {"name": f"{__name__}:divided", "online": 1}
    # Independent runs in threads would reset torch's generator while another builds its model.
    alone = run(solo(), tmp_path / "alone", data=data)

    def ranks(transport: Transport) -> None:
        session = run(transport, tmp_path / "run", data=data)
        assert session.parties.sizes.sum() == 80 + 3 * 20
        torch.testing.assert_close(params_of(session), params_of(alone), rtol=1e-4, atol=1e-5)

    run_ranks(3, ranks)


def divided(round_: int) -> tuple[Any, ...]:
    rng = np.random.default_rng(3)
    x = rng.standard_normal((200, 5)).astype(np.float32)
    y = (x[:, 0] > 0) + 2 * (x[:, 1] > 1).astype(np.int64)
    there = 80 + 20 * round_
    return x[:there], y[:there], x[150:], y[150:]


def test_a_resumed_run_has_what_was_read_last(tmp_path: Path) -> None:
    data = {"name": f"{__name__}:stream", "local": True, "online": 3}
    whole = params_of(run(solo(), tmp_path / "whole", data=data, rounds=5, **LOCAL))
    run(solo(), tmp_path / "cut", data=data, rounds=4, **LOCAL)
    assert torch.equal(
        params_of(run(solo(), tmp_path / "cut", data=data, rounds=5, resume=True, **LOCAL)), whole
    )


def test_a_data_function_receives_the_round(tmp_path: Path) -> None:
    SEEN.clear()
    tree = {**LOCAL, "data": {"local": True, "online": 2}, "rounds": 5}
    Session(config(**tree), solo(), run_dir=tmp_path, dataset=cast(Any, stream)).run()
    assert SEEN == [0, 2, 4]


def test_adding_rows_moves_none_between_train_and_test(tmp_path: Path) -> None:
    """Else the model would be measured on what it has learned."""
    rng = np.random.default_rng(0)
    held = list[set[bytes]]()
    rows = rng.normal(size=(300, 3)).round(3)
    for count in (200, 210, 300):
        lines = [",".join(map(str, [*row, index % 2])) for index, row in enumerate(rows[:count])]
        (tmp_path / "a.csv").write_text("\n".join(["u,v,w,y", *lines]))
        (party,) = files(str(tmp_path / "a.csv"), grows=True).parties.values()
        assert party.held_out is not None
        held.append({row.tobytes() for row in party.held_out.rows(np.arange(len(party.held_out)))[0]})
        trained = {row.tobytes() for row in party.train.rows(np.arange(len(party.train)))[0]}
        assert not held[-1] & trained
        assert len(held[-1]) == pytest.approx(count / 5, abs=20)
    assert held[0] < held[1] < held[2]
