"""The store whose samples are read batch by batch.

A memory map is read on demand if a host's part exceeds both 256 MiB and half of its free memory. So is a
source of your own in an ``hpc_fl.Dataset``: any object with ``__len__``, ``shape``, ``labels``, ``groups``
and ``rows(indices)``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from dataclasses import replace
from typing import NoReturn, Self

import numpy as np
import torch

from hpc_fl.data.batch import Batch
from hpc_fl.data.loading.loader import LoadedSource, Loader
from hpc_fl.data.loading.reading import Job, read_example
from hpc_fl.data.source import BatchSource, Int64Array, Source, is_lazy, target_labels
from hpc_fl.data.stores.parties import PartyStore, Request, require_samples_fit
from hpc_fl.errors import DataError

Locate = Callable[[int], tuple[LoadedSource, Int64Array | None]]
"""Returns the source of a party that has samples, and the party's rows in it, or None for all rows."""

Alter = Callable[[int, Batch], Batch]
"""Changes a party's batch after it was read."""


class OnDemandStore(PartyStore):
    """The samples of one rank's parties, of which only the requested batches are ever in memory.

    ``x``, ``y`` and ``store[party]`` raise DataError, so that no consumer reads everything by accident.

    Args:
        loader: Reads the batches.
        locate: Finds each party's samples.
        party_ids: The hosted parties.
        counts: Each party's number of samples.
        names: The names of all parties of the run by id, if they have names.
        device: The device of the batches.
        collated: See :attr:`PartyStore.collated`.
        held_out: Whether the samples are test samples.
        owner: The name by which errors call the only party, if it stands for a shared test set.
    """

    on_demand = True
    _unmixed = False

    def __init__(
        self,
        loader: Loader,
        locate: Locate,
        party_ids: Sequence[int],
        counts: Sequence[int] | Int64Array,
        names: Sequence[str] = (),
        *,
        device: torch.device,
        collated: bool,
        held_out: bool = False,
        owner: str = "",
    ) -> None:
        self._set_parties(party_ids, counts, names, held_out=held_out)
        self._loader = loader
        self._locate = locate
        self._device = device
        self._owner = owner
        self.collated = collated
        self._alterations: tuple[Alter, ...] = ()
        self._relabel: Callable[[int, torch.Tensor], torch.Tensor] = lambda _, targets: targets

    @property
    def x(self) -> torch.Tensor:  # type: ignore[override]
        _no_tensors()

    @property
    def y(self) -> torch.Tensor:  # type: ignore[override]
        _no_tensors()

    @property
    def whole(self) -> bool:
        return False

    @property
    def device(self) -> torch.device:
        return self._device

    def of(self, party_ids: Sequence[int]) -> Self:
        return self

    def to(self, device: torch.device | str) -> Self:
        moved = copy(self)
        moved._device = torch.device(device)
        return moved

    def unmixed(self) -> Self:
        """Return a store that reads its batches from :meth:`BatchSource.unmixed`."""
        scored = copy(self)
        scored._unmixed = True
        return scored

    def altered(self, alter: Alter) -> Self:
        """Return a store that applies ``alter`` to each batch, on the store's device."""
        changed = copy(self)
        changed._alterations = (*self._alterations, alter)
        return changed

    def relabelled(self, relabel: Callable[[int, torch.Tensor], torch.Tensor]) -> Self:
        def alter(party: int, batch: Batch) -> Batch:
            if batch.targets is None:
                raise DataError(f"{self._name(party)}: the batches have no targets that could be changed")
            changed = replace(batch, targets=relabel(party, batch.targets))
            return changed.with_host_targets(lambda: relabel(party, batch.host_targets()))

        changed = self.altered(alter)
        changed._relabel = relabel
        return changed

    def subset(self, rows_of: Callable[[int, int], Int64Array]) -> Self:
        counts = zip(self.party_ids, self.counts.tolist(), strict=True)
        rows = {party: rows_of(party, count) for party, count in counts}

        def locate(party: int) -> tuple[LoadedSource, Int64Array]:
            loaded, party_rows = self._locate(party)
            return loaded, rows[party] if party_rows is None else party_rows[rows[party]]

        store = copy(self)
        store._locate = locate
        store._set_parties(self.party_ids, list(map(len, rows.values())), self.names, held_out=self.held_out)
        return store

    def batches(self, requests: Iterable[Request]) -> Iterator[Batch]:
        for job, batch in self._loader.read(self._jobs(requests)):
            yield self._deliver(job.party, batch)

    def labels(self, party_id: int) -> Int64Array | None:
        if not self.samples(party_id):
            return np.empty(0, np.int64)
        loaded, rows = self._locate(party_id)
        source = loaded.source
        labels = target_labels(source)
        if labels is None and isinstance(source, BatchSource) and not source.labels_are_targets:
            labels = source.integer_targets()
        if labels is None:
            return None
        return self._relabel(party_id, torch.tensor(labels if rows is None else labels[rows])).numpy()

    def repeats(self, party_id: int) -> bool:
        return not self.samples(party_id) or not is_lazy(self._locate(party_id)[0].source)

    def _jobs(self, requests: Iterable[Request]) -> Iterator[Job]:
        """Turn requests for a party's own rows into the loader's jobs, whose rows index a source."""
        located = None
        for party, rows, seed in requests:
            if party != located:
                self.extents([party])  # Raises if the party is not hosted here.
                located = party
                loaded, party_rows = self._locate(party)
                owner = self._name(party)
            source_rows = rows if party_rows is None else party_rows[rows]
            yield Job(loaded.number, source_rows, seed, party, owner, self._as_loader, self._unmixed)

    def _deliver(self, party: int, batch: Batch) -> Batch:
        """Move a batch to the store's device, keeping its targets on the host too, and alter it."""
        if self._device.type != "cpu":
            batch = batch.to(self._device).with_host_targets(batch.host_targets)
        for alter in self._alterations:
            batch = alter(party, batch)
        return batch

    def _name(self, party: int) -> str:
        return self._owner or f"party {self.name_of(party)}"


def store_of(source: Source, rows: Int64Array, device: torch.device) -> PartyStore:
    """Return a store whose only party, 0, has these rows of a shared test set.

    The store is on demand if the run reads the source through its loader, and nothing is read until then.
    """
    if isinstance(source, BatchSource):
        source = Loader(device=device).add(source)
    if not isinstance(source, LoadedSource):
        require_samples_fit(source, len(rows))
        x, y = (torch.from_numpy(part).to(device) for part in source.rows(rows))
        store = PartyStore(x, y, party_ids=(0,), counts=[len(rows)], held_out=True)
        store.origin = lambda _, batch_rows: (source, rows[batch_rows])
        return store
    located = source, rows
    return OnDemandStore(
        source.loader,
        locate=lambda _: located,
        party_ids=(0,),
        counts=[len(rows)],
        device=device,
        collated=isinstance(source.source, BatchSource),
        held_out=True,
        owner="the shared test set",
    )


def example_of(source: Source, count: int, device: torch.device) -> Batch:
    """Return a batch of exactly ``count`` samples on ``device``, read in this process, to check a model."""
    return read_example(source.source if isinstance(source, LoadedSource) else source, count).to(device)


def column_mask(columns: Sequence[Int64Array]) -> Alter:
    """Return the alteration of a partition by features, which zeroes the other parties' features."""

    def mask(party: int, batch: Batch) -> Batch:
        assert isinstance(batch.inputs, torch.Tensor)
        flat = batch.inputs.flatten(1)
        if flat.shape[1] != width:
            raise DataError(
                f"partition: features needs inputs of one size, but party {party} has a batch with "
                f"{flat.shape[1]} features instead of {width}. Pad the samples, or use another partition."
            )
        party_columns = torch.from_numpy(columns[party]).to(flat.device)
        masked = torch.zeros_like(flat)
        masked[:, party_columns] = flat[:, party_columns]
        return replace(batch, inputs=masked.view(batch.inputs.shape))

    width = sum(map(len, columns))  # Each feature belongs to exactly one party.
    return mask


def _no_tensors() -> NoReturn:
    raise DataError(
        "the samples are read on demand, but an option of this run asked for all of them as one tensor. Pass "
        "on_demand=False to from_torch or LoaderOptions if they fit into memory."
    )
