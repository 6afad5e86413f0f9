"""Make schedules, runs and states look as if an older release had stored them."""

import json
from pathlib import Path

from topokit.schedule.recipe import without_recipe
from topokit_trainer.compat.stored_runs import RULES_KEY
from topokit_trainer.mixer.state_keys import unpacked


def older_schedule(schedule, version="0.12.0"):
    return without_recipe(schedule).recording(topokit=version)


def as_older_release(folder):
    """Give all runs in and below a folder the rules of topokit 0.11 to 0.13."""
    for file in Path(folder).rglob("config.json"):
        file.write_text(json.dumps(json.loads(file.read_text()) | {RULES_KEY: "0.11"}))


def older_state(state):
    """Return a mixer's state as topokit 0.12 saved it, with only the hash and the name of its schedule."""
    return {key: value for key, value in unpacked(state).items() if key != "schedule file"} | {"version": 2}
