"""The preprocessing that turns table columns into model inputs, identically at every site."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final, Literal, Self

import numpy as np

from hpc_fl.data.source import Array
from hpc_fl.data.tables.names import normalise_name
from hpc_fl.data.tables.raw import DateOrder, Kind, KnownType, RawColumn, RawTable
from hpc_fl.errors import DataError, few

_OUTLIER_STDS: Final = 5.0
"""The distance from the training mean, in standard deviations, at which a new median is suspicious."""
Task = Literal["classification", "regression"]
_YES: Final = frozenset(
    ["yes", "ja", "oui", "si", "sí", "vero", "verdadero", "wahr", "vrai", "true", "y", "j", "o", "s", "1"]
)
_NO: Final = frozenset(["no", "nein", "non", "nee", "falso", "falsch", "faux", "false", "n", "0"])


def are_yes_no(words: Iterable[str]) -> bool:
    """Return whether the categories are yes/no answers, in any of the supported languages.

    Spelled-out answers may occur with other categories, such as "unknown". Two different letters for yes do
    not count, except "y" and "j".
    """
    normalised = {normalise_name(word) for word in words}
    letters = {word for word in normalised & _YES if len(word) == 1 and word.isalpha()}
    if normalised <= _YES | _NO:
        both = normalised & _YES and normalised & _NO and normalised != {"0", "1"}
        return bool(both) and (len(letters) < 2 or letters == {"y", "j"})
    written = {word for word in normalised if len(word) > 1}
    return bool(written & _YES and written & _NO) and not any(len(word) == 1 for word in normalised)


def category_normaliser(words: Iterable[str]) -> Callable[[str], str]:
    """Return the function that normalises these categories for comparison, translating yes/no answers."""
    return _answer if are_yes_no(words) else normalise_name


def _answer(word: str) -> str:
    return (
        "yes"
        if normalise_name(word) in _YES
        else "no"
        if normalise_name(word) in _NO
        else normalise_name(word)
    )


@dataclass(frozen=True)
class Feature:
    """The encoding of one column: standardisation for numbers and dates, or one-hot encoding for text.

    Attributes:
        name: The column's name.
        kind: Whether it holds numbers, dates or text.
        mean: The value that is subtracted, and that replaces missing values.
        deviation: The divisor: the standard deviation, or half of the declared range.
        gaps: Whether to add an indicator column for missing values.
        words: The categories. Other and missing values are encoded as all zeros.
        count: The number of training values at all sites.
        order: The order of its dates, if all sites write them alike.
        bounds: The declared range, to which values are clipped.
    """

    name: str
    kind: Kind
    mean: float = 0.0
    deviation: float = 1.0
    gaps: bool = False
    words: tuple[str, ...] = ()
    count: int = 0
    order: DateOrder = ""
    bounds: tuple[float, float] | None = None

    @property
    def known(self) -> KnownType:
        """The type and date order with which to read this column from a new table."""
        return KnownType(self.kind, self.order)

    @property
    def columns(self) -> list[str]:
        """The names of the model inputs that this column is encoded as."""
        if self.kind == "text":
            return [f"{self.name} is {word}" for word in self.words]
        return [self.name, *([f"{self.name} is missing"] if self.gaps else [])]

    def of(self, raw: RawColumn) -> Array:
        """Encode a raw column as a float32 array of shape ``(n, len(self.columns))``."""
        if self.kind == "text":
            return np.asarray(self.codes(raw)[:, None] == np.arange(len(self.words)), np.float32)
        if raw.kind != self.kind and not raw.gaps.all():
            raise DataError(
                f"column {self.name!r} holds a {raw.kind}, where the model learned from a {self.kind}"
            )
        missing = raw.gaps
        values = raw.values if self.bounds is None else raw.values.clip(*self.bounds)
        scaled = np.where(missing, 0.0, (values - self.mean) / self.deviation)
        return np.stack([scaled, missing][: len(self.columns)], 1).astype(np.float32)

    def codes(self, raw: RawColumn) -> Array:
        """Return each cell's index in ``words``, or -1 for an unknown or missing value."""
        raw, normalise = raw.as_text(), category_normaliser(self.words)
        known = {normalise(word): index for index, word in enumerate(self.words)}
        indices = np.array([*(known.get(normalise(word), -1) for word in raw.words), -1])
        found: Array = indices[raw.values.astype(np.int64)]
        return found


@dataclass(frozen=True)
class Preprocessor:
    """The fitted or declared encoding of a table's features and targets.

    Attributes:
        features: The encoding of each feature column.
        target: The first target. Its categories are the classes in order, or it is standardised in a
            regression.
        task: Whether the targets are classes or numbers.
        remarks: Notes on dropped columns and on the classes.
        more: Any further targets, which are all binary or all numeric.
        declared: Whether it comes from public ranges and categories, and holds nothing computed from the
            data.
    """

    features: tuple[Feature, ...]
    target: Feature
    task: Task = "classification"
    remarks: tuple[str, ...] = ()
    more: tuple[Feature, ...] = ()
    declared: bool = False

    @property
    def targets(self) -> tuple[Feature, ...]:
        """The encodings of all targets."""
        return self.target, *self.more

    @property
    def classes(self) -> int | None:
        """The number of classes, or None for a regression or several targets."""
        return len(self.target.words) if self.task == "classification" and not self.more else None

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the model's inputs, in order."""
        return tuple(name for feature in self.features for name in feature.columns)

    def x(self, table: RawTable) -> Array:
        """Encode a table's features as a float32 array (n, inputs), matching columns by name.

        Raises:
            DataError: If a column is missing or has another type.
        """
        by_name = {normalise_name(column.name): column for column in table.features}
        self._require_columns(by_name)
        return np.concatenate([one.of(by_name[normalise_name(one.name)]) for one in self.features], 1)

    def _require_columns(self, by_name: Mapping[str, RawColumn]) -> None:
        if missing := [one.name for one in self.features if normalise_name(one.name) not in by_name]:
            names = few([column.name for column in by_name.values()])
            raise DataError(f"no column {missing[0]!r}, or it is empty; there are {names}")

    def strange(self, table: RawTable) -> Iterator[str]:
        """Yield warnings about a new table: empty columns, unknown categories and outlying medians."""
        by_name = {normalise_name(column.name): column for column in table.features}
        self._require_columns(by_name)
        for feature in self.features:
            column = by_name[normalise_name(feature.name)]
            filled = ~column.gaps
            if not filled.any():
                yield f"warning: {feature.name!r} is empty in every row, and counts as unknown"
            elif feature.kind == "text":
                unknown = filled & (feature.codes(column) < 0)
                words = column.as_text().words
                unknown_words = dict.fromkeys(words[int(code)] for code in column.as_text().values[unknown])
                if unknown.any():
                    which = f"categories that the model does not know: {few([*unknown_words])}"
                    yield f"warning: {feature.name!r}: {unknown.sum()} rows have {which}"
            else:
                median = float(np.median(column.values[filled]))
                if abs(median - feature.mean) > _OUTLIER_STDS * feature.deviation:
                    yield (
                        f"warning: {feature.name!r}: the median is {median:.4g}, and the model learned "
                        f"from {feature.mean:.4g} on average: is it in another unit?"
                    )

    def y(self, *raw: RawColumn) -> Array:
        """Encode target columns that have no missing values.

        Returns:
            int64 classes or standardised float32 values, of shape (n,), or (n, k) for k targets.

        Raises:
            DataError: If a value is not one of the classes.
        """
        found = [
            self._encode_target(target, column) for target, column in zip(self.targets, raw, strict=True)
        ]
        return np.stack(found, 1) if self.more else found[0]

    def _encode_target(self, target: Feature, raw: RawColumn) -> Array:
        if self.task == "regression":
            return target.of(raw)[:, 0]
        codes: Array = target.codes(raw).astype(np.int64)
        if (codes < 0).any():
            word = raw.as_text().words[int(raw.as_text().values[codes.argmin()])]
            raise DataError(f"{word!r} is no class of {target.name!r} ({few(target.words)})")
        return codes

    def dumps(self) -> str:
        """Serialise the preprocessing as JSON."""
        return json.dumps(asdict(self), indent=2)

    @classmethod
    def loads(cls, text: str) -> Self:
        """Rebuild a preprocessing from the JSON that :meth:`dumps` wrote."""
        tree: dict[str, Any] = json.loads(text)
        features, target = (
            tuple(map(_feature_from_json, tree["features"])),
            _feature_from_json(tree["target"]),
        )
        more = tuple(map(_feature_from_json, tree.get("more", ())))
        return cls(features, target, tree["task"], tuple(tree["remarks"]), more, tree.get("declared", False))


def _feature_from_json(tree: dict[str, Any]) -> Feature:
    bounds = tree.get("bounds")
    return Feature(**tree | {"words": tuple(tree["words"]), "bounds": bounds and tuple(bounds)})


def sorted_categories(words: Sequence[str]) -> tuple[str, ...]:
    """Deduplicate and sort categories, identically at every site.

    Numbers come first by value, then "no" before "yes", then other text alphabetically. Yes/no answers in
    several languages are merged.
    """
    normalise, spellings = category_normaliser(words), dict[str, list[str]]()
    for word in words:
        spellings.setdefault(normalise(word), []).append(word)
    answered = normalise is _answer

    def key(word: str) -> tuple[int, float, str]:
        try:
            return 0, float(word), ""
        except ValueError:
            position = {"no": 0.0, "yes": 1.0}.get(normalise(word), 2.0) if answered else 2.0
            return 1, position, word.casefold()

    return tuple(
        sorted((several[0] if len(several) == 1 else one for one, several in spellings.items()), key=key)
    )
