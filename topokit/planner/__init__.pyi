from .one_plan import Plan as Plan
from .planning import plan as plan
from .plans import Plans as Plans
from .sites import split_batch_seconds as split_batch_seconds
