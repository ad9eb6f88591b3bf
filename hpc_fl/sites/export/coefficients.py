"""The coefficients of a linear model that was trained on tables, with the names of their columns."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import numpy as np
from torch import Tensor

from hpc_fl.core.spreadsheets import escape_formula, write_csv
from hpc_fl.engine.rundir import GIVEN, RunDir
from hpc_fl.errors import ConfigError
from hpc_fl.tables import Preprocessor
from hpc_fl.tables.preprocessing.profile import Floats


def write_coefficients(run: RunDir, state: Mapping[str, Tensor], output: Path) -> Path:
    """Write one CSV line for each outcome and input of a logistic or linear regression.

    A coefficient is a change in the log odds against the first class, or in the target's unit. The column
    ``standardised`` refers to the model's inputs, and ``per_unit`` to the table's own numbers and days.

    Args:
        run: The run's folder.
        state: The model's state dict.
        output: The file to write.

    Returns:
        ``output``.

    Raises:
        ConfigError: If the model is not linear, or was not trained on preprocessed tables.
    """
    if not run.recipe.exists() or run.facts()[GIVEN] or run.kept_config().model.name != "logistic":
        raise ConfigError(
            f"--format csv: {run.path} has no named coefficients, which need model=logistic on tables with "
            "data.prepare=auto or data.ranges; export the weights as safetensors"
        )
    preprocessor = Preprocessor.loads(run.recipe.read_text()).of_outputs()
    by_kind = {name.rpartition(".")[2]: tensor.double().numpy() for name, tensor in state.items()}
    outcomes, weights = _by_outcome(preprocessor, np.column_stack([by_kind["bias"], by_kind["weight"]]))

    # The (mean, divisor) of the intercept and of each input. A feature's further columns are indicators.
    scaling = [(0.0, 1.0)]
    for feature in preprocessor.features:
        scaling += [(feature.mean, feature.deviation), *[(0.0, 1.0)] * (len(feature.columns) - 1)]
    means, divisors = np.array(scaling).T
    # b + w (x - mean) / divisor = (b - w mean / divisor) + (w / divisor) x
    per_unit = weights / divisors
    per_unit[:, 0] -= per_unit @ means

    lines = (
        [escape_formula(outcome), escape_formula(name), f"{scaled:.6g}", f"{unscaled:.6g}"]
        for outcome, *rows in zip(outcomes, weights, per_unit, strict=True)
        for name, scaled, unscaled in zip(("(intercept)", *preprocessor.columns), *rows, strict=True)
    )
    write_csv(output, ["outcome", "input", "standardised", "per_unit"], lines)
    return output


def _by_outcome(recipe: Preprocessor, weights: Floats) -> tuple[list[str], Floats]:
    """Name the rows of ``weights`` (outputs, 1 + inputs), and convert them to log odds or targets' units."""
    targets = recipe.targets
    if recipe.task == "regression":
        weights = weights * [[target.deviation] for target in targets]
        weights[:, 0] += [target.mean for target in targets]
        return [target.name for target in targets], weights
    if recipe.more:  # Several binary targets, whose outputs are log odds already.
        return [f"{target.name}: {target.words[1]}" for target in targets], weights
    # Under a softmax, the log odds against the first class are the difference of two outputs.
    return [f"{recipe.target.name}: {word}" for word in recipe.target.words[1:]], weights[1:] - weights[0]
