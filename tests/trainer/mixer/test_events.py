"""Events go through the logger ``topokit``, which prints them to stderr unless a script configures it."""

import logging
import runpy
import sys
from importlib.util import find_spec

import pytest
from torch import nn

from topokit_trainer import ElasticMixer

pytestmark = pytest.mark.integration

EVENT = "oslo trains alone: neither TOPOKIT_INVITE nor TORCHFT_LIGHTHOUSE is set"


@pytest.fixture
def logger(monkeypatch):
    """Return the logger as it is before topokit is imported."""
    logger = logging.getLogger("topokit")
    level = logger.level
    logger.setLevel(logging.NOTSET)
    monkeypatch.setattr(logger, "handlers", [])
    monkeypatch.setattr(logger, "propagate", True)
    monkeypatch.setattr(logging.root, "handlers", [])
    yield logger
    logger.setLevel(level)


def import_topokit():
    runpy.run_path(find_spec("topokit_trainer.common.logger").origin)


def train_alone():
    with ElasticMixer(nn.Linear(2, 2), "ring", state=[], site="oslo"):
        pass


def test_an_event_is_printed_once_as_plain_text(logger, capsys):
    import_topokit()
    train_alone()
    assert capsys.readouterr() == ("", f"{EVENT}\n")


@pytest.mark.parametrize(("level", "prefix"), [(logging.NOTSET, "INFO:topokit:"), (logging.WARNING, "")])
def test_an_event_is_printed_once_if_the_script_logs_to_stderr(logger, capsys, level, prefix):
    import_topokit()
    logging.basicConfig()
    logging.root.handlers[0].setLevel(level)
    train_alone()
    assert capsys.readouterr() == ("", f"{prefix}{EVENT}\n")


def test_an_event_is_printed_once_if_stderr_was_replaced_after_the_script_set_up_logging(logger, capfd):
    import_topokit()
    assert sys.stderr is not sys.__stderr__  # pytest replaces it, as rich's progress bars do
    logging.basicConfig(stream=sys.__stderr__)
    train_alone()
    assert capfd.readouterr() == ("", f"INFO:topokit:{EVENT}\n")


def test_an_event_is_printed_once_if_the_script_logs_with_rich(logger, capsys):
    import_topokit()
    logging.basicConfig(handlers=[pytest.importorskip("rich.logging").RichHandler()])
    train_alone()
    assert "".join(capsys.readouterr()).count("oslo") == 1


@pytest.mark.parametrize("before_import", [False, True])
def test_an_event_reaches_the_log_file_of_the_script_and_stderr(logger, capsys, tmp_path, before_import):
    steps = [import_topokit, lambda: logging.basicConfig(filename=tmp_path / "train.log")]
    for step in reversed(steps) if before_import else steps:
        step()
    train_alone()
    logging.root.handlers[0].close()
    assert (tmp_path / "train.log").read_text() == f"INFO:topokit:{EVENT}\n"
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
