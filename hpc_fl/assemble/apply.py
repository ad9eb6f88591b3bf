"""Applies a run's model to a new table, with the preprocessing that it was trained with."""

from __future__ import annotations

import csv
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl import data
from hpc_fl.assemble.model import make_model
from hpc_fl.comm.threads.transport import solo
from hpc_fl.data.source import Array, ArraySource
from hpc_fl.data.tables.raw import KnownType
from hpc_fl.data.tables.typed import open_table
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.resilience.model_file import find_checkpoint, read_model
from hpc_fl.rundir import GIVEN, RunDir

_BATCH_SIZE: Final = 8192
_FORMULA_PREFIXES: Final = ("=", "+", "-", "@", "\t", "\r")


@dataclass(frozen=True)
class Predictions:
    """A model's predictions for the rows of a table.

    Attributes:
        names: The names of the columns of ``values``.
        values: The class probabilities or regression values (rows, columns). An empty row gets NaN.
        classes: The names of the classes. Empty for regression and for several targets.
        remarks: The assumptions that were made to read the table.
        ids: The rows' ids, if an id column was named.
    """

    names: tuple[str, ...]
    values: Array
    classes: tuple[str, ...] = ()
    remarks: tuple[str, ...] = ()
    ids: tuple[str, ...] = ()


def score(run: RunDir, table: Path, round_: str | None = None, id_: str | None = None) -> Predictions:
    """Predict the target for every row of a table with a stored run's model.

    Args:
        run: The run's folder.
        table: The file to score.
        round_: The checkpoint to use; see :func:`find_checkpoint`.
        id_: The column that identifies each row, if any.

    Raises:
        ConfigError: If the folder holds no run, or a vertical one, or one that was not trained on tables.
        DataError: If the table lacks a column.
    """
    if not run.holds_run():
        raise ConfigError(f"{run.path} holds no run")
    if run.kept_config().data.options().get("id") is not None:
        raise ConfigError(
            f"{run.path}: no site has all columns that the model takes. Add the new rows, without a target, "
            "to the sites' tables and resume the run with --resume, which writes their scores."
        )
    if not run.recipe.exists() or run.facts()[GIVEN]:
        raise ConfigError(
            f"{run.path}: its model was not learned from tables by data.prepare=auto alone; use hpc-fl "
            "export, and make its inputs as the training's were made"
        )
    recipe, config = data.Preprocessor.loads(run.recipe.read_text()), run.kept_config()
    known = {one.name: one.known for one in recipe.features}
    decimal = config.data.options().get("decimal")
    raw = open_table(table, [*known][-1], [*known], decimal, known, blank_rows=True)
    x = recipe.x(raw)
    ids: tuple[str, ...] = ()
    if id_ is not None:
        column = open_table(table, id_, (), decimal, {id_: KnownType("text")}, blank_rows=True).target
        ids = tuple("" if place < 0 else column.words[int(place)] for place in column.values)
    y = np.zeros((2, len(recipe.targets)), np.int64 if recipe.task == "classification" else np.float32)
    y = y if recipe.more else y[:, 0]
    sample = ArraySource(np.zeros((2, x.shape[1]), np.float32), y)
    dataset = data.Dataset("table", sample, sample, recipe.classes)
    model, _ = make_model(config, dataset, solo(), torch.device("cpu"), None)
    state = read_model(find_checkpoint(run.path, round_))
    assert state is not None
    model.module.load_state_dict(state)
    model.module.eval()
    with torch.no_grad():
        parts = [model.module(part) for part in torch.split(torch.from_numpy(x), _BATCH_SIZE)]
    found = to_predictions(torch.cat(parts), recipe)
    found.values[np.all([column.gaps for column in raw.features], 0)] = np.nan
    return replace(found, remarks=(*raw.remarks, *recipe.strange(raw)), ids=ids)


def to_predictions(outputs: Tensor, recipe: data.Preprocessor) -> Predictions:
    """Convert a model's outputs (n, ...) to class probabilities, or to values in the target's units."""
    targets, outputs = recipe.targets, outputs.double()
    if recipe.task == "regression":
        mean, deviation = (
            torch.tensor([getattr(one, of) for one in targets], dtype=torch.float64)
            for of in ("mean", "deviation")
        )
        values = outputs.reshape(len(outputs), -1) * deviation + mean
        return Predictions(tuple(one.name for one in targets), values.numpy())
    if recipe.more:
        return Predictions(
            tuple(f"p({one.name}: {one.words[1]})" for one in targets), outputs.sigmoid().numpy()
        )
    words = recipe.target.words
    return Predictions(tuple(f"p({word})" for word in words), outputs.softmax(1).numpy(), words)


def write_scores(scores: Predictions, output: Path, id_: str | None = None) -> None:
    """Write one CSV line per row, with the most probable class if there are classes.

    Args:
        scores: The predictions.
        output: The file to write.
        id_: The name of the first column. It holds the rows' ids, or their numbers from 1 if they have none.

    Raises:
        DataError: If the file cannot be written.
    """
    classes = scores.classes
    try:
        with output.open("w", newline="", encoding="utf-8") as file:
            writer = csv.writer(file)
            writer.writerow(
                [
                    _escape_formula(id_ or "row"),
                    *(["prediction"] if classes else []),
                    *map(_escape_formula, scores.names),
                ]
            )
            names = [*map(_escape_formula, scores.ids or map(str, range(1, len(scores.values) + 1)))]
            for row, values in zip(names, scores.values, strict=True):
                empty = np.isnan(values[0])
                likeliest = (
                    ["" if empty else _escape_formula(classes[int(values.argmax())])] if classes else []
                )
                writer.writerow([row, *likeliest, *("" if empty else f"{value:.6g}" for value in values)])
    except OSError as error:
        raise DataError(f"{output}: {error.strerror}") from error


def _escape_formula(word: str) -> str:
    """Escape text that a spreadsheet would run as a formula."""
    return f"'{word}" if word.startswith(_FORMULA_PREFIXES) and not _is_number(word) else word


def _is_number(word: str) -> bool:
    try:
        float(word)
    except ValueError:
        return False
    return True
