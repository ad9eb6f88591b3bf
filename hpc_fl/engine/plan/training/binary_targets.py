"""Finds float targets that are all 0 or 1, which may be binary labels or the values of a regression."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from itertools import chain
from math import ceil
from typing import Final

import numpy as np
from torch import Tensor

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import MODEL_CALL
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.data.source import Int64Array, has_coded_labels
from hpc_fl.data.stores.on_demand import store_of
from hpc_fl.data.stores.parties import PartyStore, Request
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.plan.data.data_privacy import is_private
from hpc_fl.engine.trials.forward import TrialResult
from hpc_fl.errors import DataError
from hpc_fl.training.objectives.losses import LOSSES, Loss

_log = logging.getLogger(__name__)
_READ_SAMPLES: Final = 1024
"""The most samples of a rank, and of the shared test set, that are read on demand."""
_READ_PARTIES: Final = 100
_BATCH: Final = 32
_BINARY: Final = {"0", "1"}
_ADVICE: Final = (
    "Set training.loss=bce for binary labels, cross_entropy for logits of one-hot classes, or mse for a "
    "regression."
)


def binary_target_faults(
    config: Config, trial: TrialResult, loss: Loss, parties: Parties, transport: Transport
) -> Iterator[str]:
    """Yield a sentence if ``auto`` would fit the targets 0 and 1 of all ranks by squared error (collective).

    If nothing about the training samples may be sent or revealed, only the shared test set counts.
    """
    is_declared = getattr(config.data, "task", None) == "regression"
    if config.training.loss != "auto" or loss is not LOSSES["mse"] or is_declared:
        return
    if parties.recipe is not None or parties.linked is not None:  # The table's task says what it holds.
        return
    if has_coded_labels(parties.dataset.train):
        return

    batch_size = min(config.training.batch_size or _BATCH, _BATCH)
    store = parties.judged if parties.store.sequential else parties.store  # Reading would advance a stream.
    # The trial's targets spare most regressions any reading.
    own_targets = chain([trial.targets], _targets_of_parties(store, batch_size))
    test_targets = _test_targets(parties, batch_size)
    has_secrets = transport.size > 1 and (config.data.local or config.exchange.secure is not None)
    if has_secrets or is_private(config):
        values = _kinds_of_values(test_targets)
        if parties.test is None and not is_private(config) and _kinds_of_values(own_targets) == _BINARY:
            _log.warning(f"warning: this rank's targets are all 0 or 1, and the loss is mse. {_ADVICE}")
    else:
        own_values = sorted(_kinds_of_values(chain(own_targets, test_targets)))
        values = set().union(*allgather_json(declare(transport, MODEL_CALL), own_values))
    if values == _BINARY:
        yield f"training.loss: auto cannot choose, because the targets are floats, and all 0 or 1. {_ADVICE}"


def _kinds_of_values(batches: Iterable[Tensor | None]) -> set[str]:
    """Return which of "0" and "1" the targets hold, or "other" as soon as they hold anything else."""
    kinds = set()
    try:
        for targets in batches:
            if targets is None or ((targets != 0) & (targets != 1)).any():
                return {"other"}
            kinds |= {str(value) for value in (0, 1) if (targets == value).any()}
    except DataError:  # Training reports a bad sample, along with its party.
        pass
    return kinds


def _targets_of_parties(store: PartyStore, batch_size: int) -> Iterator[Tensor | None]:
    """Yield all targets if they are in memory, and otherwise those of evenly spaced samples."""
    if store.whole:
        yield store.y
        return
    parties = [party for party in store.party_ids[:_READ_PARTIES] if store.samples(party)]
    for party in parties:
        for rows in _spaced_rows(store.samples(party), _READ_SAMPLES // len(parties), batch_size):
            (batch,) = store.batches([Request(party, rows, key=0)])
            yield batch.targets


def _test_targets(parties: Parties, batch_size: int) -> Iterator[Tensor | None]:
    if parties.test is None:
        return
    for rows in _spaced_rows(len(parties.test), _READ_SAMPLES, batch_size):
        yield from _targets_of_parties(store_of(parties.test, rows, parties.store.device), batch_size)


def _spaced_rows(samples: int, most: int, batch_size: int) -> list[Int64Array]:
    rows = np.linspace(0, samples - 1, min(samples, most)).round().astype(np.int64)
    return np.array_split(rows, ceil(len(rows) / batch_size))
