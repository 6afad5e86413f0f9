"""The exact mean along weighted spanning trees: their design for a network, their cost, and lower bounds.

A report's *lower bound* holds for every method that sums along spanning trees and returns the result along the same
edges. That includes hierarchical all-reduces, but not a ring, which can be faster if links are very asymmetric. Its
*bound from cuts* holds for every algorithm: however the nodes are split in two, a full vector must cross each way.
"""

from topokit.system.lazy import attach_exports

__getattr__, __dir__, __all__ = attach_exports(__name__)
