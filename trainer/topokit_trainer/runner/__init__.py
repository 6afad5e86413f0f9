"""The experiment runner behind ``topokit train``: algorithms on real or virtual nodes, and their records."""
