"""Design, verify and analyse gossip topologies for decentralized deep learning.

The workflow is graph -> weights -> schedule -> analysis:

    >>> import topokit
    >>> schedule = topokit.design("one-peer-exponential", 16)
    >>> print(topokit.analyze(schedule).exact_averaging.sentence())
    exact after 4 rounds, proved

Names are imported on first use, so importing the package is fast.
"""

from topokit.system.lazy import attach_exports

__getattr__, __dir__, __all__ = attach_exports(__name__)
