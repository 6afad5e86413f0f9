"""What the last release's manual documents still exists, unless an upgrade step in the changelog names it."""

import json
import re

import pytest

from support.released.commits import ROOT
from support.released.surface import documented_surface

RELEASED = json.loads((ROOT / "tests/data/released/surface.json").read_text())


def losses(released, today):
    """Yield a description of each thing that is gone, and the word by which an upgrade step names it."""
    for owner, words in released.items():
        if owner not in today:
            yield owner, re.split("[. ]", owner)[-1]
            continue
        gone = set(words.split()) - set(today[owner].split())
        for word in sorted(gone):
            method, _, name = word.rpartition(".")
            if method not in gone:  # the arguments of a method go with it
                yield f"{owner}: {word}", name.removesuffix("=")


def unannounced_losses(released, today, changelog, version):
    newer, heading, _ = changelog.partition(f"\n## {version}\n")
    assert heading, f"the changelog has no section for {version}"
    steps = " ".join(re.findall(r"### Upgrading\n(.*?)(?=\n#|\Z)", newer, re.DOTALL))
    named = re.findall(r"[\w-]+", " ".join(re.findall("`([^`]*)`", steps)))
    constructors = re.findall(r"`(\w+)\(\.\.\.\)`", steps)  # `Name(...)` stands for all arguments of that call
    unnamed = [loss for loss, word in losses(released, today) if word not in named]
    return [loss for loss in unnamed if not any(re.search(rf"\.{name}: \w+=$", loss) for name in constructors)]


def test_only_a_new_upgrade_step_announces_a_loss():
    released = {"topokit plan": "--jitter --memory", "topokit.Plan": "time= lines lines.file=", "topokit.beta": ""}
    today = {"topokit plan": "--seed", "topokit.Plan": ""}
    changelog = """
## 2.0
### Removed
- `--memory`
### Upgrading
- Omit `--jitter`, `--memory-limit` and `Plan(time=)`. Compute beta yourself.
## 1.0
### Upgrading
- Do not call `lines`.
"""
    expected = ["topokit plan: --memory", "topokit.Plan: lines", "topokit.beta"]
    assert unannounced_losses(released, today, changelog, "1.0") == expected


@pytest.mark.integration
def test_nothing_is_gone_without_an_upgrade_step():
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    lost = unannounced_losses(RELEASED["surface"], documented_surface(), changelog, RELEASED["version"])
    assert not lost, "gone without an upgrade step:\n" + "\n".join(lost)
