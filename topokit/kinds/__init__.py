"""The kinds of mixing schedules, which define how the matrix of round t is generated.

Every kind returns round t as a `MixingMatrix`, and its content as JSON values. `topokit.schedule` adds the provenance
and the claims, and writes files.
"""

from topokit.kinds.edges import Matchings, Pairwise
from topokit.kinds.faults import Mixing
from topokit.kinds.kind import Kind
from topokit.kinds.sequences import Cyclic, Drawn, Sampled
from topokit.kinds.teleport import Team, Teleport
from topokit.kinds.trees import Tree, Trees

__all__ = ["Cyclic", "Drawn", "Kind", "Matchings", "Mixing", "Pairwise", "Sampled", "Team", "Teleport", "Tree", "Trees"]
