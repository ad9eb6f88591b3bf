"""Decides whether a run keeps samples in memory or reads them on demand, and builds the stores."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from enum import IntEnum
from math import prod
from typing import Final, Literal

import numpy as np
import torch

from hpc_fl import data
from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.compatibility.batches import options_changing_batches
from hpc_fl.core.rng import key
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.data.loader_form import forms_of
from hpc_fl.data.loading.loader import Loader
from hpc_fl.data.source import (
    BatchSource,
    has_flat_targets,
    ignores_rows,
    is_lazy,
    label_refusal,
    mapped_bytes,
    overlap_bytes,
)
from hpc_fl.data.stores.on_demand import OnDemandStore, column_mask
from hpc_fl.data.stores.streams import StreamSource, StreamStore
from hpc_fl.engine.plan.cohort import make_cohort
from hpc_fl.engine.plan.components import Components
from hpc_fl.engine.plan.data.in_memory import options_needing_random_access, options_needing_tensors
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.parallel.capacity import free_bytes
from hpc_fl.strategies import Strategy
from hpc_fl.training.seeding import Stream

_IN_MEMORY_BYTES: Final = 256 << 20
"""Arrays of up to this many bytes in total stay in memory, whatever the cohort."""
_LAZY_COHORT_RATIO: Final = 20
"""Larger arrays are read party by party if a round needs less than one party in this many."""
_MAPPED_SHARE: Final = 0.5
"""Memory maps are read on demand if a host's part of them exceeds this share of its free memory."""
_OVERLAP_BYTES: Final = 16 << 20
"""Overlapping windows of text are cut on demand if all of them together would take more than this."""
_CPU: Final = torch.device("cpu")
_TWO_TARGET_SHAPES: Final = (
    "training.batches: not set, but your function for local= or evaluate= can get the targets in two shapes, "
    "and the wrong one makes a loss broadcast. Set training.batches=loader for targets (b,), as a DataLoader "
    "yields them, or training.batches=converted for (b, 1)."
)

Role = Literal["training", "test", "shared test"]


class _Access(IntEnum):
    """The ways to read samples. A run follows the highest value among all its ranks' sources."""

    IN_MEMORY = 0
    PREFERABLY_ON_DEMAND = 1
    ON_DEMAND = 2
    COLLATED = 3
    SEQUENTIAL = 4


class Stores:
    """Builds one rank's stores. All ranks must make the same calls, and get stores of the same kind.

    Attributes:
        components: The run's strategies, which limit how samples are read and parties are placed.
        loader: Reads all stores that are on demand.
        notes: Remarks for the start of the run.
        converts: Whether the run needs converted batches, and not only those that a DataLoader yields.
        ignores_rows: Whether some of the samples so far have a negative label, which the run ignores.
    """

    def __init__(
        self,
        config: Config,
        components: Components,
        loading: data.LoaderOptions,
        transport: Transport,
        device: torch.device,
    ) -> None:
        self._config = config
        self.components = components
        self._transport = transport
        self.device = device
        if config.mode.trains_in_background:
            # Two threads would otherwise share the global generators, one for dropout and one for reading.
            loading = replace(loading, workers=max(1, loading.workers))
        self.loader = Loader(loading, device)
        self.notes: list[str] = []
        self._access: dict[Role, _Access] = {}
        self._as_loader = config.training.batches == "loader"
        self.converts = config.calls_model or not self._as_loader
        self.ignores_rows = False
        self._has_noted_forms = False

    def on_demand(self, role: Role, sources: Sequence[data.Source]) -> bool:
        """Return whether samples are read on demand. The first call for a role decides, and is collective.

        Raises:
            ConfigError: If an option cannot work with samples that must be read on demand, or if the shape in
                which the user's function takes its targets is not known.
            DataError: If the run needs converted batches, and a source has none.
        """
        self.require_usable(role, sources)
        if role not in self._access:
            needs_form = self._has_function_without_form(role)
            # Batches of a BatchSource are handed over with the shape in which their targets were collated.
            arrays = [source for source in sources if not isinstance(source, BatchSource)]
            reshapes = needs_form and any(map(has_flat_targets, arrays))
            by_rank = allgather_integers(self._transport, self._wanted(role, sources), reshapes)
            wanted, any_reshapes = by_rank.max(0).tolist()
            if any_reshapes:
                raise ConfigError(_TWO_TARGET_SHAPES)
            if needs_form:
                self._note_forms(sources)
            self._access[role] = self._allowed(role, _Access(wanted), sources)
        return self._access[role] > _Access.IN_MEMORY

    def require_usable(self, role: Role, sources: Sequence[data.Source], party: str | None = None) -> None:
        """Raise DataError if the run needs inputs and targets, and a source's batches give no such pair."""
        if not self.converts:
            return
        self.ignores_rows |= any(map(ignores_rows, sources))
        owner = "" if party is None else f" of party {party}"
        for source in sources:
            if isinstance(source, data.ConcatSource):
                self.require_usable(role, source.parts, party)
                continue
            refusal = source.refusal if isinstance(source, BatchSource) else None
            refusal = refusal or label_refusal(source)
            if refusal is not None:
                raise DataError(
                    f"the {role} samples{owner}: {refusal.removesuffix('.')}. Batches of any form work with "
                    "both local= and evaluate=, under training.batches=loader."
                )

    def of_partition(
        self,
        role: Role,
        source: data.Source,
        partition: data.Partition,
        hosted: Sequence[int],
        *,
        seldom: bool,
    ) -> data.PartyStore:
        """Return the hosted parties' part of a source. With ``seldom``, arrays are read party by party."""
        counts = partition.sizes[np.asarray(hosted, np.int64)]
        if not self.on_demand(role, [source]):
            if not seldom:
                self._require_fit(source, int(counts.sum()))
            load = data.PartyStore.unread if seldom else data.PartyStore.load
            store = load(source, partition, hosted, self.device)
            store.held_out = role == "test"
            if self._as_loader and partition.columns is None:
                store.origin = lambda party, rows: (source, partition.rows[party][rows])
            return store

        loaded = self.loader.add(source)
        on_demand_store = OnDemandStore(
            self.loader,
            lambda party: (loaded, partition.rows[party]),
            hosted,
            counts,
            device=self.device,
            collated=self._access[role] is _Access.COLLATED,
            held_out=role == "test",
        )
        if partition.columns is None:
            return on_demand_store
        data.PartyStore.load(source, partition, ())  # Reads no row, and rejects a partition of tokens.
        return on_demand_store.altered(column_mask(partition.columns))

    def of_parties(
        self,
        role: Role,
        sources: Mapping[int, data.Source | None],
        names: Sequence[str],
        example: data.Source,
    ) -> data.PartyStore:
        """Return the store of hosted parties with a source or None each. ``example`` gives the shapes."""
        present = {party: source for party, source in sources.items() if source is not None}
        counts = [0 if source is None else len(source) for source in sources.values()]
        held_out = role == "test"
        for party, source in present.items():
            self.require_usable(role, [source], names[party])
        if not self.on_demand(role, [*present.values()]):
            self._require_fit(example, sum(counts))
            # The example is never read. It gives the shapes if this rank has no samples.
            joined = data.ConcatSource([*present.values(), example])
            x, y = (torch.from_numpy(rows).to(self.device) for rows in joined.rows(np.arange(sum(counts))))
            store = data.PartyStore(x, y, [*sources], counts, names, held_out=held_out)
            if self._as_loader:  # This keeps the sources in memory too.
                store.origin = lambda party, rows: (present[party], rows)
            return store
        if self._access[role] is _Access.SEQUENTIAL:
            streams = {party: source for party, source in present.items() if isinstance(source, StreamSource)}
            seed = key(self._config.seed, Stream.AUGMENT)
            return StreamStore(self.loader, streams, names, device=self.device, seed=seed)
        loaded = {party: self.loader.add(source) for party, source in present.items()}
        return OnDemandStore(
            self.loader,
            lambda party: (loaded[party], None),
            [*sources],
            counts,
            names,
            device=self.device,
            collated=self._access[role] is _Access.COLLATED,
            held_out=held_out,
        )

    def of_all_parties(self, sources: Sequence[data.Source], names: Sequence[str]) -> data.PartyStore:
        """Return a store that reads any party's training samples when they are needed, from its source."""

        def read(parties: Sequence[int]) -> data.PartyStore:
            by_party = {party: sources[party] for party in parties}
            return self.of_parties("training", by_party, names, sources[0])

        everyone = range(len(sources))
        if self.on_demand("training", sources):
            return read(everyone)
        # This store holds no samples, and calls ``read`` for the parties that are asked for.
        empty = read(())
        return data.PartyStore(empty.x, empty.y, everyone, list(map(len, sources)), names, read=read)

    def shared_test(self, source: data.Source) -> data.Source:
        """Return the shared test set, tied to the data loader if it is read on demand."""
        return self.loader.add(source) if self.on_demand("shared test", [source]) else source

    def _has_function_without_form(self, role: Role) -> bool:
        """Return whether a user's function gets these samples, and ``training.batches`` is unset."""
        config = self._config
        function = config.training.local if role == "training" else config.evaluate.function
        return function is not None and config.training.batches is None

    def _note_forms(self, sources: Sequence[data.Source]) -> None:
        """Add the run's one notice if a function gets these sources in a form that a DataLoader's is not."""
        if self._has_noted_forms or options_changing_batches(self._config):
            return
        for forms in filter(None, map(forms_of, sources)):
            if forms.converted.signature != forms.loader.signature:
                self._has_noted_forms = True
                self.notes.append(
                    f"your function gets batches of the form {forms.converted.text}, where a DataLoader "
                    f"yields {forms.loader.text}. Set training.batches=loader for a DataLoader's form, or "
                    "training.batches=converted to keep this one."
                )
                return

    def _wanted(self, role: Role, sources: Sequence[data.Source]) -> _Access:
        """Return how this rank would like to read its sources."""
        if collated := [source for source in sources if isinstance(source, BatchSource)]:
            return _Access.SEQUENTIAL if any(source.sequential for source in collated) else _Access.COLLATED
        # Pooled sites are converted to two arrays, unless only the user's functions read them.
        pooled = [
            part for source in sources if isinstance(source, data.ConcatSource) for part in source.parts
        ]
        if not self.converts and any(isinstance(part, BatchSource) for part in pooled):
            return _Access.COLLATED
        if role == "test" and self._access["training"] >= _Access.COLLATED:
            return _Access.COLLATED
        if (asked := self.loader.options.on_demand) is not None:
            return _Access.ON_DEMAND if asked else _Access.IN_MEMORY
        # The bytes that this machine's ranks would load. Of a common data set, each loads only its share.
        on_host = sum(map(mapped_bytes, sources)) * self._transport.local_size
        if not self._config.data.local:
            on_host //= self._transport.size
        too_large = on_host > _IN_MEMORY_BYTES and on_host > _MAPPED_SHARE * free_bytes(_CPU)
        too_large |= sum(map(overlap_bytes, sources)) > _OVERLAP_BYTES
        return _Access.PREFERABLY_ON_DEMAND if too_large or any(map(is_lazy, sources)) else _Access.IN_MEMORY

    def _allowed(self, role: Role, wanted: _Access, sources: Sequence[data.Source]) -> _Access:
        """Return the access that the run's options allow, or raise ConfigError if the data lack it."""
        if wanted is _Access.SEQUENTIAL:
            _check_streams(self._config, self.components.strategy)
        options = ", ".join(_needing_tensors(self._config))
        if not options or wanted is _Access.IN_MEMORY:
            return wanted

        # Some option needs the samples as tensors. That overrides a preference, but not a requirement.
        if wanted is _Access.PREFERABLY_ON_DEMAND:
            if role == "training":
                windows = sum(map(overlap_bytes, sources))
                effect = (
                    f"the overlapping windows take {format_bytes(windows)}; without it they are cut on demand"
                    if windows
                    else "augmentation by the source is not renewed"
                )
                self.notes.append(f"{options} needs the samples in memory, so {effect}")
            return _Access.IN_MEMORY
        if role == "shared test":
            return wanted
        raise ConfigError(
            f"{options} needs the {role} samples in memory as two tensors, but they are read on demand. "
            "Remove it, or pass on_demand=False to from_torch to read every sample once."
        )

    def _require_fit(self, source: data.Source, samples: int) -> None:
        """Raise DataError if an option forces more samples into memory than fit."""
        options = _needing_tensors(self._config)
        needed = samples * _sample_bytes(source)
        if options and needed > _IN_MEMORY_BYTES and needed > (free := free_bytes(_CPU)):
            raise DataError(
                f"{', '.join(options)} needs the samples in memory, but this rank's take "
                f"{format_bytes(needed)} and {format_bytes(int(free))} are free. Remove it, so that batches "
                "are read on demand."
            )


def is_seldom_needed(config: Config, train: data.Source, partition: data.Partition) -> bool:
    """Return whether the data are large and a round needs few of the parties."""
    seldom = _LAZY_COHORT_RATIO * make_cohort(config, partition.sizes).expected() < config.parties
    return seldom and int(partition.sizes.sum()) * _sample_bytes(train) > _IN_MEMORY_BYTES


def _sample_bytes(source: data.Source) -> int:
    x, y = source.rows(np.empty(0, np.int64))
    return x.itemsize * prod(source.shape) + y.itemsize * prod(y.shape[1:])


def _needing_tensors(config: Config) -> list[str]:
    data_options = {
        "data.augment": config.data.augment is not None,
        "evaluate.holdout with data.online": bool(config.evaluate.holdout and config.data.online),
    }
    return [*options_needing_tensors(config), *(option for option, is_set in data_options.items() if is_set)]


def _check_streams(config: Config, strategy: Strategy) -> None:
    """Raise ConfigError unless the configuration suits iterable data sets."""
    if config.training.steps is None or config.training.step_size is None:
        raise ConfigError(
            "training.steps, training.batch_size: an iterable data set has no epochs and no full batch. Set "
            "both to numbers."
        )
    options = [*_needing_tensors(config), *options_needing_random_access(config, strategy)]
    if config.data.online:
        options.append("data.online")
    options = list(dict.fromkeys(options))
    if options:
        raise ConfigError(
            f"{', '.join(options)} cannot work with iterable data sets, whose samples can only be read in "
            "order. Remove it, or use map-style data sets."
        )
