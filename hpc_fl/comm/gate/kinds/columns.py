"""The messages with which sites agree on the preprocessing of their tables."""

from typing import Final

from hpc_fl.comm.gate.declaration import MessageKind

PREPROCESSING_NEED: Final = MessageKind(
    "preprocessing need",
    "whether the site has data, whether they need preprocessing, and its numbers of tables and columns",
    "the same, for each site",
)
COLUMN_NAMES: Final = MessageKind(
    "column names",
    "the names of each table's features and targets, and `data.least`",
    "each site's column names, and so which columns it lacks, leaves empty or excludes",
)
COLUMN_STATISTICS: Final = MessageKind(
    "column statistics",
    "for each column that all tables have: its type, whether values are missing, counts, sums and sums of "
    "squares, the range of codes from 0 or 1 up to 11, the categories that at least `data.least` people have "
    "with their counts, and whether it has a warning; the target's classes, or the values of "
    "`data.positive`; which declared columns and positive values exist",
    "totals over all sites: means and standard deviations, the largest site's sums up to a factor of 256, "
    "and each type, range, category, class and warning with the number of tables that have it, but not "
    "which. A site can subtract its own part from every total",
    confidential=True,
)
DECLARED_COLUMNS: Final = MessageKind(
    "declared columns",
    "`data.ranges`, `data.categories`, `data.positive` and the names of features and targets, as configured",
    "each site's declaration, which is not computed from its data",
)
