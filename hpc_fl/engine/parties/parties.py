"""The parties of a run: their sizes and placement, and the samples of those on this rank."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Protocol

import numpy as np
from torch import Tensor

from hpc_fl import data
from hpc_fl.config import Config
from hpc_fl.config.data import PartitionFile, has_party_column
from hpc_fl.config.section import Custom
from hpc_fl.core.rng import key
from hpc_fl.data.fingerprint import Fingerprint, fingerprint
from hpc_fl.data.local import NO_POOLED_STREAMS, Preprocessing
from hpc_fl.data.people import RunPeople
from hpc_fl.data.precision import Blurred
from hpc_fl.data.source import BatchSource, Int64Array, float_label_advice
from hpc_fl.data.splits.partition_file import read_partition
from hpc_fl.data.stores.streams import StreamStore
from hpc_fl.engine.parties.stores import Stores
from hpc_fl.engine.plan.components import component
from hpc_fl.engine.rounds.registry import StateRegistry
from hpc_fl.errors import DataError, few
from hpc_fl.training.seeding import Stream

_MOST_NAMED: Final = 16


def make_partition(config: Config, dataset: data.Dataset) -> data.Partition:
    """Return the configured partition of the training samples, which is the same on every rank."""
    if isinstance(dataset.train, BatchSource):
        _check_partition(config.partition.name, dataset.train)
    if isinstance(config.partition, PartitionFile):
        from_file = read_partition(config.partition.path, len(dataset.train))
        _require_same_count("partition.path", from_file.parties, config)
        return from_file
    if has_party_column(config.data) and config.partition.name == "natural" and dataset.group_names:
        _require_same_count("data.party", len(dataset.group_names), config)
    files = _files_as_parties(config, dataset)
    if files is not None and files < config.parties:
        raise DataError(
            f"{config.parties} parties, but only {files} of the files can train: {_held_out(dataset, files)}"
        )
    rng = np.random.Generator(np.random.Philox(key=key(config.seed, Stream.PARTITION)))
    make = component(config.partition, "partition", data.partition)
    partition: data.Partition = make(dataset.train, config.parties, rng=rng)
    return partition


def _require_same_count(key_path: str, count: int, config: Config) -> None:
    """Raise DataError if a file has another number of parties than it had when the run counted them."""
    if count != config.parties:
        raise DataError(
            f"{key_path}: the file has {count} parties, but the run began with {config.parties}. Restore the "
            "file, or start a new run."
        )


def held_out_file_warnings(config: Config, dataset: data.Dataset) -> Iterator[str]:
    """Warn if each file of text is one party, except for those that were held out."""
    if _files_as_parties(config, dataset) == config.parties:
        yield f"warning: each file is one party, but {_held_out(dataset, config.parties)}"


def _files_as_parties(config: Config, dataset: data.Dataset) -> int | None:
    """Return the number of training files if the partition goes by files and others are held out."""
    if config.partition.name != "natural" or not dataset.held_out_files or dataset.train.groups is None:
        return None
    return len(np.unique(dataset.train.groups))


def _held_out(dataset: data.Dataset, training_files: int) -> str:
    all_files = training_files + len(dataset.held_out_files)
    return (
        f"the run holds out all of {few(dataset.held_out_files)} for testing, and never trains on that text. "
        f"To train on every file, give other files as data.test, and set parties={all_files}."
    )


def natural_names(config: Config, dataset: data.Dataset) -> tuple[str, ...]:
    """Return the parties' names by id, if the partition makes each named group of samples one party."""
    if config.partition.name != "natural" or not dataset.group_names or dataset.train.groups is None:
        return ()
    groups = np.unique(dataset.train.groups).tolist()
    # The groups are sorted, so the first and the last show whether each has a name.
    are_parties = len(groups) == config.parties and 0 <= groups[0] <= groups[-1] < len(dataset.group_names)
    return tuple(str(dataset.group_names[group]) for group in groups) if are_parties else ()


def _check_partition(name: str, source: BatchSource) -> None:
    """Raise DataError, naming the argument of ``from_torch`` that is missing, if the partition needs more."""
    if source.sequential:
        raise DataError(NO_POOLED_STREAMS.format(f"partition {name}"))
    if name in ("dirichlet", "shards") and source.labels is None:
        raise DataError(
            f"partition: {name} needs each sample's label, but the data set has no targets attribute or "
            f"label column of integers.{float_label_advice(source)} Pass labels to from_torch, or set "
            "partition=shuffle."
        )
    if name == "natural" and source.groups is None:
        raise DataError("partition: natural needs each sample's owner. Pass groups to from_torch.")
    # Reading no rows gives the dtype of the inputs.
    floats = source.plain_inputs and source.shape and source.rows(np.empty(0, np.int64))[0].dtype.kind == "f"
    if name in ("features", "vertical") and not floats:
        raise DataError(
            f"partition: {name} divides the features of one tensor of floats, but a batch has "
            f"{source.described()}. Use another partition."
        )


def require_known_shapes(config: Config, dataset: data.Dataset) -> None:
    """Raise DataError if a built-in model cannot take its input shape or number of classes from the data."""
    source = dataset.train
    if isinstance(config.model, Custom) or not isinstance(source, BatchSource):
        return
    if not source.plain_inputs and not source.shape:
        raise DataError(
            f"model: {config.model.name} takes one tensor, but a batch has {source.described()}. Remove the "
            "other columns, or pass from_torch a collate_fn that returns (x, y)."
        )
    if dataset.classes is None and source.one_class_per_sample and config.training.loss not in ("mse", "bce"):
        raise DataError(
            f"model: {config.model.name} needs the number of classes, but the data set declares none and has "
            "no labels to read it from. Pass classes to from_torch."
        )


class Alignment(Protocol):
    """The tables of a vertical run's sites, restricted to the ids that all have."""

    @property
    def names(self) -> Sequence[str]:
        """The parties' names, by id."""

    @property
    def judge(self) -> int:
        """The label owner's rank."""

    @property
    def own_recipe(self) -> Preprocessing | None:
        """The preprocessing of this rank's columns, or None if it has no table."""

    def unlabelled_rows(self) -> Tensor:
        """Return this rank's features of the rows without a target."""

    def write_unlabelled_scores(self, id_: str, outputs: Tensor, folder: Path) -> str:
        """Write the scores of those rows into ``folder``, and return a line that says so."""


@dataclass(frozen=True)
class Parties:
    """The parties of a run, and the samples of those on this rank.

    Attributes:
        dataset: All samples. Under ``data.local`` no rank has them, and this holds only examples from
            which a model takes its shapes.
        sizes: The number of training samples of every party, by id.
        placement: Each rank's party ids.
        store: The training samples of this rank's parties.
        judged: The samples on which each party is scored: its test samples if ``judged.held_out``, and
            otherwise its training samples.
        test: The test samples that all ranks share, if any.
        notes: What was assumed to read this rank's data, and what looks wrong in them. They may quote cells,
            and must not be sent.
        tokens_per_byte: In the held-out text; None if its bytes are unknown.
        recipe: The preprocessing that made features of tables.
        linked: Set if each site has other columns of the same samples. ``store`` then holds only those.
        unbounded: The data-dependent steps because of which no epsilon holds, the same on every rank.
        legacy_split: See :class:`ResumeInfo`.
        private: Nothing that is computed from the training samples may be stored without noise.
        stores: Built the stores, and owns the data loader that reads those that are on demand.
        facts: The fingerprint of the data, if it is known already.
        people: The person of each of this rank's samples.
        node_names: The names by which the parties are matched to the nodes of a gossip graph, by id.
        everyone: Reads any party's training samples when they are needed. None if parties cannot move.
        why_unreadable: Why the data keep parties on their home ranks, if they do.
        blurred: What float32 loses of the samples that this rank's parties brought, if they brought any.
        private_names: The groups' values by party id, if no file or message may hold them. The stores then
            have no names.
        validation: The samples of ``evaluate.holdout`` on which the global model is scored, if any. This may
            be ``judged`` itself.
        coverage: Says how many samples a partition file gives to several parties, and to none.
    """

    dataset: data.Dataset
    sizes: Int64Array
    placement: tuple[Sequence[int], ...]
    store: data.PartyStore
    judged: data.PartyStore
    test: data.Source | None
    notes: tuple[str, ...] = ()
    tokens_per_byte: float | None = None
    recipe: Preprocessing | None = None
    linked: Alignment | None = None
    unbounded: tuple[str, ...] = ()
    legacy_split: bool = False
    private: bool = False
    stores: Stores | None = None
    facts: Fingerprint | None = None
    people: RunPeople = field(default_factory=RunPeople)
    node_names: tuple[str, ...] = ()
    everyone: data.PartyStore | None = None
    why_unreadable: str = "a rank has only its own parties' data"
    blurred: Blurred | None = None
    private_names: tuple[str, ...] = ()
    validation: data.PartyStore | None = None
    coverage: str = ""

    @property
    def names(self) -> tuple[str, ...]:
        """The parties' names by id, if any, for the user's functions and weights. Never write them out."""
        return self.private_names or self.store.names

    def with_samples(self, change: Callable[[data.PartyStore], data.PartyStore]) -> Parties:
        """Return the parties with ``change`` applied to their training samples, wherever those are read."""
        everyone = None if self.everyone is None else change(self.everyone)
        return replace(self, store=change(self.store), everyone=everyone)

    def with_judged(self, change: Callable[[data.PartyStore], data.PartyStore]) -> Parties:
        """Return the parties with ``change`` applied to ``judged`` and to ``validation``."""
        judged = change(self.judged)
        validation = self.validation
        if validation is not None:
            validation = judged if validation is self.judged else change(validation)
        return replace(self, judged=judged, validation=validation)

    def fingerprint(self) -> Fingerprint:
        """Return the metadata by which a resumed run recognises its data; see :func:`fingerprint`."""
        return self.facts or fingerprint(self.dataset, private=self.private)

    def start(self) -> None:
        """Fork the data loader's workers, if it has any. This is safest before other threads run."""
        if self.stores is not None:
            self.stores.loader.start()

    def close(self) -> None:
        """Stop the data loader's workers."""
        if self.stores is not None:
            self.stores.loader.close()

    def register_state(self, registry: StateRegistry) -> None:
        """Register the positions of the parties' streams, if they have any."""
        if isinstance(self.store, StreamStore):
            registry.add_party_dict("stream", self.store.positions)

    def become(self, reloaded: Parties) -> None:
        """Replace the samples by those of ``reloaded``, a later reading of the same parties."""
        self.sizes[:] = reloaded.sizes
        self.people.of_train = reloaded.people.of_train
        self.people.of_judged = reloaded.people.of_judged
        self.store.become(reloaded.store)
        if self.judged is not self.store:
            self.judged.become(reloaded.judged)
        if self.validation is not None and reloaded.validation is not None:
            self.validation.become(reloaded.validation)

    def __str__(self) -> str:
        """Describe the data set and the parties' sizes, for the first line of a run."""
        named = [f"{name} {size}" for name, size in zip(self.store.names, self.sizes, strict=False)]
        if 0 < len(named) <= _MOST_NAMED:
            sizes = f"samples: {', '.join(named)}"
        else:
            sizes = f"{self.sizes.min()} to {self.sizes.max()} samples a party"
        if self.dataset.name == "data":  # That would only repeat the label of the line.
            return sizes
        return f"{self.dataset.name}, {sizes}"


def text_size(source: data.Source | None) -> tuple[int, int]:
    """Return the numbers of tokens and bytes of a text source, and zeros for other sources."""
    return getattr(source, "tokens", 0), getattr(source, "text_bytes", 0)


def tokens_per_byte(sizes: Sequence[Sequence[int]]) -> float | None:
    """Return the ratio over several results of :func:`text_size`, or None if there are no bytes."""
    tokens, text_bytes = map(sum, zip(*sizes, strict=True))
    return tokens / text_bytes if text_bytes else None
