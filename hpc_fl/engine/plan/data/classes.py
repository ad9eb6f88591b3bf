"""Decides which row labels are classes. Only the run knows the label that is ignored."""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from functools import partial

import numpy as np

from hpc_fl.config import Config
from hpc_fl.data import Dataset, LocalData, LocalParty
from hpc_fl.data.provenance import Provenance, of_inferred_classes
from hpc_fl.data.source import (
    ArraySource,
    BatchSource,
    Int64Array,
    Source,
    are_sparse,
    label_refusal,
    target_labels,
)
from hpc_fl.engine.plan.data.refusals import LOSSES_OF_NUMBERS, sources_of
from hpc_fl.errors import DataError
from hpc_fl.training.objectives.losses import IGNORED


def with_classes[Data: Dataset | LocalData](config: Config, opened: Data, *, own_model: bool) -> Data:
    """Return the data with ignored rows allowed, and with a number of classes that does not count them.

    Raises:
        DataError: If a label is neither one of the declared classes nor ignored.
    """
    if isinstance(opened, LocalData) and (named := opened.named) is not None:
        decide = partial(with_classes, config, own_model=own_model)
        return replace(opened, named=replace(named, open=lambda names: decide(named.open(names))))

    ignored = [IGNORED] if config.training.ignore_label is None else [IGNORED, config.training.ignore_label]
    _require_declared_labels(opened, ignored)
    takes_any_labels = not config.calls_model and config.training.batches == "loader"
    if takes_any_labels or config.training.loss in LOSSES_OF_NUMBERS:
        return opened

    allowed = opened if config.training.loss == "hinge" else _with_rows_allowed(opened, ignored)
    flips_labels = config.attack is not None and config.attack.name == "label_flip"
    needs_number = not own_model or config.training.balance_classes or flips_labels
    is_missing = opened.classes is None and (needs_number or allowed is not opened)
    counts_ignored = bool(opened.provenance.class_advice) and (opened.classes or 0) - 1 in ignored
    if not (is_missing or counts_ignored):
        return allowed

    training, tests = sources_of(allowed)
    counts = [_class_count(source, ignored) for source in training]
    if not counts or None in counts:
        return allowed
    in_tests = max((_class_count(source, ignored) or 0 for source in tests), default=0)
    classes = max(in_tests, *filter(None, counts), 1)
    if counts_ignored and not own_model and not are_sparse((opened.classes or 0) - 1, classes):
        return allowed  # A built-in model may have a few outputs that it never learns.
    advice = opened.provenance.class_advice or "pass classes to from_arrays or from_torch"
    inferred = of_inferred_classes(classes, in_tests, advice)
    return replace(allowed, classes=classes, provenance=Provenance.combined([opened.provenance, inferred]))


def _require_declared_labels(opened: Dataset | LocalData, ignored: list[int]) -> None:
    """Refuse the one label beyond the classes that a data set accepts, unless the run ignores it."""
    if opened.classes is None:
        return
    for part, sources in zip(("train", "test"), sources_of(opened), strict=True):
        for source in sources:
            labels = _integer_targets(source) if label_refusal(source) else target_labels(source)
            top = -1 if labels is None else labels.max(initial=-1)
            if top >= opened.classes and top not in ignored:
                raise DataError(
                    f"{opened.name}: label {top} in {part}, but classes is {opened.classes}: use "
                    f"0..classes-1. If it marks rows that do not count, set training.ignore_label={top}."
                )


def _with_rows_allowed[Data: Dataset | LocalData](opened: Data, ignored: list[int]) -> Data:
    """Lift the refusal of negative labels that are all ignored. Return ``opened`` itself if there is none."""

    def allow(source: Source) -> Source:
        if label_refusal(source) is None or (labels := _integer_targets(source)) is None:
            return source
        if not np.isin(labels[labels < 0], ignored).all():
            return source
        assert isinstance(source, ArraySource | BatchSource)
        allowed = copy(source)
        allowed.label_refusal = None
        allowed.ignores_rows = True
        return allowed

    training, tests = sources_of(opened)
    if not any(map(label_refusal, [*training, *tests])):
        return opened
    if isinstance(opened, Dataset):
        return replace(opened, train=allow(opened.train), test=allow(opened.test))
    parties = {}
    for name, party in opened.parties.items():
        held_out = None if party.held_out is None else allow(party.held_out)
        parties[name] = LocalParty(allow(party.train), held_out, party.columns)
    return replace(opened, parties=parties, test=None if opened.test is None else allow(opened.test))


def _integer_targets(source: Source) -> Int64Array | None:
    return source.integer_targets() if isinstance(source, ArraySource | BatchSource) else None


def _class_count(source: Source, ignored: list[int]) -> int | None:
    """Return one more than the largest label that is not ignored, or None if the labels are no classes."""
    labels = _integer_targets(source)
    if labels is None or (counted := labels[~np.isin(labels, ignored)]).min(initial=0) < 0:
        return None
    return int(counted.max(initial=-1)) + 1
