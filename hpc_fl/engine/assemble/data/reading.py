"""Opens the data that a configuration names."""

from __future__ import annotations

import numpy as np

from hpc_fl import data
from hpc_fl.config import Config
from hpc_fl.data.local import FirstReading
from hpc_fl.engine.plan.components import component
from hpc_fl.engine.plan.data.data_privacy import split_rule
from hpc_fl.engine.plan.data.resume_info import NEW_RUN, ResumeInfo


def read_data(
    config: Config, round_: int = 0, *, before: ResumeInfo = NEW_RUN
) -> data.Dataset | data.LocalData:
    """Open the configured data on this rank. Rows are read only when they are needed.

    Args:
        config: The run's configuration.
        round_: The number of finished rounds, for data that change under ``data.online``.
        before: A resumed run keeps the split, the features and the reading of cells with which it began.

    Returns:
        One data set for all parties, or this rank's own parties.
    """
    began = FirstReading(
        before.recipe, before.legacy_split, before.blank_merged_cells, before.mixed_encodings
    )
    factory = component(
        config.data,
        "data",
        data,
        seed=config.seed,
        round_=round_,
        run_config=config,
        grows=bool(config.data.online),
        split=split_rule(config, legacy=before.legacy_split),
        numeric_answers=not before.drops_numeric_answers,
        mixed_encodings=before.mixed_encodings,
        began=began if before.resumed else None,
        splits_again=config.evaluate.holdout is not None,
        hides_parties=config.exchange.secure is not None,
    )
    return data.function(factory.func, factory.keywords)


def empty_batch(dataset: data.Dataset) -> tuple[data.source.Array, data.source.Array]:
    """Return empty inputs (0, *shape) and targets (0, *target), which show the data's shapes and dtypes."""
    return dataset.train.rows(np.empty(0, np.int64))


def make_dataset(config: Config) -> data.Dataset:
    """Return the configured data as one data set that can be partitioned over the parties."""
    return data.as_dataset(read_data(config))
