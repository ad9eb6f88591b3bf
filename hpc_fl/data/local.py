"""Local data: the parties that one rank loads itself under ``data.local``, whose samples never leave it."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import numpy as np

from hpc_fl.data.loading.loader_options import DEFAULT_LOADING, LoaderOptions
from hpc_fl.data.names import normalise_name
from hpc_fl.data.people import count_people
from hpc_fl.data.provenance import AS_GIVEN, Provenance
from hpc_fl.data.source import BatchSource, ConcatSource, Dataset, Source, target_labels
from hpc_fl.errors import DataError, few

NO_POOLED_STREAMS: Final = (
    "{}: an iterable data set cannot be partitioned or counted. Pass from_torch one for each party, as "
    "{{party: dataset}}, or use a map-style data set."
)


class EncodedColumn(Protocol):
    """A table's column as a preprocessing encodes it."""

    @property
    def name(self) -> str:
        """The column's name."""

    @property
    def words(self) -> tuple[str, ...]:
        """The column's categories in order, if it has any."""

    @property
    def deviation(self) -> float:
        """The standard deviation by which the column's numbers are divided."""


class Preprocessing(Protocol):
    """The part of a table's preprocessing that a run needs. :mod:`hpc_fl.tables` implements it."""

    @property
    def task(self) -> str:
        """Either "classification" or "regression"."""

    @property
    def classes(self) -> int | None:
        """The number of classes, or None if the targets are not one column of classes."""

    @property
    def targets(self) -> Sequence[EncodedColumn]:
        """The target columns."""

    @property
    def plain(self) -> bool:
        """Whether the tables hold only numbers, and the user has asked for no preprocessing."""

    @property
    def remarks(self) -> tuple[str, ...]:
        """Notes on dropped columns and on the classes."""

    def dumps(self) -> str:
        """Return the text that the run folder stores."""


@dataclass(frozen=True)
class FirstReading:
    """The way in which a resumed run read its tables when it began.

    Attributes:
        recipe: The preprocessing that it fitted, if any.
        legacy: Whether it began before run format 4.
        blank_merged_cells: Whether it began before run format 6, and read merged cells as empty.
        mixed_encodings: Whether it began before run format 16, and read a damaged UTF-8 file otherwise.
    """

    recipe: Preprocessing | None = None
    legacy: bool = False
    blank_merged_cells: bool = False
    mixed_encodings: bool = False


@dataclass(frozen=True, slots=True)
class LocalParty:
    """One party's own samples.

    Attributes:
        train: The training samples.
        held_out: The party's test samples, if it has any.
        columns: The names of its features in order, if they have names.
    """

    train: Source
    held_out: Source | None = None
    columns: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class NamedParties:
    """Parties that are the parties of the run as they are, and that a rank opens only if it hosts them.

    Attributes:
        names: The parties' names, in the order of their ids.
        sizes: Their numbers of training samples, or None if only opening them would tell.
        open: Returns the data of the named parties.
        given_order: The names in the order of the user's dictionary.
        datasets: The map-style data sets that exist on this rank without being opened, by party and then
            under "train" and "test". The shared test set is that of the party None.
    """

    names: tuple[str, ...]
    sizes: tuple[int, ...] | None
    open: Callable[[Sequence[str]], "LocalData"]
    given_order: tuple[str, ...] = ()
    datasets: Mapping[str | None, Mapping[str, Any]] = field(default_factory=dict, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class LocalData:
    """The parties that one rank contributes to a run.

    Party ids follow the order of the names, so a resumed run finds each party's state on any rank. If two
    parties share a name, ids follow the ranks, whose order must then not change.

    Attributes:
        name: The name of the data set or site.
        parties: The parties by name. Empty if the rank only takes part in communication.
        classes: The number of classes as far as this rank knows. See :class:`Dataset`.
        test: A test set that is identical on all ranks.
        notes: What was assumed to read the data. The run displays each line at its start.
        unprepared: Reads the same files as raw tables, for a preprocessing that all sites fit together (see
            :class:`~hpc_fl.tables.preprocessing.prepare.RawSiteTables`).
        waits: Whether that preprocessing is required, so that ``parties`` is empty until it has run.
        recipe: The declared preprocessing that produced the samples, if any.
        provenance: The data-dependent steps that produced the samples.
        loading: How batches are read, if the samples are read on demand.
        named: Set if no partition applies to the parties. ``parties`` is then empty until they are opened.
        files: The number of files that the parties are read from, one each, or 0 for other data.
        plain: Set for tables of numbers that the run may still standardise (see
            :class:`~hpc_fl.tables.preprocessing.plain.PlainTables`).
        repeated_identifier: The refusal of a new run, if a split by row would divide a person's rows.
        private_names: The parties' real names, in order, if ``parties`` and ``notes`` only number them.
    """

    name: str
    parties: Mapping[str, LocalParty] = field(default_factory=dict)
    classes: int | None = None
    test: Source | None = None
    notes: tuple[str, ...] = ()
    unprepared: Callable[[], Any] | None = field(default=None, compare=False)
    waits: bool = False
    recipe: Preprocessing | None = None
    provenance: Provenance = AS_GIVEN
    loading: LoaderOptions = DEFAULT_LOADING
    named: NamedParties | None = field(default=None, compare=False)
    files: int = 0
    plain: Any = field(default=None, compare=False, repr=False)
    repeated_identifier: str = ""
    private_names: tuple[str, ...] = field(default=(), repr=False)


def with_parties_loaded(local_data: LocalData) -> LocalData:
    """Return the data with their parties loaded, fitting any pending preprocessing on this site alone."""
    if local_data.named is not None:
        return local_data.named.open(local_data.named.names)
    if not local_data.waits or local_data.unprepared is None:
        return local_data
    # ``unprepared`` gives the raw tables. The first result of their ``alone`` is the preprocessed data.
    prepared: LocalData = local_data.unprepared().alone()[0]
    return prepared


def training_people(opened: Dataset | LocalData) -> int:
    """Return the number of distinct people in this rank's training rows, without communication.

    A vertical table counts all its rows, since the other sites decide which of them are trained on.
    """
    if isinstance(opened, Dataset):
        return count_people(opened.train)
    if opened.waits and opened.unprepared is not None:
        return int(opened.unprepared().training_people())
    return count_people(*(party.train for party in with_parties_loaded(opened).parties.values()))


def as_local(made: Dataset | LocalData) -> LocalData:
    """Convert loaded data to :class:`LocalData`.

    Args:
        made: A data set, which becomes a single party with its own test samples, or local data, whose pending
            preprocessing is fitted on this site alone.

    Returns:
        The data by party.
    """
    if isinstance(made, LocalData):
        return with_parties_loaded(made)
    party = LocalParty(made.train, made.test)
    return LocalData(
        made.name,
        {made.name: party},
        made.classes,
        notes=made.notes,
        provenance=made.provenance,
        loading=made.loading,
    )


def as_dataset(made: Dataset | LocalData) -> Dataset:
    """Pool the parties of local data into one :class:`Dataset`, with one group per party.

    Args:
        made: The data. A :class:`Dataset` is returned unchanged.

    Returns:
        The pooled data set.

    Raises:
        DataError: If the parties' columns differ, or there are no test samples.
    """
    if isinstance(made, Dataset):
        return made
    made = with_parties_loaded(made)
    check_columns({name: party.columns for name, party in made.parties.items()})
    parties = made.parties.values()
    if any(isinstance(party.train, BatchSource) and party.train.sequential for party in parties):
        raise DataError(NO_POOLED_STREAMS.format(made.name))
    held_out = [party.held_out for party in parties if party.held_out is not None]
    if made.test is None and not held_out:
        raise DataError(f"{made.name}: no held-out samples to measure the model on. Give a test set.")

    train = ConcatSource([party.train for party in parties], apart=True)
    owners = [number for number, party in enumerate(parties) if party.held_out is not None]
    party_test = ConcatSource(held_out, groups=owners) if held_out else None
    test = made.test or ConcatSource(held_out)
    return Dataset(
        made.name,
        train,
        test,
        made.classes,
        party_test=party_test,
        provenance=made.provenance,
        loading=made.loading,
        group_names=tuple(made.parties),
        groups_are_sites=True,
    )


def check_columns(columns: Mapping[str, Sequence[str]]) -> None:
    """Check that all parties have the same columns in the same order, ignoring case and extra whitespace.

    Args:
        columns: Each party's column names, by the party's name.

    Raises:
        DataError: If two parties differ. The message names them and the difference.
    """
    first, expected = next(iter(columns.items()), ("", ()))
    for name, actual in columns.items():
        if [*map(normalise_name, actual)] != [*map(normalise_name, expected)]:
            differences = []
            if missing := _names_not_in(expected, actual):
                differences.append(f"lacks {missing}")
            if extra := _names_not_in(actual, expected):
                differences.append(f"has {extra} besides")
            difference = " and ".join(differences) or "has them in another order"
            raise DataError(
                f"the columns of {name} are not those of {first}: it {difference}; "
                "name those to learn from, in one order for all, in data.features"
            )


def _names_not_in(names: Sequence[str], others: Sequence[str]) -> str:
    """List the ``names`` that are not in ``others``, as text for a message."""
    known = set(map(normalise_name, others))
    return few(sorted({name for name in names if normalise_name(name) not in known}), 4)


def notes_of(made: Dataset | LocalData) -> tuple[str, ...]:
    """Return the remarks on how the data were read, and warnings about suspicious values."""
    if isinstance(made, Dataset):
        return made.notes
    made = with_parties_loaded(made)
    return made.notes + label_offset_warnings(
        {name: labels_of(party) for name, party in made.parties.items()}
    )


def labels_of(party: LocalParty) -> list[int]:
    """Return the sorted classes that occur in a party's training samples."""
    labels = target_labels(party.train)
    return [] if labels is None else np.unique(labels).tolist()


def label_offset_warnings(labels: Mapping[str, Sequence[int]]) -> tuple[str, ...]:
    """Detect parties that number the same classes from 0 while others number them from 1.

    Args:
        labels: Each party's sorted classes, by the party's name.

    Returns:
        A tuple with one warning, or an empty tuple.
    """
    top = max((classes[-1] for classes in labels.values() if classes), default=0)
    all_but_one = {name: classes for name, classes in labels.items() if len(classes) == top > 0}
    from_0 = [name for name, classes in all_but_one.items() if classes[-1] < top]
    from_1 = [name for name, classes in all_but_one.items() if classes[0] > 0]
    # A party that has both 0 and the top label shows that these really are different classes.
    if top < 2 or not from_0 or not from_1 or any({0, top} <= {*classes} for classes in labels.values()):
        return ()
    return (label_offset_warning(top, few(from_0, 4), few(from_1, 4)),)


def label_offset_warning(top: int, from_0: str, from_1: str) -> str:
    """Return the warning that the classes begin at 0 in one place, and end with ``top`` in another."""
    return (
        f"warning: the classes are 0 to {top - 1} at {from_0}, and 1 to {top} at {from_1}: "
        f"if they mean the same, number them alike, or the model learns {top + 1} classes"
    )
