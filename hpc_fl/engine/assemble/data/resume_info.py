"""The facts that a resumed run keeps from its beginning."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from hpc_fl.data.local import Preprocessing


@dataclass(frozen=True)
class ResumeInfo:
    """The preprocessing, parties and split with which a resumed run began.

    Attributes:
        recipe: The preprocessing that all sites share, if any.
        own: Returns the preprocessing of the columns that only the named party has, if any.
        parties: The names of the earlier parties. They keep their ids, even if some are absent now.
        classes: The earlier number of classes, or 0.
        legacy_split: The run began before format 4, and keeps that release's reading of cells and its split,
            which was the same with and without differential privacy.
        resumed: The run has read its data before.
        unguarded: The run began in a release that did not keep private rows out of the model.
        replicates_inner_state: The run began in a release that always replicated optimiser state.
        blank_merged_cells: The run began in a release that read merged cells of workbooks as empty.
        statistics_from_trial: The run began in a release that, with ``training.local`` too, averaged only
            the running statistics that the trial pass changed.
        rounds_float64: The run began in a release that rounded all inputs to float32.
        monitors_mean_model: The run began in a release that, by default, stopped a personalised run and chose
            its best checkpoint by the mean of the parties' models.
        trains_all_norms: The run began without a normalisation layer that stays in evaluation mode.
        scores_all_samples: The run began in a release that scored a party on all its samples or on none.
        earlier_gossip: The run began in a release that placed parties without regard to the graph, and whose
            top-k gossip did not rotate.
        unnamed_gossip_rules: The run began before the rules of compressed gossip had names.
        shares_frozen: The run began in a release whose parties shared a frozen parameter that changes.
        weighs_by_size: The run began in a release that weighted a custom loss's micro-batches by size.
        resets_adafactor: The run began in a release that never kept Adafactor's state between rounds.
        drops_numeric_answers: The run began in a release that read only prompts if the answers were numbers.
        unnamed_nodes: The run began in a release that did not match a graph file's nodes to parties by name.
        fixed_groups: The run began in a release whose vmap groups did not follow a GPU's memory.
        earlier_windows: The run began in a release that held out random windows of text, and kept all the
            windows of a shuffled role.
        starts_from_global_model: The run began in a release that gave it no step-ahead error feedback.
        uncompensated: The run has a user's codec, and began in a release that gave those no extrapolation.
        usual_shift: The run began in a release in which DiLoCo started no further ahead than others.
        encodes_all: The run began in a release that had no default for ``exchange.exact``.
        overshoots: The run began in a release in which DiLoCo with Adam started up to 2 residuals ahead, and
            extrapolated beyond the stable limit.
        extrapolates_exact: The run began in a release that also extrapolated the tensors that bypass the
            codec.
        exact_under_signs: The run began in a release that gave ``exchange.exact`` its default under signSGD.
    """

    recipe: Preprocessing | None = None
    own: Callable[[str], Preprocessing | None] = lambda _: None
    parties: tuple[str, ...] = ()
    classes: int = 0
    legacy_split: bool = False
    resumed: bool = False
    unguarded: bool = False
    replicates_inner_state: bool = False
    blank_merged_cells: bool = False
    statistics_from_trial: bool = False
    rounds_float64: bool = False
    monitors_mean_model: bool = False
    trains_all_norms: bool = False
    scores_all_samples: bool = False
    earlier_gossip: bool = False
    unnamed_gossip_rules: bool = False
    shares_frozen: bool = False
    weighs_by_size: bool = False
    resets_adafactor: bool = False
    drops_numeric_answers: bool = False
    unnamed_nodes: bool = False
    fixed_groups: bool = False
    earlier_windows: bool = False
    starts_from_global_model: bool = False
    uncompensated: bool = False
    usual_shift: bool = False
    encodes_all: bool = False
    overshoots: bool = False
    extrapolates_exact: bool = False
    exact_under_signs: bool = False

    @property
    def reads_as_earlier(self) -> bool:
        """Whether the run reads its data differently from a new run."""
        return self.legacy_split or self.blank_merged_cells or self.drops_numeric_answers


NEW_RUN: Final = ResumeInfo()
"""The value for a new run."""
