"""The preprocessing of plain tables, which hold only numbers: standardised columns and numbered classes.

Unlike the fit of :mod:`hpc_fl.tables.preprocessing.prepare`, it keeps every column, and needs only the sums
with which the sites compare such tables in any case. Labels are shared only if they may be codes.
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

_IF_INDICES: Final = "If they are the indices of the model's outputs, set data.classes"
_STANDARDISED: Final = "the numbers are standardised; data.prepare=none uses them as they are"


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
        recipe = self._unchanged(classes)
        tables = self._read(recipe)
        if classes and not labels_are_numbers:
            codes = self._codes(lambda: tables, renumbers_offsets=True)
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
        recipe = replace(
            recipe,
            features=tuple(features),
            target=recipe.target if classes else target,
            remarks=(_STANDARDISED, *recipe.remarks),
        )
        plain = self.loaded.plain
        outdated = None if plain is None else scale_warning(plain.large)
        return self._samples(tables, recipe, [note for note in self.loaded.notes if note != outdated]), recipe

    def with_numbered_codes(self) -> tuple[LocalData, Preprocessor | None]:
        """Number sparse class codes, and leave all other values as they are (collective)."""
        recipe = self._unchanged(classes=1)
        codes = self._codes(lambda: self._read(recipe), renumbers_offsets=False)
        if not codes:
            return self.loaded, None
        recipe = self._with_codes(recipe, codes)
        return self._samples(self._read(recipe), recipe, self.loaded.notes), recipe

    def _unchanged(self, classes: int) -> Preprocessor:
        """Return the preprocessing that changes no value. Without ``classes``, the task is a regression."""
        features = tuple(Feature(name, "number") for name in self.columns)
        target = Feature(self.target, "number")
        return Preprocessor(features, target, "classification" if classes else "regression", plain=True)

    def _read(self, recipe: Preprocessor) -> RawSiteTables:
        plain: PlainTables | None = self.loaded.plain
        return RawSiteTables(self.loaded.name, {}) if plain is None else plain.read(recipe)

    def _codes(self, read: Callable[[], RawSiteTables], *, renumbers_offsets: bool) -> list[int]:
        """Return the labels of all sites if they are codes, and nothing if they are indices (collective).

        Sparse labels are codes. With ``renumbers_offsets``, so are labels that begin above 1.
        """
        labels: Sequence[int] = [] if self.loaded.plain is None else self.loaded.plain.labels
        is_sparse = bool(labels) and are_sparse(labels[-1], len(labels))
        begins_low = labels[0] <= 1 if labels else bool(self.loaded.classes)
        any_sparse, any_low = self.any_site([is_sparse, begins_low])
        if not any_sparse and (any_low or not renumbers_offsets):
            return []

        # A site may have few of many classes, so only the labels of all sites decide.
        tables = read()
        if self.sites.several and labels:
            try:
                tables.require_shareable_classes()
            except DataError as error:
                raise DataError(f"{error}. {_IF_INDICES}") from error
        codes = sorted(int(code) for (code,) in self.sites.union((label,) for label in labels))
        if not are_sparse(codes[-1], len(codes)):
            return codes if renumbers_offsets and not any_low and len(codes) > 1 else []

        site_rows = sum(len(table.target.values) for table in tables.tables.values())
        rows = int(self.sites.sum(np.array([site_rows], np.int64))[0])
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

    def _samples(self, tables: RawSiteTables, recipe: Preprocessor, notes: Sequence[str]) -> LocalData:
        return replace(tables.samples(recipe), notes=(*notes, *recipe.remarks))
