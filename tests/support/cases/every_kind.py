"""A small rule of every kind of schedule, with exact, floating-point and irrational weights."""

from fractions import Fraction

import numpy as np

from topokit import MixingMatrix, design
from topokit.kinds import Cyclic, Drawn, Matchings, Pairwise, Sampled, Teleport, Tree, Trees
from topokit.kinds.failing import Failing
from topokit.matrix.null_filter import NullFilter
from topokit.topologies import one_peer_exponential


def exchange(share, over=1):
    """Two nodes that give each other this share of their values."""
    return MixingMatrix.from_quotients(2, [0, 0, 1, 1], [0, 1, 0, 1], [over - share, share, share, over - share], over)


PAIR, FLOATS = exchange(1, 2), MixingMatrix.from_matrix(np.array([[0.7, 0.3], [0.3, 0.7]]))
LARGE = exchange(3**38, 2**62 - 1)  # a quotient that rounds otherwise when its parts are rounded first
RULES = {
    "cyclic": Cyclic(one_peer_exponential(6)),
    "floats": Cyclic([FLOATS]),
    "mixed": Cyclic([exchange(1, 3), FLOATS, LARGE]),
    "filters": Cyclic([MixingMatrix.from_filter(5, NullFilter(2, Fraction(2, 5)))]),
    "two copies": design("ceca-2p", 5).rule,
    "push-pull": design("tree-push-pull", 5).rule,
    "sampled": Sampled([FLOATS, PAIR], [0.25, "3/4"], seed=2**64 - 1),
    "drawn": Drawn(7, "groups", {"size": 3}, seed=1),
    "matchings": Matchings(4, [[(0, 1), (2, 3)], [(2, 1)]], ["1/3", 0.5], "2/5", seed=8),
    "teleport": Teleport(9, [[MixingMatrix.from_matrix(np.eye(1))], one_peer_exponential(4), [FLOATS]], seed=3),
    "pairwise": Pairwise(4, [(0, 1), (1, 2), (3, 2)], ["1/2", 1.5, f"1/{10**39}"], seed=0),
    "failures": Failing(Cyclic(one_peer_exponential(6)), 0.25, 0.1, seed=5),
    "drawn failures": Failing(Drawn(6, "matching", {}, seed=1), 0.5, 0, seed=1),
    "trees": Trees([Tree(Fraction(1, 3), (-1, 0, 1)), Tree(Fraction(2, 3), (2, 2, -1))]),
}
