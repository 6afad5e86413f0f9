from .counts import LabelCounts as LabelCounts
from .counts import LabelCountsLike as LabelCountsLike
from .counts import as_label_counts as as_label_counts
from .disagreement import DataDisagreement as DataDisagreement
from .disagreement import data_disagreement as data_disagreement
from .steady import steady_distance as steady_distance
