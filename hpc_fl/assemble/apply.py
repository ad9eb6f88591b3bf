"""A run's model on a new table: its rows -> scores, by the same recipe as the training's."""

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
from hpc_fl.data.tables.opening import open_table
from hpc_fl.data.tables.raw import Known
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.resilience.model_file import find_checkpoint, read_model
from hpc_fl.rundir import GIVEN, RunDir

_AT_ONCE: Final = 8192
_FORMULAS: Final = ("=", "+", "-", "@", "\t", "\r")


@dataclass(frozen=True)
class Predictions:
    """``values`` (n, names) of each row: of the ``classes`` their chances, of a regression, which has none,
    the value; NaN for a row without a single cell. ``remarks``: what was assumed to read the table.
    ``ids``: of the rows, where a column has them.
    """

    names: tuple[str, ...]
    values: Array
    classes: tuple[str, ...] = ()
    remarks: tuple[str, ...] = ()
    ids: tuple[str, ...] = ()


def score(run: RunDir, table: Path, round_: str | None = None, id_: str | None = None) -> Predictions:
    """What the model of a run says of a new table. ``round_``: see :func:`find_checkpoint`; ``id_``: the
    column that tells its rows apart. Raises :class:`ConfigError` for a run that learned from something else
    than tables, :class:`DataError` for a table that lacks a column.
    """
    if not run.holds_run():
        raise ConfigError(f"{run.path} holds no run")
    if run.kept_config().data.options().get("id") is not None:
        raise ConfigError(
            f"{run.path}: no site has all columns that the model takes. Add the new rows, without a target, "
            "to the sites' tables and go on with the run by --resume: it writes their scores"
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
        column = open_table(table, id_, (), decimal, {id_: Known("text")}, blank_rows=True).target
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
        parts = [model.module(part) for part in torch.split(torch.from_numpy(x), _AT_ONCE)]
    found = scores_of(torch.cat(parts), recipe)
    found.values[np.all([column.gaps for column in raw.features], 0)] = np.nan
    return replace(found, remarks=(*raw.remarks, *recipe.strange(raw)), ids=ids)


def scores_of(outputs: Tensor, recipe: data.Preprocessor) -> Predictions:
    """What outputs (n, ...) say of the target."""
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
    """A line for each row of the table, in its order, as CSV: of classes also the likeliest. Rows have their
    numbers from 1, or ids under the name ``id_``.
    """
    classes = scores.classes
    try:
        with output.open("w", newline="", encoding="utf-8") as file:
            writer = csv.writer(file)
            writer.writerow(
                [_text(id_ or "row"), *(["prediction"] if classes else []), *map(_text, scores.names)]
            )
            names = [*map(_text, scores.ids or map(str, range(1, len(scores.values) + 1)))]
            for row, values in zip(names, scores.values, strict=True):
                empty = np.isnan(values[0])
                likeliest = ["" if empty else _text(classes[int(values.argmax())])] if classes else []
                writer.writerow([row, *likeliest, *("" if empty else f"{value:.6g}" for value in values)])
    except OSError as error:
        raise DataError(f"{output}: {error.strerror}") from error


def _text(word: str) -> str:
    """Text that a spreadsheet leaves text: no formula of somebody else's."""
    return f"'{word}" if word.startswith(_FORMULAS) and not _is_number(word) else word


def _is_number(word: str) -> bool:
    try:
        float(word)
    except ValueError:
        return False
    return True
