"""The decay factors of the measures of training: how much a gradient step shrinks the differences between models.

Users know this factor as the option ``memory``. A factor closer to 1 stands for a lower learning rate, and gives more
weight to the modes that mix slowly.
"""

# The default of the steady distance, chosen on three training settings; `make reproduce NAME=topologies` tests it on
# others. The search for rounds minimizes this distance for training, and the costs on a network were fitted with it.
DEFAULT_DECAY = 0.9
# Ranks for training on given links. They mix slowly, so the default overrates one round on all links.
GIVEN_LINKS_DECAY = 0.98
# The search for rounds uses this for agreement: the slowest modes then dominate the distance, as they do the rounds to
# agree. At 0.999, they dominate so much that the search ends in worse local minima.
AGREEMENT_DECAY = 0.98
# The disagreement of the data, which `learn` and `place` minimize, counts a bias that persists for about 100 steps.
DATA_DECAY = 0.99
MAX_DECAY = 0.99  # the work of measuring a steady distance grows as 1 / (1 - memory)


def append_distance_settings(text: str, decay: float, rounds_per_step: int = 1) -> str:
    """Add the memory and the rounds per step to a steady distance or to its heading, unless they are the defaults.

    Examples
    --------
    >>> append_distance_settings("distance", 0.9), append_distance_settings("distance", 0.98)
    ('distance', 'distance (memory 0.98)')
    """
    details = []
    if decay != DEFAULT_DECAY:
        details.append(f"memory {decay:g}")
    if rounds_per_step != 1:
        details.append(f"{rounds_per_step} rounds")
    if not details:
        return text
    return f"{text} ({', '.join(details)})"
