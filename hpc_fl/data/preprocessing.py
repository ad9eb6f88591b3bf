"""How features are made of the columns of tables: the same at every site, for they have found it together."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final, Literal, Self

import numpy as np

from hpc_fl.data.source import Array
from hpc_fl.data.tables.names import plain
from hpc_fl.data.tables.raw import Kind, Known, Order, RawColumn, RawTable
from hpc_fl.errors import DataError, few

_FAR: Final = 5.0
"""Deviations from the mean, from which on the middle of a new table is odd."""
Task = Literal["classification", "regression"]
_YES: Final = frozenset(
    ["yes", "ja", "oui", "si", "sí", "vero", "verdadero", "wahr", "vrai", "true", "y", "j", "o", "s", "1"]
)
_NO: Final = frozenset(["no", "nein", "non", "nee", "falso", "falsch", "faux", "false", "n", "0"])


def answers(words: Iterable[str]) -> bool:
    """Whether these are yes and no, in any languages; written out, also among other words, as unknown. Two
    different letters for yes are none, but for English and German.
    """
    said = {plain(word) for word in words}
    letters = {word for word in said & _YES if len(word) == 1 and word.isalpha()}
    if said <= _YES | _NO:
        both = said & _YES and said & _NO and said != {"0", "1"}
        return bool(both) and (len(letters) < 2 or letters == {"y", "j"})
    written = {word for word in said if len(word) > 1}
    return bool(written & _YES and written & _NO) and not any(len(word) == 1 for word in said)


def meaning(words: Iterable[str]) -> Callable[[str], str]:
    """By what such words are compared: yes and no mean the same in all languages."""
    return _answer if answers(words) else plain


def _answer(word: str) -> str:
    return "yes" if plain(word) in _YES else "no" if plain(word) in _NO else plain(word)


@dataclass(frozen=True)
class Feature:
    """A column: numbers and dates are scaled by ``mean`` and ``deviation``, gaps filled by the mean, and
    marked by a column of their own where there are ``gaps``; of text each of the ``words`` has a column.
    Other words and gaps are 0 in all of them. ``count``: values at all sites; ``order``: of its dates, where
    all have written them alike. ``bounds``: the declared range, to which values are clipped.
    """

    name: str
    kind: Kind
    mean: float = 0.0
    deviation: float = 1.0
    gaps: bool = False
    words: tuple[str, ...] = ()
    count: int = 0
    order: Order = ""
    bounds: tuple[float, float] | None = None

    @property
    def known(self) -> Known:
        """As which a new table is to be read."""
        return Known(self.kind, self.order)

    @property
    def columns(self) -> list[str]:
        """The names of what it becomes."""
        if self.kind == "text":
            return [f"{self.name} is {word}" for word in self.words]
        return [self.name, *([f"{self.name} is missing"] if self.gaps else [])]

    def of(self, raw: RawColumn) -> Array:
        """(n, columns) float32."""
        if self.kind == "text":
            return np.asarray(self.codes(raw)[:, None] == np.arange(len(self.words)), np.float32)
        if raw.kind != self.kind and not raw.gaps.all():
            raise DataError(
                f"column {self.name!r} holds a {raw.kind}, where the model learned from a {self.kind}"
            )
        gaps = raw.gaps
        values = raw.values if self.bounds is None else raw.values.clip(*self.bounds)
        scaled = np.where(gaps, 0.0, (values - self.mean) / self.deviation)
        return np.stack([scaled, gaps][: len(self.columns)], 1).astype(np.float32)

    def codes(self, raw: RawColumn) -> Array:
        """Of each cell the number of its word; -1 for others."""
        raw, meant = raw.as_text(), meaning(self.words)
        known = {meant(word): place for place, word in enumerate(self.words)}
        places = np.array([*(known.get(meant(word), -1) for word in raw.words), -1])
        found: Array = places[raw.values.astype(np.int64)]
        return found


@dataclass(frozen=True)
class Preprocessor:
    """``target``: its words are the classes, in their order; of a regression it is scaled. ``more`` targets:
    a sample has or has not each of them, or a number. ``remarks``: what was left out, and why.
    ``declared``: it comes from public ranges and categories, and holds nothing computed from the data.
    """

    features: tuple[Feature, ...]
    target: Feature
    task: Task = "classification"
    remarks: tuple[str, ...] = ()
    more: tuple[Feature, ...] = ()
    declared: bool = False

    @property
    def targets(self) -> tuple[Feature, ...]:
        """All of them."""
        return self.target, *self.more

    @property
    def classes(self) -> int | None:
        """How many there are, of which a sample is in one; None for numbers, and for several targets."""
        return len(self.target.words) if self.task == "classification" and not self.more else None

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of what a model gets."""
        return tuple(name for feature in self.features for name in feature.columns)

    def x(self, table: RawTable) -> Array:
        """The features of a table (n, columns), whatever the order of its columns. Raises DataError for one
        that it lacks.
        """
        there = {plain(column.name): column for column in table.features}
        self._require(there)
        return np.concatenate([one.of(there[plain(one.name)]) for one in self.features], 1)

    def _require(self, there: Mapping[str, RawColumn]) -> None:
        if missing := [one.name for one in self.features if plain(one.name) not in there]:
            names = few([column.name for column in there.values()])
            raise DataError(f"no column {missing[0]!r}, or it is empty; there are {names}")

    def strange(self, table: RawTable) -> Iterator[str]:
        """What in a new table the model has not learned from."""
        there = {plain(column.name): column for column in table.features}
        self._require(there)
        for one in self.features:
            column = there[plain(one.name)]
            filled = ~column.gaps
            if not filled.any():
                yield f"warning: {one.name!r} is empty in every row, and counts as unknown"
            elif one.kind == "text":
                odd = filled & (one.codes(column) < 0)
                words = column.as_text().words
                said = dict.fromkeys(words[int(place)] for place in column.as_text().values[odd])
                if odd.any():
                    which = f"words that the model does not know: {few([*said])}"
                    yield f"warning: {one.name!r}: {odd.sum()} rows have {which}"
            else:
                middle = float(np.median(column.values[filled]))
                if abs(middle - one.mean) > _FAR * one.deviation:
                    yield (
                        f"warning: {one.name!r}: the middle value is {middle:.4g}, and the model learned "
                        f"from {one.mean:.4g} on average: is it in another unit?"
                    )

    def y(self, *raw: RawColumn) -> Array:
        """The classes (n,) int64, or the scaled target (n,) float32; of several targets (n, k). Of rows
        without gaps.
        """
        found = [self._of(target, column) for target, column in zip(self.targets, raw, strict=True)]
        return np.stack(found, 1) if self.more else found[0]

    def _of(self, target: Feature, raw: RawColumn) -> Array:
        if self.task == "regression":
            return target.of(raw)[:, 0]
        codes: Array = target.codes(raw).astype(np.int64)
        if (codes < 0).any():
            word = raw.as_text().words[int(raw.as_text().values[codes.argmin()])]
            raise DataError(f"{word!r} is no class of {target.name!r} ({few(target.words)})")
        return codes

    def dumps(self) -> str:
        """As JSON."""
        return json.dumps(asdict(self), indent=2)

    @classmethod
    def loads(cls, text: str) -> Self:
        """The inverse of :meth:`dumps`."""
        tree: dict[str, Any] = json.loads(text)
        features, target = tuple(map(_feature, tree["features"])), _feature(tree["target"])
        more = tuple(map(_feature, tree.get("more", ())))
        return cls(features, target, tree["task"], tuple(tree["remarks"]), more, tree.get("declared", False))


def _feature(tree: dict[str, Any]) -> Feature:
    bounds = tree.get("bounds")
    return Feature(**tree | {"words": tuple(tree["words"]), "bounds": bounds and tuple(bounds)})


def order_of(words: Sequence[str]) -> tuple[str, ...]:
    """Numbers by their size, text by the alphabet, but no before yes: the same at every site. Of yes and no
    in several languages one word each.
    """
    meant, said = meaning(words), dict[str, list[str]]()
    for word in words:
        said.setdefault(meant(word), []).append(word)
    answered = meant is _answer

    def key(word: str) -> tuple[int, float, str]:
        try:
            return 0, float(word), ""
        except ValueError:
            place = {"no": 0.0, "yes": 1.0}.get(meant(word), 2.0) if answered else 2.0
            return 1, place, word.casefold()

    return tuple(sorted((several[0] if len(several) == 1 else one for one, several in said.items()), key=key))
