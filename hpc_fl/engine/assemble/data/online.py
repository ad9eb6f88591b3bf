"""Data that arrive during a run: files that grow, and streams that are drawn again."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch

from hpc_fl import data
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.data.fingerprint import layout
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.assemble.data.party_data import make_parties
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.errors import DataError, MissingDataError
from hpc_fl.privacy.record import PrivacyRecord
from hpc_fl.training.cohort import Cohort


@dataclass(frozen=True)
class Online:
    """Reads the data again every ``data.online`` rounds.

    The shared test set stays that of the first reading, so that scores can be compared.

    Attributes:
        config: The run's configuration.
        read: Returns the data as they are before a round.
        parties: The run's parties, whose samples are replaced.
        transport: The ranks that host parties.
        device: The device of the samples.
        cohort_for: Returns the cohort rule for new numbers of samples. Under noise its draws must be secret.
        record: The privacy record, which notes if a later reading voids the run's epsilon.
    """

    config: Config
    read: Callable[[int], data.Dataset | data.LocalData]
    parties: Parties
    transport: Transport
    device: torch.device
    cohort_for: Callable[[Int64Array], Cohort]
    record: PrivacyRecord

    def __call__(self, round_: int) -> Cohort | None:
        """Read the data if that is due before round ``round_``, counted from 0. Every rank must call this.

        Returns:
            The cohort rule for the new data, or None if nothing was read.

        Raises:
            DataError: If the data have other parties, columns or classes than at the start.
        """
        every = self.config.data.online
        if every is None or not round_ or round_ % every:
            return None
        return self._reload(round_)

    def resumed(self, round_: int) -> Cohort | None:
        """Repeat the last reading of a run that resumes before round ``round_``; see :meth:`__call__`."""
        every = self.config.data.online
        # Nothing is to repeat before the first reload, or if the coming round reloads the data anyway.
        if every is None or round_ < every or not round_ % every:
            return None
        return self._reload(round_ - round_ % every)

    def _reload(self, round_: int) -> Cohort:
        parties = self.parties
        try:
            opened = self.read(round_)
        except MissingDataError as error:  # The run has trained on these files, so its input was valid.
            raise DataError(str(error)) from error
        before = ResumeInfo(parties.recipe, legacy_split=parties.legacy_split, resumed=True)
        ignored_rows = parties.stores is not None and parties.stores.ignores_rows
        reloaded = make_parties(
            self.config, opened, self.transport, self.device, parties.placement, before, parties.stores
        )

        # The parties, their placement and the samples' shapes must be equal in both readings.
        layouts = [
            (
                reading.store.names or len(reading.sizes),
                [tuple(ids) for ids in reading.placement],
                layout(reading.dataset.train),
            )
            for reading in (parties, reloaded)
        ]
        if layouts[0] != layouts[1] or (reloaded.dataset.classes or 0) > (parties.dataset.classes or 0):
            raise DataError(
                f"{reloaded.dataset.name}: the data read before round {round_ + 1} (data.online) have other "
                "parties, columns or classes than at the start; the model cannot take them: begin a new run"
            )

        has_new_ignored_rows = parties.stores is not None and parties.stores.ignores_rows > ignored_rows
        if has_new_ignored_rows and self.config.training.ignore_label is None:
            raise DataError(
                f"{reloaded.dataset.name}: the data read before round {round_ + 1} (data.online) are the "
                "first with the label -100. Resume the run, whose loss then leaves these samples out."
            )

        for reason in reloaded.unbounded:
            self.record.no_bound(reason)
        parties.become(reloaded)
        parties.start()
        return self.cohort_for(parties.sizes)
