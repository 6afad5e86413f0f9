"""A plugin of pytest. In conftest.py, its hook would not apply to the source files, which compile the kernels."""

import fcntl

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let one worker at a time import a module: the others find its bytecode, and the kernels in numba's cache."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)
