"""The kinds of message that evaluation and the round records send."""

from typing import Final

from hpc_fl.comm.gate.declaration import MessageKind

SCORE_SUMS: Final = MessageKind(
    "score sums",
    "in each evaluation, sums over the held-out rows: losses, hits, squared errors, the numbers of rows and "
    "people, and for two classes counts and sums by range of the model's score. A personalised or gossip run "
    "also sends such sums for the parties' own models",
    "the scores of all sites together, and how many held-out people each class has in total. Outcomes are "
    "counted only in ranges of at least `data.least` people, and on either side of the probability 0.5",
    confidential=True,
)
FINAL_HISTOGRAM: Final = MessageKind(
    "final score histogram",
    "at the end of the run, a histogram of the final model's scores on the held-out rows, without outcomes",
    "the scores that occur at any site, but not their sites or outcomes",
    confidential=True,
)
MINIMUM_COUNT: Final = MessageKind(
    "minimum count",
    "the site's `data.least`",
    "each site's setting",
)
SAMPLE_SIZE: Final = MessageKind(
    "sample size",
    "for data that are read on demand, the size of one sample, to decide how to score the parties",
    "the size of one sample of each site",
)
SITE_SCORES: Final = MessageKind(
    "site scores",
    "each party's accuracy or loss, and its AUROC with the interval; under secure aggregation only at the "
    "end of the run, and otherwise in each evaluation",
    "these scores of the parties with at least `data.least` people (in each class for the AUROC), from which "
    "a small party's class counts can be inferred; and which parties fall short, and by how many people "
    "together",
)
METRIC_STATES: Final = MessageKind(
    "metric states",
    "in each evaluation, the summed states of the metrics in `evaluate.metrics`, also for the parties' own "
    "models if these are scored",
    "the total of each state, in as much detail as the metric keeps",
    confidential=True,
)
METRIC_RESULTS: Final = MessageKind(
    "metric results",
    "the shapes of those states, the type of a metric's error, and from rank 0 the metrics' values",
    "the same",
)
CONSENSUS_MODEL: Final = MessageKind(
    "consensus model",
    "under gossip, the sum of the site's models, to evaluate their mean",
    "nothing: gossip cannot be combined with secure aggregation",
    confidential=True,
)
DUALITY_GAP: Final = MessageKind(
    "duality gap",
    "with `training.solver: cocoa`, the site's terms of the primal and dual objectives",
    "the totals over all sites",
    confidential=True,
)
ROUND_COSTS: Final = MessageKind(
    "round costs",
    "a round's seconds by phase and bytes by kind, at the end the peak memory, and without secure "
    "aggregation the number of clipped updates",
    "each site's speed and memory use, which grow with the size of its data",
)
