"""Tables go through whole commands: wide ones, growing ones, and those of which every row is trained on."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from laws.site_tables import run_sites, write_table
from typer.testing import CliRunner

from hpc_fl.cli import app
from hpc_fl.engine.report import write_report
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import DataError
from hpc_fl.sites.export.apply import score
from hpc_fl.tables import Preprocessor, RawSiteTables, files

GENES = 25_000
TABLE = {"crp": np.arange(30) % 7, "ward": ["a", "b", "c"] * 10, "y": [0, 1] * 15}


@pytest.mark.slow
def test_25000_gene_columns_are_trained_on_reported_and_scored(tmp_path: Path) -> None:
    cells = np.random.default_rng(0).random((GENES, 10)).round(3).tolist()
    genes = {f"ENSG{number:011}": column for number, column in enumerate(cells)}
    path = write_table(tmp_path / "a.csv", genes | {"y": [0, 1] * 5})
    run_sites(tmp_path, [{"train": str(path), "prepare": "auto"}])
    run = RunDir(tmp_path / "run0")
    assert Preprocessor.loads(run.recipe.read_text()).columns == tuple(genes)
    assert write_report(run.path).stat().st_size < 1_000_000
    correct = score(run, path).values.argmax(1) == [0, 1] * 5
    assert correct.sum() >= 8  # So many columns separate the eight training rows.


def test_the_data_command_fits_the_preprocessing_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fits = []
    alone = RawSiteTables.alone

    def counted(tables: RawSiteTables) -> Any:
        fits.append(tables.name)
        return alone(tables)

    monkeypatch.setattr(RawSiteTables, "alone", counted)
    path = write_table(tmp_path / "a.csv", TABLE)
    result = CliRunner().invoke(app, ["data", "data=files", f"data.train={path}", "parties=2"])
    assert "ward is a" in result.output
    assert (result.exit_code, len(fits)) == (0, 1)


def test_online_data_name_their_conflict_with_a_fitted_preprocessing(tmp_path: Path) -> None:
    path = str(write_table(tmp_path / "a.csv", TABLE))
    with pytest.raises(DataError, match=r"'ward'.*data\.online excludes a fitted preprocessing"):
        files(path, prepare="auto", grows=True)
    with pytest.raises(DataError) as raised:
        files(path, target="died", prepare="auto", grows=True)
    assert "data.online" not in str(raised.value)
    notes = files(path, features=["crp"], prepare="auto", grows=True).notes
    assert any("data.prepare=auto has no effect" in note for note in notes)


def test_two_invented_test_rows_leave_all_rows_for_the_fit(tmp_path: Path) -> None:
    site = {"train": str(write_table(tmp_path / "a.csv", TABLE))}
    with pytest.raises(DataError, match=r"to train on all rows.*data\.test"):
        run_sites(tmp_path / "refused", [site | {"holdout": 0}])
    test = write_table(tmp_path / "test.csv", {"crp": [900, 901], "ward": ["a", "b"], "y": [0, 1]})
    run_sites(tmp_path, [site | {"test": str(test)}])
    crp = Preprocessor.loads(RunDir(tmp_path / "run0").recipe.read_text()).features[0]
    assert (crp.count, crp.mean) == (30, pytest.approx(np.mean(TABLE["crp"])))
