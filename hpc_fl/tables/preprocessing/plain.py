"""The preprocessing of plain tables, which hold only numbers: standardised columns and numbered classes.

Unlike the fit of :mod:`hpc_fl.tables.preprocessing.prepare`, it keeps every column, and needs only the sums
with which the sites compare such tables in any case. Labels are shared only if they may be codes, and never
under secure aggregation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Protocol

import numpy as np
from numpy.typing import NDArray

from hpc_fl.data.local import LocalData
from hpc_fl.data.source import are_sparse
from hpc_fl.errors import DataError, few
from hpc_fl.tables.preprocessing.anonymous_union import Sites
from hpc_fl.tables.preprocessing.column_summary import are_measurements
from hpc_fl.tables.preprocessing.prepare import RawSiteTables
from hpc_fl.tables.preprocessing.preprocessor import Feature, Preprocessor
from hpc_fl.tables.preprocessing.profile import Moments

_IF_INDICES: Final = "If they are the indices of the model's outputs, set data.classes to their number"
_IF_CODES: Final = (
    "To number them 0, 1, 2, ... and scale the features, set data.prepare=auto, or list the labels in "
    "data.categories and the features in data.ranges"
)
_STANDARDISED: Final = (
    "the numbers are standardised, so the model expects scaled rows: predict with hpc-fl apply, or scale "
    "them by the run folder's preparation.json. data.prepare=none uses the numbers as they are"
)
_PLAUSIBLE_CLASSES: Final = 100
"""So many classes may have samples, however few rows there are."""


@dataclass(frozen=True)
class PlainTables:
    """A site's tables of numbers, which a run may still standardise.

    Attributes:
        read: Reads the files again, in float64 and with the columns of a preprocessing.
        target: The target's name.
        labels: The sorted distinct labels. Empty for a regression, and if ``data.classes`` is set.
        large: The quoted names of the features whose values are far from 0.
    """

    read: Callable[[Preprocessor], RawSiteTables]
    target: str
    labels: Sequence[int]
    large: Sequence[str]


class Flags(Protocol):
    """Collectives that show what holds at any site, but not at which."""

    secure: bool

    def __call__(self, flags: Sequence[bool]) -> NDArray[np.bool_]:
        """Return where any site's flag is set."""

    def maximum(self, number: int) -> int:
        """Return the largest of the sites' numbers."""


def scale_warning(large: Sequence[str]) -> str:
    """Return the warning about features so large that usual learning rates fail."""
    return (
        f"warning: {few([*large], 4)}: values far from 0, with which training may fail: "
        "data.prepare=auto scales each column alike at every site"
    )


@dataclass(frozen=True)
class PlainFit:
    """The fit of one preprocessing to the plain tables of all sites.

    Attributes:
        loaded: This site's data as they were read. A site without tables has no ``plain``.
        columns: The names of the features.
        target: The target's name.
        sites: Sums and unions over the sites.
        any_site: Flags over the sites.
    """

    loaded: LocalData
    columns: Sequence[str]
    target: str
    sites: Sites
    any_site: Flags

    def standardised(self, *, labels_are_numbers: bool) -> tuple[LocalData, Preprocessor]:
        """Standardise every column but a target of labels, and number class codes (collective).

        Args:
            labels_are_numbers: Whether the loss takes each label as a number, so that it must stay as it is.
        """
        classes = self.any_site.maximum(self.loaded.classes or 0)
        recipe = Preprocessor(
            tuple(Feature(name, "number") for name in self.columns),
            Feature(self.target, "number"),
            "classification" if classes else "regression",
            plain=True,
        )
        plain: PlainTables | None = self.loaded.plain
        tables = RawSiteTables(self.loaded.name, {}) if plain is None else plain.read(recipe)
        if classes and not labels_are_numbers:
            codes = self._codes(tables, classes)
            recipe = self._with_codes(recipe, codes) if codes else self._with_classes(recipe, range(classes))

        profiles = [
            table.profile(recipe.features, targets=not classes) for table in tables.training_tables().values()
        ]
        moments = Moments.pooled(profiles, len(self.columns) + 1, self.sites.sum)
        *features, target = (
            replace(column, count=int(count), mean=float(mean), deviation=float(deviation) or 1.0)
            for column, count, mean, deviation in zip(
                (*recipe.features, recipe.target), moments.count, moments.mean, moments.deviation, strict=True
            )
        )
        recipe = replace(recipe, features=tuple(features), remarks=(_STANDARDISED, *recipe.remarks))
        if not classes:
            units = (
                "the model's outputs, the loss and your own metrics are those of the standardised target, "
                f"({self.target!r} - {target.mean:.6g}) / {target.deviation:.6g}"
            )
            recipe = replace(recipe, target=target, remarks=(*recipe.remarks, units))

        outdated = None if plain is None else scale_warning(plain.large)
        notes = [note for note in self.loaded.notes if note != outdated]
        return replace(tables.samples(recipe), notes=(*notes, *recipe.remarks)), recipe

    def require_indices(self, classes: int) -> None:
        """Raise DataError unless some site's labels begin at 0 or 1, or are dense (collective)."""
        are_indices = self._begins_low() or not are_sparse(classes - 1, len(self._labels()))
        if classes and not self.any_site([are_indices])[0]:
            raise self._ambiguous_labels(classes)

    def _ambiguous_labels(self, classes: int) -> DataError:
        return DataError(
            f"target {self.target!r} has few labels, up to {classes - 1}, which may be codes. {_IF_INDICES}. "
            f"{_IF_CODES}. For numbers to estimate, set data.task=regression."
        )

    def _labels(self) -> Sequence[int]:
        return [] if self.loaded.plain is None else self.loaded.plain.labels

    def _begins_low(self) -> bool:
        """Return whether this site's labels begin at 0 or 1, as they do if it sets ``data.classes``."""
        labels = self._labels()
        return labels[0] <= 1 if labels else bool(self.loaded.classes)

    def _codes(self, tables: RawSiteTables, classes: int) -> list[int]:
        """Return the labels of all sites if they are codes, and nothing if they are indices (collective)."""
        labels = self._labels()
        site_rows = sum(len(table.target.values) for table in tables.tables.values())
        rows = int(self.sites.sum(np.array([site_rows], np.int64))[0])
        if self.any_site.secure or self.any_site([self._begins_low()])[0]:
            self.require_indices(classes)
            # One large code beside a 0 would give the model far more outputs than there are rows.
            if are_sparse(classes - 1, max(rows, _PLAUSIBLE_CLASSES)) and self.any_site([bool(labels)])[0]:
                raise self._ambiguous_labels(classes)
            return []

        if self.sites.several and labels:
            try:
                tables.require_shareable_classes()
            except DataError as error:
                raise DataError(f"{error}. {_IF_INDICES}") from error
        codes = sorted(int(code) for (code,) in self.sites.union((label,) for label in labels))
        if not are_sparse(codes[-1], len(codes)):
            return codes if len(codes) > 1 else []
        if are_measurements(len(codes), rows):
            raise DataError(
                f"target {self.target!r} has {len(codes)} different values in {rows} rows, which are no "
                f"classes: for numbers to estimate, set data.task=regression. {_IF_INDICES}"
            )
        return codes

    def _with_classes(self, recipe: Preprocessor, labels: Sequence[int]) -> Preprocessor:
        words = tuple(f"{label:.15g}" for label in labels)  # as RawColumn.as_text spells them
        return replace(recipe, target=Feature(self.target, "text", words=words))

    def _with_codes(self, recipe: Preprocessor, codes: Sequence[int]) -> Preprocessor:
        recipe = self._with_classes(recipe, codes)
        return replace(recipe, remarks=(f"classes of {self.target!r}: {few(recipe.target.words, 20)}",))
