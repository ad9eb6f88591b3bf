"""Byzantine-robust aggregation rules, which combine the updates of B parties into one.

Every rule needs each party's own update, whereas the default weighted mean can be reduced from per-rank sums.
"""

from hpc_fl.robust.aggregator import Aggregator
from hpc_fl.robust.bounded import CentredClipping, NormBound
from hpc_fl.robust.bucketing import Bucketing
from hpc_fl.robust.geometric_median import GeometricMedian
from hpc_fl.robust.krum import Krum, MultiKrum
from hpc_fl.robust.mean import Mean
from hpc_fl.robust.median import Median
from hpc_fl.robust.senders_mean import SendersMean
from hpc_fl.robust.trimmed_mean import TrimmedMean

__all__ = [
    "Aggregator", "Bucketing", "CentredClipping", "GeometricMedian", "Krum", "Mean", "Median", "MultiKrum",
    "NormBound", "SendersMean", "TrimmedMean",
]  # fmt: skip
