"""A Markdown extension that replaces links to the repository's code by paths, because the site has only docs/."""

import re

from markdown import Extension, Markdown
from markdown.postprocessors import Postprocessor

LINK_TO_CODE = re.compile(r'<a href="(?:\.\./)+((?:topokit|trainer|cli|tests)/[^"]+)">(.*?)</a>')
# The site shows the docstrings themselves in place of this paragraph, which generate_api.py writes.
LINKS_TO_DOCSTRINGS = re.compile(r"<p><code>make docs</code> builds this page .*?</p>")


class PathsForLinks(Postprocessor):
    """Replaces the links in a page's HTML."""

    def run(self, text: str) -> str:
        """Return the page with each link's text and its path."""
        text = LINKS_TO_DOCSTRINGS.sub("", text)
        return LINK_TO_CODE.sub(r"\2 in <code>\1</code>", text)


class SourceLinks(Extension):
    """The extension that mkdocs.yml names."""

    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        """Register the replacement among the last steps."""
        md.postprocessors.register(PathsForLinks(md), "source_links", 1)
