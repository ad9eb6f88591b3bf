"""Applies a run's model to a new table, with the preprocessing that it was trained with."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import numpy as np
import torch
from torch import Tensor, nn

from hpc_fl import data
from hpc_fl.checkpoint.model_file import open_checkpoint, read_model
from hpc_fl.comm.threads.transport import solo
from hpc_fl.config import Config
from hpc_fl.config.functions import search_first
from hpc_fl.core.spreadsheets import escape_formula, write_csv
from hpc_fl.data.source import Array, ArraySource
from hpc_fl.engine.assemble.models.model import make_model
from hpc_fl.engine.rundir import GIVEN, RunDir
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.tables import Preprocessor
from hpc_fl.tables.checks.column_warnings import missing_codes, warning_lines
from hpc_fl.tables.preprocessing.profile import Profile
from hpc_fl.tables.readers import ReadOptions
from hpc_fl.tables.readers.formats import open_columns
from hpc_fl.tables.readers.names import column_key
from hpc_fl.tables.readers.raw import RawColumn, RawTable
from hpc_fl.tables.readers.table import abridged
from hpc_fl.tables.readers.typed import open_table

_BATCH_SIZE: Final = 8192
_ENCODED_CELLS: Final = 2**25
"""The number of model inputs that are encoded at a time."""
_READS_AS_TODAY: Final = 4
"""The first run format whose cells were read by today's rules."""
_PLAIN_ID: Final = re.compile(r"[-+][\w+/=.-]*")
"""An id that begins like a formula but can call nothing, as some Base64 pseudonyms do."""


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


def score(
    run: RunDir, table: Path, round_: str | None = None, id_: str | None = None, encoding: str | None = None
) -> Predictions:
    """Predict the target for every row of a table with a stored run's model.

    Args:
        run: The run's folder.
        table: The file to score.
        round_: The checkpoint to use; see :func:`open_checkpoint`.
        id_: The column that identifies each row, if any.
        encoding: The table's encoding, if it is not UTF-8. By default the run's ``data.encoding``.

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

    preprocessor = Preprocessor.loads(run.recipe.read_text()).of_outputs()
    config = run.config_for_loading()
    legacy = run.facts().get("format", 3) < _READS_AS_TODAY  # A run without this key is that old.
    data_keys = config.data.options()
    options = replace(
        preprocessor.rules.options(id_, legacy=legacy),
        exclude=(),
        header="optional",
        encoding=encoding or data_keys.get("encoding"),
    )
    raw, ids = _read(table, preprocessor, data_keys.get("decimal"), options)
    module = _load_model(run, config, preprocessor, round_)

    rows = np.arange(len(raw.target.values))
    rows_at_once = max(1, _ENCODED_CELLS // len(preprocessor.columns))
    outputs = []
    with torch.no_grad():
        for start in range(0, len(rows), rows_at_once):
            x = torch.from_numpy(preprocessor.x(raw, rows[start : start + rows_at_once]))
            outputs += [module(batch) for batch in torch.split(x, _BATCH_SIZE)]
    if preprocessor.plain and config.training.loss == "bce":
        outputs = [logits.sigmoid() for logits in outputs]
    predictions = to_predictions(torch.cat(outputs), preprocessor)
    is_empty_row = np.all([column.gaps for column in raw.features], 0)
    predictions.values[is_empty_row] = np.nan
    return replace(predictions, remarks=(*raw.remarks, *_warnings(table, raw, preprocessor)), ids=ids)


def _read(
    path: Path, recipe: Preprocessor, decimal: str | None, options: ReadOptions
) -> tuple[RawTable, tuple[str, ...]]:
    """Read a new table's features and ids. A file without a header may lack the target's column."""
    known = {feature.name: feature.known for feature in recipe.features}
    names = [*known]

    def read(options: ReadOptions) -> tuple[RawTable, tuple[str, ...]]:
        # The reader needs a target, which a new table may lack, so the last feature stands in.
        raw = open_table(path, names[-1], names, decimal, known, blank_rows=True, options=options)
        return raw, () if raw.ids is None else _written_ids(path, raw.ids, decimal, options)

    try:
        return read(options)
    except DataError:
        # Try again without the targets among the declared names. If that fails too, raise the first error.
        targets = {column_key(target.name) for target in recipe.targets}
        if columns := [name for name in options.columns if column_key(name) not in targets]:
            with suppress(DataError):
                return read(replace(options, columns=columns))
        raise


def _written_ids(path: Path, ids: RawColumn, decimal: str | None, options: ReadOptions) -> tuple[str, ...]:
    """Return each row's id as it is written, even if it looks like a missing value, as NA does."""
    written = [ids.words[code] if code >= 0 else "" for code in ids.values.astype(np.int64).tolist()]
    if ids.gaps.any():
        columns, _ = open_columns(path, ids.name, [ids.name], decimal, options, blank_rows=True)
        cells = columns.content.column(0).to_pylist()
        written = [
            row_id or (cell if isinstance(cell, str) else "")
            for row_id, cell in zip(written, cells, strict=True)
        ]
    return tuple(written)


def _warnings(path: Path, raw: RawTable, recipe: Preprocessor) -> list[str]:
    """Return the warnings about a new table whose values differ from those of the training."""
    numbers = [column.values if column.kind == "number" else None for column in raw.features]
    profile = Profile.of(numbers, np.arange(len(raw.target.values)))
    codes = missing_codes([column.name for column in raw.features], numbers, profile)
    return [*abridged([*recipe.strange(raw)]), *warning_lines(path.stem, codes)]


def _load_model(run: RunDir, config: Config, recipe: Preprocessor, round_: str | None) -> nn.Module:
    """Build the run's model for two dummy samples of the preprocessed shape, and load its checkpoint."""
    y = np.zeros((2, len(recipe.targets)), np.int64 if recipe.task == "classification" else np.float32)
    sample = ArraySource(np.zeros((2, len(recipe.columns)), np.float32), y if recipe.more else y[:, 0])
    dataset = data.Dataset("table", sample, sample, recipe.classes)
    search_first(config.pythonpath)
    model, _ = make_model(config, dataset, solo(), torch.device("cpu"), None)
    _, state = open_checkpoint(run.path, round_, read_model)
    assert state is not None
    model.module.load_state_dict(state)
    return model.module.eval()


def to_predictions(outputs: Tensor, recipe: Preprocessor) -> Predictions:
    """Convert a model's outputs (n, ...) to class probabilities, or to values in the target's units."""
    targets = recipe.targets
    outputs = outputs.double()
    if recipe.task == "regression":
        mean = torch.tensor([target.mean for target in targets], dtype=torch.float64)
        std = torch.tensor([target.deviation for target in targets], dtype=torch.float64)
        values = outputs.reshape(len(outputs), -1) * std + mean
        return Predictions(tuple(target.name for target in targets), values.numpy())
    if recipe.more:  # Several binary targets, with one logit each.
        return Predictions(
            tuple(f"p({target.name}: {target.words[1]})" for target in targets), outputs.sigmoid().numpy()
        )
    classes = recipe.target.words
    return Predictions(tuple(f"p({name})" for name in classes), outputs.softmax(1).numpy(), classes)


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

    def line(row: str, values: Array) -> list[str]:
        is_empty = np.isnan(values[0])
        likeliest: list[str] = []
        if classes:
            likeliest = ["" if is_empty else escape_formula(classes[int(values.argmax())])]
        name = row if _PLAIN_ID.fullmatch(row) else escape_formula(row)
        return [name, *likeliest, *("" if is_empty else f"{value:.6g}" for value in values)]

    header = [id_ or "row"]
    if classes:
        header.append("prediction")
    header += scores.names
    ids = scores.ids or map(str, range(1, len(scores.values) + 1))
    write_csv(output, header, (line(*pair) for pair in zip(ids, scores.values, strict=True)))
