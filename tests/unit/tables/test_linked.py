"""Vertical federated learning: sites align their rows by private set intersection, without revealing ids."""

import json
from copy import deepcopy
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import torch
from laws.training_laws import QUIET
from pyarrow import parquet
from sklearn.datasets import load_breast_cancer
from torch.nn import functional

from hpc_fl.checkpoint.model_file import read_party
from hpc_fl.checkpoint.store import read_manifest
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config import make_config
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError, DataError, ModelError
from hpc_fl.models import Towers
from hpc_fl.privacy.psi import intersect
from hpc_fl.tables import VerticalTable
from hpc_fl.tables.vertical_table import normalise_id


@pytest.mark.parametrize("ranks", [1, 2, 3, 4])
def test_the_intersection_is_exact(ranks: int) -> None:
    rng = np.random.default_rng(ranks)
    for judge in range(ranks):
        sets = [[str(one) for one in rng.permutation(60)[: rng.integers(0, 60)]] for _ in range(ranks)]

        def rank(transport: Transport, judge: int = judge, sets: Any = sets) -> Any:
            return intersect(transport, sets[transport.rank], judge)

        shared = set.intersection(*map(set, sets))
        for own, found in zip(sets, run_ranks(ranks, rank), strict=True):
            assert [one in shared for one in own] == found.tolist()


SITES = ("lab", "ward", "scan")


def three_sites(folder: Path) -> None:
    """The breast cancer data, ten features a site; each has people whom the others do not know."""
    bunch = load_breast_cancer()
    rng = np.random.default_rng(0)
    for site, name in enumerate(SITES):
        kept = rng.permutation(len(bunch.target))[:540]
        names = ["Patient" if site else "patient", *(f"f{n}" for n in range(10 * site, 10 * site + 10))]
        lines = [[*names, "outcome"] if name == "ward" else names]
        for row in kept:
            cells = [f"{row:05d}" if site else f"{row}"]
            cells += [f"{value:.8g}" for value in bunch.data[row, 10 * site : 10 * site + 10]]
            lines.append(
                [*cells, "benign" if bunch.target[row] else "malignant"] if name == "ward" else cells
            )
        (folder / f"{name}.csv").write_text("\n".join(map(",".join, lines)) + "\n")


def tree(folder: Path, site: str, **changes: Any) -> dict[str, Any]:
    own = {"name": "files", "local": True, "train": str(folder / f"{site}.csv"), "id": "patient"}
    return {
        "data": own | {"target": "outcome"}, "partition": "vertical", "model": "logistic", "rounds": 4,
        "telemetry": QUIET, "training": {"epochs": 1, "batch_size": None, "optimizer": {"lr": 0.3}},
    } | changes  # fmt: skip


def trained(folder: Path, sites: tuple[str, ...], **changes: Any) -> tuple[Any, list[Any]]:
    """The whole module before a run, and what each party has after it. A site without a name has no table."""

    def rank(transport: Transport) -> Any:
        site = sites[transport.rank]
        made = tree(folder, site, **changes)
        if not site:
            made["data"] = {"name": "files", "local": True, "target": "outcome", "id": "patient"}
        session = Session(make_config(made), transport, run_dir=folder / "run")
        before = deepcopy(session.context.model.module)
        session.run()
        state = session.federation.rounds.state()
        kept = [*state.parties.values()]
        hosted = session.parties.store.party_ids
        return before, [(party, *session.parties.store[party], *kept) for party in hosted]

    found = run_ranks(len(sites), rank)
    return found[0][0], sorted((one for _, of in found for one in of), key=lambda one: one[0])


def whole(parties: list[Any]) -> tuple[torch.Tensor, torch.Tensor]:
    """The samples as one table would have them."""
    (y,) = [y for _, _, y, _ in parties if (y >= 0).all()]
    return torch.cat([x for _, x, _, _ in parties], 1), y


def test_each_site_exports_its_own_layers_of_the_best_round(tmp_path: Path) -> None:
    three_sites(tmp_path)
    trained(tmp_path, SITES, checkpoint={"every": 1, "keep": 4})
    exported = 0
    for best in tmp_path.glob("**/checkpoints/best/round-*"):
        for party in map(str, read_manifest(best).parties):
            expected = read_party(best.parent.parent / best.name, party)
            torch.testing.assert_close(read_party(best, party), expected, rtol=0, atol=0)
            exported += 1
    assert exported == len(SITES)


def test_the_weights_equal_those_of_training_on_the_joined_table(tmp_path: Path) -> None:
    three_sites(tmp_path)
    before, parties = trained(tmp_path, SITES)
    x, y = whole(parties)
    weight, bias = (one.detach().double().clone().requires_grad_() for one in before.parameters())
    for _ in range(4):
        slopes = torch.autograd.grad(
            functional.cross_entropy(x.double() @ weight.t() + bias, y), (weight, bias)
        )
        with torch.no_grad():
            weight -= 0.3 * slopes[0]
            bias -= 0.3 * slopes[1]
    found = torch.cat([kept["tower.weight"] for *_, kept in parties], 1)
    torch.testing.assert_close(found, weight.detach(), rtol=1e-10, atol=1e-10)
    assert ["top.bias" in kept for *_, kept in parties] == [False, False, True]  # lab, scan, ward


@pytest.mark.parametrize("optimizer", [{"name": "SGD", "lr": 0.3}, {"name": "Adam", "lr": 0.01}])
def test_layers_at_each_site_are_those_of_one_module(tmp_path: Path, optimizer: Any) -> None:
    """Led by a rank that has no table, and learns no id."""
    three_sites(tmp_path)
    training = {"epochs": 1, "batch_size": None, "optimizer": optimizer}
    before, parties = trained(tmp_path, ("", *SITES), model="towers", training=training)
    x, y = whole(parties)
    for _ in range(4):  # a round begins with a new optimiser
        step = getattr(torch.optim, optimizer["name"])(before.parameters(), lr=optimizer["lr"])
        before.zero_grad()
        functional.cross_entropy(before(x), y).backward()
        step.step()
    for party, *_, kept in parties:
        for name, one in before.towers[party].state_dict().items():
            torch.testing.assert_close(kept[f"tower.{name}"], one, rtol=1e-4, atol=1e-6)
    for name, one in before.top.state_dict().items():
        torch.testing.assert_close(parties[2][3][f"top.{name}"], one, rtol=1e-4, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "exchange",
    [
        {"codec": {"name": "bf16"}},
        {"codec": {"name": "qsgd", "width": 8}},
        {"transforms": [{"name": "clip", "norm": 4.0}, {"name": "noise", "multiplier": 0.05}]},
    ],
)
def test_activations_may_be_encoded_or_noisy(tmp_path: Path, exchange: Any) -> None:
    three_sites(tmp_path)

    def rank(transport: Transport, resume: bool = False) -> Any:
        changes: Any = {"model": "towers", "exchange": exchange, "training": {"epochs": 2}, "rounds": 6}
        changes["accept"] = ["noise_without_guarantee"]
        config = make_config(tree(tmp_path, SITES[transport.rank], **changes))
        session = Session(config, transport, run_dir=tmp_path / "run", resume=resume)
        assert session.parties.test is not None
        seen = 2 * int(session.parties.sizes[0]) + len(session.parties.test)
        return session.run().outcome.scores, seen

    found = run_ranks(3, rank)
    scores = [one for one, _ in found]
    seen = found[0][1]
    assert scores[0] == scores[1] == scores[2]
    assert scores[0].accuracy > 0.85
    assert scores[0].told["auroc"] > 0.95
    record = json.loads((tmp_path / "run" / "metrics.jsonl").read_text().splitlines()[-1])
    if "transforms" in exchange:
        assert record.get("epsilon") is None
        run_ranks(3, lambda transport: rank(transport, resume=True))
    else:
        assert record["bytes_sent"]["activations"][0] <= 2 * 16 * seen


def own_towers(columns: Any) -> torch.nn.Module:
    """Named in a configuration."""
    layers = [torch.nn.Sequential(torch.nn.Linear(len(of), 8), torch.nn.Dropout(0.1)) for of in columns]
    return Towers(columns, layers, torch.nn.Sequential(torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 2)))


def test_sites_can_use_their_own_modules(tmp_path: Path) -> None:
    three_sites(tmp_path)
    _, parties = trained(tmp_path, SITES, model="test_linked:own_towers", rounds=10)
    assert [len(kept) for *_, kept in parties] == [2, 2, 9]
    alike = torch.nn.Linear(3, 2)
    with pytest.raises(ModelError, match="share parameters"):
        Towers([np.arange(3), np.arange(3, 6)], [alike, alike], torch.nn.Identity())
    with pytest.raises(ModelError, match="1 towers for 2 parties"):
        Towers([np.arange(3), np.arange(3, 6)], [alike], torch.nn.Identity())
    with pytest.raises(ConfigError, match="model: got towers with partition: shuffle"):
        make_config({"model": "towers", "partition": "shuffle"})


@pytest.mark.slow
def test_rows_without_a_target_get_scores(tmp_path: Path) -> None:
    """By the same recipe after the table has grown."""
    three_sites(tmp_path)
    path = tmp_path / "ward.csv"
    rows = path.read_text().splitlines()
    path.write_text(
        "\n".join([*rows[:500], *(",".join([*row.split(",")[:-1], ""]) for row in rows[500:])]) + "\n"
    )

    def run(rounds: int, resume: bool) -> None:
        def rank(transport: Transport) -> None:
            config = make_config(tree(tmp_path, SITES[transport.rank], rounds=rounds))
            Session(config, transport, run_dir=tmp_path / "run", resume=resume).run()

        run_ranks(3, rank)

    run(30, False)
    lines = [line.split(",") for line in (tmp_path / "run" / "scores.csv").read_text().splitlines()]
    assert lines[0] == ["patient", "prediction", "p(benign)", "p(malignant)"]
    truth = {row.split(",")[0]: row.split(",")[-1] for row in rows}
    assert 20 < len(lines[1:]) < 42
    assert np.mean([truth[patient] == told for patient, told, *_ in lines[1:]]) > 0.85
    path.write_text(
        "\n".join([*rows[:400], *(",".join([*row.split(",")[:-1], ""]) for row in rows[400:])]) + "\n"
    )
    run(30, True)
    again = {line.split(",")[0]: line for line in (tmp_path / "run" / "scores.csv").read_text().splitlines()}
    assert len(again) > len(lines) + 50
    assert all(again[line[0]] == ",".join(line) for line in lines)


def test_long_numbers_and_dates_are_ids_too(tmp_path: Path) -> None:
    """Of Parquet, which has them as numbers: no two that differ may become one."""
    ids = np.arange(2**60, 2**60 + 40)
    table = pa.table({"patient": ids, "a": np.arange(40.0), "outcome": np.arange(40) % 2})
    parquet.write_table(table, tmp_path / "ward.parquet")
    linked = VerticalTable.read("ward", tmp_path / "ward.parquet", "patient", "outcome")
    assert linked.ids == [str(one) for one in ids]
    assert [one.name for one in linked.features] == ["a"]


def test_ids_are_found_however_programs_write_them(tmp_path: Path) -> None:
    """Zeros at the head, decimals where there are gaps, blanks, letters in two forms of Unicode."""
    for written in ("0012 345", "12345.0", "12345,0", " 12345"):
        assert normalise_id(written) == "12345"
    assert normalise_id("Mu\u0308ller-7") == normalise_id("M\u00fcller-7")
    assert normalise_id("1.5") != normalise_id("15")
    ids = [float(10**10 + row) for row in range(30)]
    table = pa.table({"patient": [*ids, None], "a": np.arange(31.0), "outcome": np.arange(31) % 2})
    parquet.write_table(table, tmp_path / "ward.parquet")
    linked = VerticalTable.read("ward", tmp_path / "ward.parquet", "patient", "outcome")
    assert linked.ids == [str(int(one)) for one in ids]


@pytest.mark.slow
def test_a_run_resumes_with_the_sites_in_another_order(tmp_path: Path) -> None:
    three_sites(tmp_path)

    def run(folder: str, rounds: int, sites: tuple[str, ...], resume: bool) -> torch.Tensor:
        def rank(transport: Transport) -> torch.Tensor:
            config = make_config(tree(tmp_path, sites[transport.rank], rounds=rounds))
            session = Session(config, transport, run_dir=tmp_path / folder, resume=resume)
            session.run()
            return session.federation.params

        found: torch.Tensor = run_ranks(3, rank)[0]
        return found

    whole = run("whole", 4, SITES, False)
    run("cut", 2, SITES, False)
    torch.testing.assert_close(run("cut", 4, ("lab", "scan", "ward"), True), whole)


def test_incompatible_tables_and_settings_are_refused(tmp_path: Path) -> None:
    three_sites(tmp_path)

    def run(*sites: str, **changes: Any) -> None:
        def rank(transport: Transport) -> None:
            config = make_config(tree(tmp_path, sites[transport.rank], **changes))
            Session(config, transport, run_dir=tmp_path / "run")

        run_ranks(len(sites), rank)

    with pytest.raises(DataError, match="at one site; those that have it: none"):
        run("lab", "scan")
    text = (tmp_path / "ward.csv").read_text().splitlines()
    (tmp_path / "twice.csv").write_text("\n".join([*text, text[-1]]))
    with pytest.raises(DataError, match="1 values of 'patient' are in more than one row"):
        run("lab", "twice")
    (tmp_path / "others.csv").write_text("patient,outcome,a\n" + "x1,0,3\nx2,1,4\nx3,1,5\n")
    with pytest.raises(DataError, match="0 ids are at all sites"):
        run("lab", "others")
    with pytest.raises(ConfigError, match=r"data\.id: got 'patient', but rows are aligned"):
        run("lab", partition={"name": "sample", "size": 3})
    with pytest.raises(ConfigError, match=r"expected vertical, with data\.id"):
        make_config({"data": {"name": "files", "local": True, "train": "a.csv"}, "partition": "vertical"})


def test_a_site_can_inspect_its_table_alone(tmp_path: Path) -> None:
    three_sites(tmp_path)
    session = Session(make_config(tree(tmp_path, "ward")), solo(), run_dir=tmp_path / "run")
    assert 0.75 * 540 < session.parties.sizes[0] < 0.85 * 540
    from hpc_fl import data
    from hpc_fl.engine import assemble

    made = data.as_local(assemble.read_data(make_config(tree(tmp_path, "lab"))))
    assert made.parties["lab"].columns == tuple(f"f{n}" for n in range(10))


@pytest.mark.slow
def test_added_rows_keep_the_split_and_outliers_are_reported(tmp_path: Path) -> None:
    three_sites(tmp_path)
    lines = (tmp_path / "ward.csv").read_text().splitlines()
    found = {}
    for rows in (300, 541):
        (tmp_path / "ward.csv").write_text("\n".join(lines[:rows]))
        table = VerticalTable.read("ward", tmp_path / "ward.csv", "patient", "outcome")
        sides = table.sides(np.arange(rows - 1))
        assert 0.1 < (sides == 1).mean() < 0.3
        found[rows] = dict(zip(table.ids, sides.tolist(), strict=True))
    assert found[300].items() <= found[541].items()

    def run(resume: bool) -> str:
        def rank(transport: Transport) -> Any:
            config = make_config(tree(tmp_path, SITES[transport.rank], rounds=1))
            return Session(config, transport, run_dir=tmp_path / "run", resume=resume).parties.notes

        return "\n".join(run_ranks(3, rank)[0])

    assert "unit" not in run(False)
    cells = [line.split(",") for line in (tmp_path / "lab.csv").read_text().splitlines()]
    (tmp_path / "lab.csv").write_text(
        "\n".join(
            ",".join([one[0], one[1] if one[1] == "f0" else f"{1000 * float(one[1])}", *one[2:]])
            for one in cells
        )
    )
    assert "warning: 'f0': the median is" in run(True)
