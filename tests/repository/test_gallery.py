"""The gallery shows what the registry holds, and its commands make the schedules that it describes."""

import re
import runpy
import shlex
from math import cos, pi
from pathlib import Path
from types import SimpleNamespace

import pytest
from PIL import Image

from topokit import Schedule
from topokit.registry import TOPOLOGIES
from topokit_cli.main import main

from support.commands.quick_commands import build_once

pytestmark = pytest.mark.integration

gallery = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "docs" / "generate_gallery.py")))
TEXT = gallery.PAGE.read_text(encoding="utf-8")
GAP = re.compile(r"spectral gap ([\d.]+)")


def test_the_page_is_up_to_date():
    page = gallery.page()
    assert GAP.sub("", page) == GAP.sub("", TEXT), "run make docs"
    # A gap such as 0.125 may round either way.
    assert list(map(float, GAP.findall(page))) == pytest.approx(list(map(float, GAP.findall(TEXT))), abs=0.011)


def test_the_ring_has_the_gap_of_its_formula():
    gap = 2 * (1 - cos(2 * pi / 12)) / 3
    assert f"12 nodes · up to 2 peers per round · spectral gap {gap:.2g}" in gallery.section(TOPOLOGIES["ring"])


def test_every_topology_has_two_pictures():
    files = set(gallery.PICTURES.iterdir())
    assert {gallery.PAGE.parent / path for path in re.findall('src="(.*?)"', TEXT)} == files
    assert len(files) == 2 * len(TOPOLOGIES)


def test_the_commands_make_the_examples(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    build_once(monkeypatch)
    commands = dict(re.findall(r"^### (\S+).*?^topokit (.*?)$", TEXT, re.DOTALL | re.MULTILINE))
    for name, entry in TOPOLOGIES.items():
        assert main(shlex.split(commands[name])) == 0
        assert Schedule.load("schedule.json").content_hash == gallery.example(entry).content_hash


def test_pictures_are_drawn(tmp_path):
    gallery.draw("ring", tmp_path)
    for name in ("ring.png", "ring-small.png"):
        with Image.open(tmp_path / name) as drawn, Image.open(gallery.PICTURES / name) as stored:
            assert drawn.size == stored.size
            assert len(drawn.getcolors()) > 2
