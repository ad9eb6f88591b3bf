"""The provenance of a data set: the data-dependent steps on which its differential privacy depends."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final


@dataclass(frozen=True, slots=True)
class Provenance:
    """The steps through which one private row can influence other samples or the model's shape.

    Each step is a clause that completes "no epsilon is reported because ..." and says what to declare.

    Attributes:
        public: The data are published or generated, so loading and partitioning them reveals nothing.
        across_parties: Steps whose result all parties share, such as fitted means. They void every bound.
        within_party: Steps that mix only rows of one table, such as a stratified split. They void a
            per-sample bound, but not a bound on a party's whole table.
        split_by_content: A row's own features decide whether it is held out. Adding or removing a row then
            moves no other row, but replacing one can change the number of training samples.
        class_advice: How to declare the number of classes, if it was read off the labels.
    """

    public: bool = False
    across_parties: tuple[str, ...] = ()
    within_party: tuple[str, ...] = ()
    split_by_content: bool = False
    class_advice: str = field(default="", compare=False)

    @classmethod
    def combined(cls, parts: Iterable[Provenance]) -> Provenance:
        """Return the provenance of data that consist of all ``parts``."""
        parts = list(parts)
        return cls(
            public=bool(parts) and all(part.public for part in parts),
            across_parties=tuple(dict.fromkeys(step for part in parts for step in part.across_parties)),
            within_party=tuple(dict.fromkeys(step for part in parts for step in part.within_party)),
            split_by_content=any(part.split_by_content for part in parts),
            class_advice=max((part.class_advice for part in parts), default=""),
        )


INFERRED_CLASSES: Final = "the number of classes is read from the training labels"
"""The beginning of the step that :func:`of_inferred_classes` reports."""
PUBLIC: Final = Provenance(public=True)
AS_GIVEN: Final = Provenance()
"""Private samples that are used exactly as the user supplied them."""


def of_inferred_classes(classes: int, in_test_set: int, advice: str) -> Provenance:
    """Return the provenance of a number of classes that was read off the labels.

    Two classes are the smallest possible label set, and a test set that the user supplies is not protected.
    Only a larger number reveals a private label, through the width of the model's output.

    Args:
        classes: The number of classes in all samples.
        in_test_set: The number that the user's test set alone implies.
        advice: How to declare the number.
    """
    if classes <= max(2, in_test_set):
        return Provenance(class_advice=advice)
    return Provenance(across_parties=(f"{INFERRED_CLASSES} ({advice})",), class_advice=advice)
