"""The garbage collector is postponed only once."""

import gc

from topokit.system.garbage import postpone_first_full_collection


def test_the_first_full_collection_restores_the_collector():
    gc.collect()  # an earlier test may have postponed it
    thresholds, callbacks = gc.get_threshold(), list(gc.callbacks)
    postpone_first_full_collection()
    assert gc.get_threshold()[:2] == thresholds[:2]
    assert gc.get_threshold()[2] > thresholds[2]
    assert len(gc.callbacks) == len(callbacks) + 1
    gc.collect()
    assert (gc.get_threshold(), gc.callbacks) == (thresholds, callbacks)
