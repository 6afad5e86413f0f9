"""A random schedule has no period to export, so the error names the option that selects rounds."""

import re

import pytest


@pytest.mark.parametrize("to", ["permutations", "sendrecv", "schedule", "csv", "npz"])
def test_the_suggested_rounds_can_be_exported(run, to):
    command = ["export", "random-matching", "-n", "4", "--to", to, "-o", f"rounds.{to}"]
    refused = run(*command)
    assert refused.status == 1
    advice = re.search(r"--rounds\s+\S+", refused.stderr)[0]
    assert run(*command, *advice.split()).status == 0
