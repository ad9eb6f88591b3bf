"""Refuses the data of a new run if its model or its scores would be wrong.

Reading the data only finds these cases, because a stored run must still resume on them.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Final

import numpy as np

from hpc_fl.config import Config
from hpc_fl.config.accept import TEST_ROWS_IN_TRAINING, how_to_accept
from hpc_fl.config.data import Files
from hpc_fl.data import Dataset, LocalData
from hpc_fl.data.source import Source, are_sparse, target_labels
from hpc_fl.engine.addons.data_hooks import data_hooks
from hpc_fl.engine.plan.data.data_privacy import is_private
from hpc_fl.errors import DataError

LOSSES_OF_NUMBERS: Final = ("mse", "bce")
"""The losses that take an integer target as a number, and not as the index of an output."""
_UNSEEN_CLASSES: Final = 100
"""The number of classes that count as plausible if they cannot be counted, however few rows there are."""


def require_usable_data(config: Config, opened: Dataset | LocalData, *, own_model: bool) -> None:
    """Raise DataError if this rank's data do not suit a new run. Nothing about them has been sent yet."""
    reads_files = isinstance(opened, LocalData) and opened.files
    if reads_files and isinstance(config.data, Files) and not config.data.local:
        data_hooks().require_site_is_no_column(config.data)
    _require_clean_split(config, opened)
    is_plain_table = isinstance(opened, LocalData) and opened.plain is not None  # Its codes get numbers.
    if not own_model and not is_plain_table:
        require_dense_labels(config, opened)


def _require_clean_split(config: Config, opened: Dataset | LocalData) -> None:
    """Raise DataError if the run would hold out rows on whose people or text it also trains."""
    if isinstance(opened, LocalData):
        found = opened.unprepared() if opened.waits and opened.unprepared is not None else opened
        if found.repeated_identifier:
            raise DataError(found.repeated_identifier)
    elif opened.test_overlap and TEST_ROWS_IN_TRAINING not in config.accept:
        advice = how_to_accept(TEST_ROWS_IN_TRAINING, config.accept)
        raise DataError(f"{opened.name}: {opened.test_overlap} {advice}")


def require_dense_labels(config: Config, opened: Dataset | LocalData) -> None:
    """Raise DataError if a built-in model would get an output for every number up to a sparse class code."""
    if isinstance(opened, LocalData) and opened.named is not None and opened.named.sizes is not None:
        opened = opened.named.open(opened.named.names)  # These parties are open already.
    advice = opened.provenance.class_advice
    if not advice or not opened.classes or config.training.loss in LOSSES_OF_NUMBERS:
        return

    sources = [*chain(*sources_of(opened))]
    labels = [values for source in sources if (values := target_labels(source)) is not None]
    # Integer inputs are tokens, whose vocabulary the classes must cover.
    if not labels or sources[0].rows(np.empty(0, np.int64))[0].dtype.kind != "f":
        return
    all_labels = np.concatenate(labels)
    distinct = len(np.unique(all_labels))
    plausible = distinct
    if config.data.local or is_private(config):  # Other sites have labels too, and noise must hide these.
        plausible = max(len(all_labels), _UNSEEN_CLASSES)
    if are_sparse(opened.classes - 1, plausible):
        raise DataError(
            f"{opened.name}: the target has {distinct} labels up to {opened.classes - 1}, so the model would "
            f"get {opened.classes:,} outputs. If the labels are codes, number them 0, 1, 2, ... If there are "
            f"so many classes, {advice}."
        )


def sources_of(opened: Dataset | LocalData) -> tuple[Sequence[Source], Sequence[Source]]:
    """Return the sources of the training samples, and those of the test samples."""
    if isinstance(opened, Dataset):
        return [opened.train], [opened.test]
    tests = [*(party.held_out for party in opened.parties.values()), opened.test]
    return [party.train for party in opened.parties.values()], [test for test in tests if test is not None]
