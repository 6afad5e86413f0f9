"""The mixing schedule and its file format."""

from typing import TYPE_CHECKING

from topokit.schedule.claims import Claims
from topokit.schedule.model import Place, Schedule
from topokit.system.lazy import attach_lazily

if not TYPE_CHECKING:
    __getattr__, __dir__ = attach_lazily(__name__)

__all__ = ["Claims", "Place", "Schedule"]
