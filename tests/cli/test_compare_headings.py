"""A column of `topokit compare` has the same heading in every table, on a terminal and in a pipe."""

import re

import pytest

NETWORK = ("--model-size", "100MB", "--bandwidth", "1Gbit/s")


def tables_of(output):
    """Return the cells of each printed column by its heading. Two spaces separate the cells."""
    columns = {}
    for table in re.findall(r"^schedule  .*(?:\n\S.*  .*)+", output, re.MULTILINE):
        headings, *rows = (re.split("  +", line.strip()) for line in table.splitlines())
        for heading, *cells in zip(headings, *rows, strict=True):
            assert heading == "schedule" or heading not in columns
            columns.setdefault(heading, cells)
    return columns


@pytest.fixture
def compare(run, monkeypatch):
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("COLUMNS", "250")  # so that no heading is wrapped
    return lambda *words: run("compare", *words).stdout


@pytest.mark.parametrize(
    "options",
    [
        ("random-matching",),
        ("random-matching", "--for", "agreement"),
        ("base-2", *NETWORK),
        ("base-2", "--for", "training", *NETWORK),
        ("complete", "--for", "training", "--rounds-per-step", 2),
        ("pairwise:graph=ring",),
    ],
)
def test_all_keeps_the_columns_of_the_short_table_and_adds_as_many_as_announced(compare, options):
    short_output = compare("ring", *options, "-n", 6)
    short = tables_of(short_output)
    full = tables_of(compare("ring", *options, "-n", 6, "--all"))
    assert "peers" in short
    assert list(full.items())[: len(short)] == list(short.items())
    assert f"See {len(full) - len(short)} more columns" in short_output


def test_selected_columns_and_sweeps_have_the_headings_of_the_short_table(compare):
    headings = ["schedule", "peers", "rounds", "spectral gap", "distance"]
    assert list(tables_of(compare("ring", "-n", 6, "--columns", ",".join(headings)))) == headings
    assert "spectral gap" in tables_of(compare("ring", "-n", "6,8"))


def test_a_pipe_gets_the_table_of_all(run, compare, monkeypatch):
    on_terminal = tables_of(compare("ring", "-n", 6, "--all"))
    monkeypatch.setenv("TTY_COMPATIBLE", "0")
    assert list(tables_of(run("compare", "ring", "-n", 6).stdout).items()) == list(on_terminal.items())
