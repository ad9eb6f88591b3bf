"""The facts that a resumed run keeps from its beginning."""

from collections.abc import Callable
from dataclasses import dataclass, fields
from typing import Annotated, Any, Final, NamedTuple, get_args

from hpc_fl.data.local import Preprocessing


class _BeforeFormat(NamedTuple):
    """Marks a flag that is set for every run whose format is below ``number``."""

    number: int


@dataclass(frozen=True)
class ResumeInfo:
    """The preprocessing, parties and split with which a resumed run began, and its release's behaviour.

    A stored run resumes with the data and the method with which it began. Its rounding and its sampled scores
    may change with the release, and corrections of wrong results apply to it too. A release that changes the
    method raises the format of the run folders, and adds a flag here that keeps the earlier behaviour. The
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
    replicates_inner_state: Annotated[bool, _BeforeFormat(5)] = False
    """Those releases always replicated optimiser state."""
    blank_merged_cells: Annotated[bool, _BeforeFormat(6)] = False
    """Those releases read merged cells of workbooks as empty."""
    statistics_from_trial: Annotated[bool, _BeforeFormat(6)] = False
    """Even with ``training.local``, those releases averaged only the statistics that a trial changed."""
    rounds_float64: Annotated[bool, _BeforeFormat(7)] = False
    """Those releases rounded all inputs to float32."""
    monitors_mean_model: Annotated[bool, _BeforeFormat(7)] = False
    """By default, those releases judged a personalised run by the mean of the parties' models."""
    trains_all_norms: bool = False
    """The run began without a normalisation layer that stays in evaluation mode."""
    scores_all_samples: Annotated[bool, _BeforeFormat(7)] = False
    """Those releases scored a party on all its samples or on none."""
    earlier_gossip: Annotated[bool, _BeforeFormat(7)] = False
    """Those releases placed parties without regard to the graph, and did not rotate top-k gossip."""
    unnamed_gossip_rules: Annotated[bool, _BeforeFormat(8)] = False
    """In those releases, the rules of compressed gossip had no names."""
    shares_frozen: Annotated[bool, _BeforeFormat(8)] = False
    """In those releases, parties shared a frozen parameter that changes."""
    weighs_by_size: Annotated[bool, _BeforeFormat(8)] = False
    """Those releases weighted a custom loss's micro-batches by size."""
    resets_adafactor: Annotated[bool, _BeforeFormat(8)] = False
    """Those releases never kept Adafactor's state between rounds."""
    drops_numeric_answers: Annotated[bool, _BeforeFormat(8)] = False
    """Those releases read only prompts if the answers were numbers."""
    unnamed_nodes: Annotated[bool, _BeforeFormat(8)] = False
    """Those releases did not match a graph file's nodes to parties by name."""
    fixed_groups: Annotated[bool, _BeforeFormat(8)] = False
    """In those releases, vmap groups did not follow a GPU's memory."""
    earlier_windows: Annotated[bool, _BeforeFormat(9)] = False
    """Those releases held out random windows of text, and kept all the windows of a shuffled role."""
    starts_from_global_model: bool = False
    """The run began in a release that gave it no step-ahead error feedback."""
    uncompensated: bool = False
    """The run has a user's codec, and began in a release that gave those no extrapolation."""
    usual_shift: Annotated[bool, _BeforeFormat(11)] = False
    """In those releases, DiLoCo started no further ahead than other strategies."""
    encodes_all: Annotated[bool, _BeforeFormat(11)] = False
    """Those releases had no default for ``exchange.exact``."""
    overshoots: Annotated[bool, _BeforeFormat(12)] = False
    """In those releases, DiLoCo with Adam started up to 2 residuals ahead, and extrapolated too far."""
    extrapolates_exact: Annotated[bool, _BeforeFormat(12)] = False
    """Those releases also extrapolated the tensors that bypass the codec."""
    exact_under_signs: Annotated[bool, _BeforeFormat(12)] = False
    """Those releases gave ``exchange.exact`` its default under signSGD."""
    frozen_by_trial: Annotated[bool, _BeforeFormat(14)] = False
    """Those releases never trained a parameter that the model had frozen during a trial pass."""
    accepted: frozenset[str] = frozenset()
    """The entries of ``accept`` that hold on this rank unlisted, since the run began before that key."""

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
