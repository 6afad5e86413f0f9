"""Label skew: each node's label counts, and the disagreement that they cause in training with a schedule."""

from topokit.skew.counts import LabelCounts, LabelCountsLike, as_label_counts
from topokit.skew.disagreement import DataDisagreement, data_disagreement
from topokit.skew.steady import steady_distance

__all__ = [
    "DataDisagreement",
    "LabelCounts",
    "LabelCountsLike",
    "as_label_counts",
    "data_disagreement",
    "steady_distance",
]
