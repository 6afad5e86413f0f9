"""Schedules and their analysis as one HTML page that needs nothing else: no network, no script, no font.

Everything that comes from a schedule is escaped, and the page forbids itself to load or run anything.
"""

from topokit.page.render import PageEntry, render_page, save_page

__all__ = ["PageEntry", "render_page", "save_page"]
