"""Make schedules, runs and states look as if an older release had stored them."""

import json
from pathlib import Path

from topokit.schedule.recipe import without_recipe
from topokit_trainer.mixer.state_keys import unpacked


def older_schedule(schedule, version="0.12.0"):
    return without_recipe(schedule).recording(topokit=version)


def as_older_release(folder, rules="0.14"):
    """Remove the identity from all runs in and below a folder, which may have no code of the user."""
    for file in Path(folder).rglob("config.json"):
        entries = {"topokit_rules": rules, "code": {"--python": "3.11"}}
        file.write_text(json.dumps(json.loads(file.read_text()) | entries))
        file.with_name("identity.json").unlink()
        file.with_name("split.npz").unlink(missing_ok=True)
        for header in file.parent.glob("checkpoints/*/run.json"):
            header.write_text(json.dumps(json.loads(header.read_text()) | {"version": 3}))


def older_state(state):
    """Return a mixer's state as topokit 0.12 saved it, with only the hash and the name of its schedule."""
    return {key: value for key, value in unpacked(state).items() if key != "schedule file"} | {"version": 2}
