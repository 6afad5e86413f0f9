"""Commas in a parameter of a user's topology."""

import pytest

from topokit import InputError, compare

MODULE = """
import networkx as nx

def hops(nodes, length=2, first=3):
    return nx.circulant_graph(nodes, [first, length + 1])

def listed(nodes, lengths):
    return nx.circulant_graph(nodes, lengths)

def as_text(nodes, lengths="1", more: str | None = None):
    return nx.circulant_graph(nodes, [int(each) for each in f"{lengths},{more}".split(",")])
"""


@pytest.fixture(autouse=True)
def module(tmp_path, monkeypatch):
    (tmp_path / "with_commas.py").write_text(MODULE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)


def peers(*names):
    return [row["max_degree"] for row in compare(list(names), 12, columns=["peers"]).rows]


def test_the_error_shows_names_that_work():
    with pytest.raises(InputError, match="length takes one value, got '2,5'") as raised:
        peers("with_commas:hops:length=2,5,first=1")
    names = str(raised.value).split("once for each: ")[1].split()
    assert names == ["with_commas:hops:length=2,first=1", "with_commas:hops:length=5,first=1"]
    assert peers(*names) == [4, 3]


def test_lists_and_texts_keep_their_commas():
    with pytest.raises(InputError, match=r"write 'lengths=\[1,3\]'"):
        peers("with_commas:listed:lengths=1,3")
    assert peers("with_commas:listed:lengths=[1,3]", "with_commas:as_text:lengths=1,2,more=3,4") == [4, 8]
