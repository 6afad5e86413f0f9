"""What commands do that tests need once in a process, or never: it took them more time than all else."""

from functools import cache

import typer.main


@cache
def once(function):
    """Give the function such that it answers a question once."""
    return cache(function)


def build_once(monkeypatch):
    """Let Typer put the command line together for the first command only."""
    monkeypatch.setattr(typer.main, "get_command", once(typer.main.get_command))


def leave_unpainted(monkeypatch):
    """Write empty files for pictures, which are composed all the same."""
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", lambda self, target, **options: None)
