"""The facts that a resumed run keeps from its beginning."""

from collections.abc import Callable
from dataclasses import dataclass, fields
from typing import Annotated, Any, Final, NamedTuple, get_args

from hpc_fl.checkpoint.identity import StoredTensors
from hpc_fl.data.local import Preprocessing

FROZEN_WRITES: Final = "frozen_writes"
"""The refusal of a write to a frozen parameter that parties share. No new run can waive it."""


class _BeforeFormat(NamedTuple):
    """Marks a flag that is set for every run whose format is below ``number``."""

    number: int


@dataclass(frozen=True)
class ResumeInfo:
    """The preprocessing, parties and split with which a resumed run began, and the tensors that it shares.

    A stored run resumes with the data with which it began, and with today's arithmetic. A release that reads
    or splits data differently raises the format of the run folders, and adds a flag here. The
    docstring of a flag with ``_BeforeFormat(n)`` says what the releases before format n did.
    """

    recipe: Preprocessing | None = None
    """The preprocessing that all sites share, if any."""
    own: Callable[[str], Preprocessing | None] = lambda _: None
    """Returns the preprocessing of the columns that only the named party has, if any."""
    parties: tuple[str, ...] = ()
    """The names of the earlier parties. They keep their ids, even if some are absent now."""
    classes: int = 0
    """The earlier number of classes, or 0."""
    legacy_split: Annotated[bool, _BeforeFormat(4)] = False
    """Those releases read cells differently, and their split did not depend on differential privacy."""
    resumed: bool = False
    """The run has read its data before."""
    unguarded: bool = False
    """The run began in a release that did not keep private rows out of the model."""
    blank_merged_cells: Annotated[bool, _BeforeFormat(6)] = False
    """Those releases read merged cells of workbooks as empty."""
    drops_numeric_answers: Annotated[bool, _BeforeFormat(8)] = False
    """Those releases read only prompts if the answers were numbers."""
    unnamed_nodes: Annotated[bool, _BeforeFormat(8)] = False
    """Those releases did not match a graph file's nodes to parties by name."""
    earlier_windows: Annotated[bool, _BeforeFormat(9)] = False
    """Those releases held out random windows of text, and kept all the windows of a shuffled role."""
    other_arithmetic: Annotated[bool, _BeforeFormat(12)] = False
    """Those releases computed some runs differently. This only decides on a notice."""
    earlier_model: Annotated[bool, _BeforeFormat(15)] = False
    """Those releases built the model from the script's NumPy generator, and kept what its trial had written.

    Both decide the frozen tensors, by which a resumed run recognises its model.
    """
    guessed_loss: Annotated[bool, _BeforeFormat(15)] = False
    """Those releases chose a loss where the model or the targets had two readings.

    They ignored a loss for optional labels and a final softmax, and one site decided on soft labels.
    """
    unnamed_sites: Annotated[bool, _BeforeFormat(15)] = False
    """Those releases dropped the names of a function's sites, so a number in the weights was an id."""
    float32_weights: Annotated[bool, _BeforeFormat(16)] = False
    """Those releases held the global weights and the targets of a float64 model in float32."""
    resets_tensors: Annotated[bool, _BeforeFormat(16)] = False
    """Those releases kept only a party's plain attributes, and none under ``training.local``."""
    mixed_encodings: Annotated[bool, _BeforeFormat(16)] = False
    """Those releases read a UTF-8 file in ``data.encoding`` if one of its lines was not UTF-8."""
    tensors: StoredTensors | None = None
    """Which tensors the newest checkpoint shares, or None if there is no checkpoint."""
    accepted: frozenset[str] = frozenset()
    """The refusals that are waived on this rank, since the run began before them.

    These are entries of ``accept``, and :data:`FROZEN_WRITES`.
    """

    @property
    def reads_as_earlier(self) -> bool:
        """Whether the run reads its data differently from a new run."""
        return self.legacy_split or self.blank_merged_cells or self.drops_numeric_answers


NEW_RUN: Final = ResumeInfo()
"""The value for a new run."""


def flags_of_format(run_format: int) -> dict[str, Any]:
    """Return the values, by name, of those flags of :class:`ResumeInfo` that follow from a run's format."""
    flags = {}
    for field in fields(ResumeInfo):
        for annotation in get_args(field.type):
            if isinstance(annotation, _BeforeFormat):
                flags[field.name] = run_format < annotation.number
    return flags
