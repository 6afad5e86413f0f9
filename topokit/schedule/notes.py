"""Tell the user how a schedule came about: how its input was read, and whether Ctrl-C cut its design short."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import takewhile

from topokit.errors import join_with_and, warn_user
from topokit.graphs.links import ONE_WAY_HEADER_NOTE
from topokit.schedule.model import Schedule

READING_NOTE_PREFIXES = ("read as a directed ", "read as an undirected ", ONE_WAY_HEADER_NOTE)  # see `design_links`
READING_OPTION_PATTERN = re.compile("--(header|round-length|weights|directed|undirected)")
WEIGHTING_PLACEHOLDER = "\0"


def without_reading_notes(saved: Schedule) -> Schedule:
    """Drop the notes that would seem to describe a schedule's file, and the advice that needs its graph's file."""
    notes = []
    for note in saved.notes:
        statement = without_advice(note, READING_OPTION_PATTERN)
        if statement and not note.startswith(READING_NOTE_PREFIXES):
            notes.append(statement)
    if tuple(notes) == saved.notes:
        return saved
    return saved.recording(notes=notes)


def without_advice(note: str, options: re.Pattern[str]) -> str:
    """Cut a note before its first clause that names one of these options."""
    return "; ".join(takewhile(lambda clause: not options.search(clause), note.split("; ")))


def labelled_notes(schedules: Iterable[tuple[str, Schedule]]) -> list[str]:
    """Return each note once, after the labels of all schedules that have it, whatever their weightings are."""
    owners: dict[str, dict[str, str]] = {}  # for each note, the weighting of each label
    for label, schedule in schedules:
        weighting = str(schedule.origin.weights)
        for note in schedule.notes:
            template = note.replace(f" {weighting} weights", f" {WEIGHTING_PLACEHOLDER} weights", 1)
            owners.setdefault(template, {})[label] = weighting
    notes = []
    for template, weightings in owners.items():
        note = template.replace(WEIGHTING_PLACEHOLDER, join_with_and(dict.fromkeys(weightings.values())))
        notes.append(f"{join_with_and(weightings)}: {note}")
    return notes


def was_interrupted(schedule: Schedule) -> bool:
    """Return whether Ctrl-C interrupted the search or optimisation that produced a schedule."""
    return schedule.origin.was_stopped_by("interrupt")


def warn_if_interrupted(schedule: Schedule) -> Schedule:
    """Return a schedule, with a warning if Ctrl-C cut its design short."""
    if was_interrupted(schedule):
        warn_user(f"the design of {schedule.name} was interrupted; this is the best result so far", every_time=True)
    return schedule


def raise_if_interrupted(schedule: Schedule) -> Schedule:
    """Return a schedule, or raise `KeyboardInterrupt` if Ctrl-C cut its design short."""
    if was_interrupted(schedule):
        raise KeyboardInterrupt
    return schedule
