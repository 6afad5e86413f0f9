"""In Python, an error shows where it was raised. The command prints only its message."""

from traceback import format_exception

import pytest

from topokit.errors import InputError
from topokit_cli.main import main
from topokit_trainer import Trainer, sweep, train


def refuse(*_):
    raise InputError("this cannot work") from KeyError("the cause")


@pytest.mark.parametrize("function", [train, sweep])
@pytest.mark.parametrize("part", ["data", "on_step"], ids=["before training", "during training"])
def test_an_error_keeps_its_traceback_and_its_cause(function, part):
    with pytest.raises(InputError, match="this cannot work") as caught:
        function("ring", nodes=4, steps=1, gradients="loop", **{part: refuse})
    printed = "".join(format_exception(caught.value))
    assert ", in refuse\n" in printed
    assert "KeyError: 'the cause'" in printed


def test_the_command_prints_no_traceback(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Trainer, "run", refuse)
    assert main(["train", "ring", "--nodes", "4", "--steps", "1", "--gradients", "loop"]) == 1
    printed = "".join(capsys.readouterr())
    assert "this cannot work" in printed
    assert "Traceback" not in printed
