"""Data that stay where they are: the parties that one rank brings under `data.local`."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from hpc_fl.data.preprocessing import Preprocessor
from hpc_fl.data.provenance import AS_GIVEN, Provenance
from hpc_fl.data.source import ConcatSource, Dataset, Source
from hpc_fl.data.tables.names import plain
from hpc_fl.errors import DataError, few


@dataclass(frozen=True, slots=True)
class LocalParty:
    """One party's own samples: to train on, and, where it keeps some, to measure models on.

    columns: the names of its features in their order, where they have names.
    """

    train: Source
    held_out: Source | None = None
    columns: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class LocalData:
    """What one rank brings: its parties by name, none where it only takes part in exchanges.

    classes: as in Dataset, as far as this rank knows. test: held-out samples that all ranks have alike.
    notes: what was assumed to read them, a line each, which the run shows at its start. unprepared: makes of
    the same files what all sites prepare together (:class:`hpc_fl.data.prepare.Unprepared`); waits: whether
    they have to, and the parties are there only afterwards. recipe: the declared preprocessing that made the
    samples, if any. provenance: the data-dependent steps that made them.
    """

    name: str
    parties: Mapping[str, LocalParty] = field(default_factory=dict)
    classes: int | None = None
    test: Source | None = None
    notes: tuple[str, ...] = ()
    unprepared: Callable[[], Any] | None = field(default=None, compare=False)
    waits: bool = False
    recipe: Preprocessor | None = None
    provenance: Provenance = AS_GIVEN


def at_hand(made: LocalData) -> LocalData:
    """The same with its parties: prepared by what it holds alone, where nobody else has been asked."""
    if not made.waits or made.unprepared is None:
        return made
    prepared: LocalData = made.unprepared().alone()[0]
    return prepared


def as_local(made: Dataset | LocalData) -> LocalData:
    """A data set as the only party of its rank; its test part is the party's own."""
    if isinstance(made, LocalData):
        return at_hand(made)
    party = LocalParty(made.train, made.test)
    return LocalData(
        made.name, {made.name: party}, made.classes, notes=made.notes, provenance=made.provenance
    )


def as_dataset(made: Dataset | LocalData) -> Dataset:
    """All parties as one data set, each a group of its own. Raises DataError where nothing is held out."""
    if isinstance(made, Dataset):
        return made
    made = at_hand(made)
    check_columns({name: party.columns for name, party in made.parties.items()})
    parties = made.parties.values()
    held_out = [party.held_out for party in parties if party.held_out is not None]
    if made.test is None and not held_out:
        raise DataError(f"{made.name}: no held-out samples to measure the model on")
    train = ConcatSource([party.train for party in parties], apart=True)
    owners = [number for number, party in enumerate(parties) if party.held_out is not None]
    own = ConcatSource(held_out, groups=owners) if held_out else None
    test = made.test or ConcatSource(held_out)
    return Dataset(made.name, train, test, made.classes, party_test=own, provenance=made.provenance)


def check_columns(columns: Mapping[str, Sequence[str]]) -> None:
    """Raises DataError, with two parties and what differs, unless all have the same columns in order. Letter
    case and blanks make no difference.
    """
    first, wanted = next(iter(columns.items()), ("", ()))
    for name, found in columns.items():
        if [*map(plain, found)] != [*map(plain, wanted)]:
            missing, more = (_besides(wanted, found), _besides(found, wanted))
            what = " and ".join(
                filter(None, (missing and f"lacks {missing}", more and f"has {more} besides"))
            )
            raise DataError(
                f"the columns of {name} are not those of {first}: it {what or 'has them in another order'}; "
                "name those to learn from, in one order for all, in data.features"
            )


def _besides(names: Sequence[str], others: Sequence[str]) -> str:
    """Those that are not among the others."""
    known = set(map(plain, others))
    return few(sorted({name for name in names if plain(name) not in known}), 4)


def notes_of(made: Dataset | LocalData) -> tuple[str, ...]:
    """What was assumed to read the data, and what looks wrong in them."""
    if isinstance(made, Dataset):
        return made.notes
    made = at_hand(made)
    return made.notes + coded_apart({name: labels_of(party) for name, party in made.parties.items()})


def labels_of(party: LocalParty) -> list[int]:
    """The classes that the party has samples of, ascending."""
    return [] if party.train.labels is None else np.unique(party.train.labels).tolist()


def coded_apart(labels: Mapping[str, Sequence[int]]) -> tuple[str, ...]:
    """A warning where some parties seem to number the same classes from 0 and others from 1. ``labels``: the
    classes of which each party has samples, ascending.
    """
    top = max((found[-1] for found in labels.values() if found), default=0)
    from_0, from_1 = (
        [name for name, found in labels.items() if [*found] == [*numbers]]
        for numbers in (range(top), range(1, top + 1))
    )
    if top < 2 or not from_0 or not from_1 or any({0, top} <= {*found} for found in labels.values()):
        return ()
    return (
        f"warning: the classes are 0 to {top - 1} at {few(from_0, 4)}, and 1 to {top} at {few(from_1, 4)}: "
        f"if they mean the same, number them alike, or the model learns {top + 1} classes",
    )
