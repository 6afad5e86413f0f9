"""A worker searches only the objects of its last run for cycles."""

import subprocess
import sys

import pytest

PROGRAM = """
import gc, weakref
from topokit.system.garbage import collecting_new_garbage, freeze_imports

freeze_imports()
with collecting_new_garbage():
    import colorsys
assert not any(each is colorsys for each in gc.get_objects())
with collecting_new_garbage():
    def cycle(): ...
    cycle.itself = cycle
    reference = weakref.ref(cycle)
    del cycle
assert reference() is None
"""


@pytest.mark.integration
def test_later_imports_are_frozen_too_and_cycles_are_still_freed():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
