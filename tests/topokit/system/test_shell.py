"""Printed commands reach the program unchanged, in the shell of each system."""

import json
import subprocess
import sys

import pytest

from topokit.system import shell
from topokit.text.commands import command_line

WINDOWS_WORDS = {
    r"C:\runs\a.json": r"C:\runs\a.json",
    "learned:degree=3,period=2": "learned:degree=3,period=2",
    "10%": "10%",
    "": '""',
    "my ring.json": '"my ring.json"',
    "it's": '"it\'s"',
    "R&D|<x>^(1)": '"R&D|<x>^(1)"',
    "my runs\\": '"my runs\\\\"',
    'a"b&c': '"a""b&c"',
    "a%PATH%": '"a"%"PATH"%',
}


@pytest.fixture
def windows(monkeypatch):
    monkeypatch.setattr(shell, "IS_WINDOWS", True)


def test_the_shell_of_this_system_passes_on_each_word():
    program = [sys.executable, "-S", "-c", "import json, sys; print(json.dumps(sys.argv[1:]))"]
    line = shell.join([*program, *WINDOWS_WORDS])
    printed = subprocess.run(line, shell=True, capture_output=True, text=True, check=True).stdout
    assert json.loads(printed) == list(WINDOWS_WORDS)


@pytest.mark.usefixtures("windows")
def test_windows_gets_the_syntax_of_cmd():
    assert {word: shell.quote(word) for word in WINDOWS_WORDS} == WINDOWS_WORDS
    assert command_line("train", "my ring.json", o=r"runs\a") == r'topokit train "my ring.json" -o runs\a'
    assert shell.with_variables({"A": "b c"}, "python x.py") == 'set "A=b c" && python x.py'
    assert shell.continue_lines(["topokit train", "  ring"]) == "topokit train ^\n  ring"


@pytest.mark.usefixtures("windows")
def test_a_typed_path_keeps_its_backslashes_on_windows():
    assert shell.split(r'work\train.py --data "C:\my data"') == [r"work\train.py", "--data", r"C:\my data"]
