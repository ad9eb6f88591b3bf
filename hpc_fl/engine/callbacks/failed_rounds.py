"""Ends a run whose rounds no longer change the model."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice
from typing import Any, Final

from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.exchange import ExchangeResult
from hpc_fl.training.rounding import FLOAT32_ADVICE

_CHECKED_PARTIES: Final = 8
_CHECKED_BATCHES: Final = 256
_BATCH: Final = 32
"""The search for NaN reads no more than this, because samples may be decoded on demand."""


@dataclass(eq=False)
class FailedRoundLimit(Callback):
    """Fails the run after ``limit`` consecutive rounds in which no update counted.

    A round with an empty cohort, which Poisson sampling may draw, is not a failure.

    Attributes:
        store: The hosted parties' samples, if the error may say that they hold NaN.
        uses_float16: Returns whether the model has been trained with float16 weights.
    """

    may_run_late = True

    limit: int
    failed: int = 0
    store: PartyStore | None = field(default=None, kw_only=True)
    uses_float16: Callable[[], bool] = field(default=lambda: False, kw_only=True)

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        if self.failed < self.limit:  # Gossip may have run further rounds before the failure is known.
            if result.changes or result.is_weightless:
                self.failed = 0
            elif cohort or result.refused:
                self.failed += 1

    def checkpoint_meta(self) -> Mapping[str, Any]:
        # A run that has failed gets all its attempts again when it is resumed.
        return {"failed rounds": self.failed} if 0 < self.failed < self.limit else {}

    def restore_meta(self, meta: Mapping[str, Any]) -> None:
        self.failed = min(meta.get("failed rounds", 0), self.limit - 1)

    def failure(self) -> str | None:
        if self.failed < self.limit:
            return None
        failure = f"no party's update counted in {self.failed} rounds in a row, and the model did not change."
        if self._part_with_nan is not None:
            return (
                f"{failure} The parties' {self._part_with_nan} hold NaN. Remove or fill the missing values, "
                "or mask them in your own loss."
            )
        if self.uses_float16():
            failure += f" The weights are float16, in which updates are often not finite. {FLOAT32_ADVICE}"
        return (
            f"{failure} See the warnings above. If updates are not finite, lower training.optimizer.lr or "
            "set training.clip_norm. If none arrived in time, raise cohort.within. max_failed_rounds sets "
            "how many rounds may fail."
        )

    @cached_property
    def _part_with_nan(self) -> str | None:
        """The part of the samples, "targets" or "inputs", in which each of the first parties has a NaN."""
        store = self.store
        if store is None or store.sequential:
            return None
        parties = [party for party, count in zip(store.party_ids, store.counts, strict=True) if count]
        parts = [_parts_with_nan(store, party) for party in parties[:_CHECKED_PARTIES]]
        for part in ("targets", "inputs"):
            if parts and all(part in of_party for of_party in parts):
                return part
        return None


def _parts_with_nan(store: PartyStore, party: int) -> set[str]:
    parts = set[str]()
    with suppress(Exception):  # The run has failed already, and keeps its error.
        for _, batch in islice(store.scan([party], _BATCH), _CHECKED_BATCHES):
            if batch.targets is not None and batch.targets.isnan().any():
                parts.add("targets")
            if any(tensor.isnan().any() for tensor in replace(batch, targets=None).tensors()):
                parts.add("inputs")
    return parts
