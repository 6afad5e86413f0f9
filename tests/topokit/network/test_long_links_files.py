"""Links are read by column, with the values and the errors that reading row by row would give."""

from fractions import Fraction

import numpy as np
import pytest

from topokit import InputError
from topokit.network import Network
from topokit.text.cells import read_table
from topokit.text.flat_rows import read_flat_table

HEADER = "source,target,bandwidth_mbps,latency_ms"


def star(cells):
    return [f"hub,h{k},{rate},{time}" for k, (rate, time) in enumerate(cells)]


@pytest.mark.parametrize(("unit", "factor"), [("", 125_000), ("Gbit/s", 125 * 10**6), (" MiB/s", 2**20)])
def test_numbers_are_rounded_once(unit, factor):
    numbers = [f"{x:.{k % 12}f}" for k, x in enumerate(np.random.default_rng(0).uniform(1, 1000, 200))]
    network = Network.loads("\n".join([HEADER, *star((number + unit, number) for number in numbers)]))
    expected = [(float(Fraction(number) * factor), float(Fraction(number) / 1000)) for number in numbers]
    assert [(link.bandwidth, link.latency) for link in network.links[:200]] == expected


def test_the_first_invalid_line_is_named_whichever_column_it_fails_in():
    rows = star([(8, 1)] * 100)
    rows[90] = ",h90,8,1"
    rows[70] = rows[3]
    rows[40] = "hub,h40,8,soon"
    for row, message in [
        (40, "line 42: the column latency is 'soon'"),
        (70, "line 72: the link hub,h3 already appears in line 5"),
        (90, "line 92: the column source is empty"),
    ]:
        with pytest.raises(InputError, match=message):
            Network.loads("\n".join([HEADER, *rows]))
        rows[row] = f"hub,h{row},8,1"


@pytest.mark.parametrize("text", ["a,b,,\n\n,,\n,c\n", "a ; b;\n ; \n# note\nc;d e", "a\t\tb\t\n\tc", '"a,b",c', ""])
def test_flat_rows_are_the_rows_of_the_table(text):
    assert read_flat_table(text).as_table() == read_table(text)
