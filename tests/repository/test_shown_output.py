"""The checker of the pages' outputs accepts differences in rounding, and rejects wrong numbers."""

import pytest

from support.commands.shown_output import TIGHT, WIDE, Checker, matches, tolerance_for


@pytest.mark.parametrize(
    ("expected", "got"),
    [
        ("a gap of 0.1370.", "a  gap\nof 0.1371.\n"),
        ("231.2ms", "231.3ms"),
        ("0.9999", "1"),
        ("1e-04", "0.0001"),
        ("...\nring 0.25\n...", "runs ring 0.5 ring 0.25 end"),
        ("... 0.25", "a 0.25 b 0.25"),
        ("0.37... (a)", "0.3799 (a)"),
        ("...", ""),
    ],
)
def test_the_same_output_matches(expected, got):
    assert matches(expected, got)


@pytest.mark.parametrize("tolerance", [TIGHT, WIDE])
@pytest.mark.parametrize(
    ("expected", "got"),
    [
        ("accuracy 0.95", "accuracy 0.85"),
        ("gap 0.5", "gap -0.5"),
        ("gap 0.5", "gap nan"),
        ("gap 0.5", "loss 0.5"),
        ("1.5e-09", "1.5e-08"),
        ("10000 steps", "10001 steps"),
        ("gap 1", "gap 1.0001"),
        ("version 0.100.0", "version 0.101.0"),
        ("...0.5", "10.5"),
        ("...0.5", "-0.5"),
        ("...17 rounds", "117 rounds"),
        ("--momentum 0.9 --lr 0.1", "--momentum 0.94 --lr 0.1"),
        ("0.37...", "0.38"),
        ("0.5", "0.5 more"),
        ("0.5", "more 0.5"),
        ("... 0.1 ... 0.2 ...", "a 0.2 b 0.1 c"),
        ("aa...aa", "aaa"),
        ("", "more"),
    ],
)
def test_another_output_does_not(expected, got, tolerance):
    assert not matches(expected, got, tolerance)


@pytest.mark.parametrize(
    ("command", "is_wide"),
    [
        ("topokit --quiet train ring -n 8", True),
        ("topokit design learned:degree=3 -n 10", True),
        ("topokit design sensors.gml --for training", True),
        ("topokit compare ring base-2 -n 24 --for training", False),
        ("topokit.spectral_gap('ring', nodes=8)", False),
    ],
)
def test_only_training_and_searches_may_differ_by_percents(command, is_wide):
    assert matches("0.95", "0.93", tolerance_for(command)) == is_wide


def test_many_omissions_need_no_backtracking():
    assert not matches("... 0.5 " * 200 + "... 0.7", "a 0.5 " * 2000)


def test_doctests_have_the_same_tolerance():
    assert Checker().check_output("a\n<BLANKLINE>\n0.3333\n", "a\n\n0.3334\n", 0)
    assert not Checker().check_output("0.3333\n", "0.3343\n", 0)
