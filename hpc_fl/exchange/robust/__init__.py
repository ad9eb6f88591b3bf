"""Byzantine-robust aggregation rules, which combine the updates of B parties into one.

Every rule needs each party's own update, whereas the default weighted mean can be reduced from per-rank sums.
"""

from hpc_fl.exchange.robust.aggregator import Aggregator
from hpc_fl.exchange.robust.bounded import CentredClipping, NormBound
from hpc_fl.exchange.robust.bucketing import Bucketing
from hpc_fl.exchange.robust.geometric_median import GeometricMedian
from hpc_fl.exchange.robust.krum import Krum, MultiKrum
from hpc_fl.exchange.robust.mean import Mean
from hpc_fl.exchange.robust.median import Median
from hpc_fl.exchange.robust.senders_mean import SendersMean
from hpc_fl.exchange.robust.trimmed_mean import TrimmedMean

__all__ = [
    "Aggregator", "Bucketing", "CentredClipping", "GeometricMedian", "Krum", "Mean", "Median", "MultiKrum",
    "NormBound", "SendersMean", "TrimmedMean",
]  # fmt: skip
