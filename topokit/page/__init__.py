"""Render schedules and their analysis as one self-contained HTML page, without scripts or external resources.

All text that comes from a schedule is escaped, and the page's content security policy forbids loading or running
anything.
"""

from topokit.page.render import PageEntry, render_page, save_page

__all__ = ["PageEntry", "render_page", "save_page"]
