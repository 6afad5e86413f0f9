"""Events go through the logger ``topokit``, which prints them to stderr unless a script configures it."""

import logging
import runpy

import pytest
from torch import nn

from topokit_trainer.common import messages
from topokit_trainer.elastic import ElasticMixer

EVENT = "oslo trains alone: neither TOPOKIT_INVITE nor TORCHFT_LIGHTHOUSE is set"


@pytest.fixture
def logger(monkeypatch):
    """Return the logger as it is before topokit is imported."""
    logger = logging.getLogger("topokit")
    level = logger.level
    logger.setLevel(logging.NOTSET)
    monkeypatch.setattr(logger, "handlers", [])
    monkeypatch.setattr(logger, "propagate", True)
    yield logger
    logger.setLevel(level)


def import_topokit():
    runpy.run_path(messages.__file__)


def train_alone():
    with ElasticMixer(nn.Linear(2, 2), "ring", state=[], site="oslo"):
        pass


def test_an_event_is_printed_once_as_plain_text(logger, capsys, monkeypatch):
    monkeypatch.setattr(logging.root, "handlers", [logging.StreamHandler()])  # as after logging.basicConfig()
    import_topokit()
    train_alone()
    assert capsys.readouterr() == ("", f"{EVENT}\n")


@pytest.mark.parametrize("before_import", [False, True])
def test_the_level_silences_events(logger, capsys, before_import):
    steps = [import_topokit, lambda: logger.setLevel(logging.WARNING)]
    for step in reversed(steps) if before_import else steps:
        step()
    train_alone()
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize("before_import", [False, True])
def test_a_handler_redirects_events(logger, capsys, tmp_path, before_import):
    handler = logging.FileHandler(tmp_path / "events.log")
    steps = [import_topokit, lambda: setattr(logger, "handlers", [handler])]
    for step in reversed(steps) if before_import else steps:
        step()
    train_alone()
    handler.close()
    assert (tmp_path / "events.log").read_text() == f"{EVENT}\n"
    assert capsys.readouterr() == ("", "")
