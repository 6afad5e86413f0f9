"""A Markdown extension that typesets ``$...$`` and ``$$...$$`` as MathML, so that the site needs no script for it."""

import html
import re

from markdown import Extension, Markdown
from markdown.postprocessors import Postprocessor
from math_core import LatexToMathML

# pymdownx.arithmatex finds the equations, and wraps them like this.
EQUATION = re.compile(r'<(span|div) class="arithmatex">\\[(\[](.*?)\\[)\]]</\1>', re.DOTALL)


def typeset(equation: re.Match[str]) -> str:
    """Convert one equation. Invalid LaTeX raises an error, which fails the build."""
    tag, latex = equation.groups()
    mathml = LatexToMathML().convert_with_local_state(html.unescape(latex), displaystyle=tag == "div")
    return f'<{tag} class="equation">{mathml}</{tag}>'


class Equations(Postprocessor):
    """Replaces the equations in a page's HTML."""

    def run(self, text: str) -> str:
        """Return the page with MathML instead of LaTeX."""
        return EQUATION.sub(typeset, text)


class MathML(Extension):
    """The extension that mkdocs.yml names."""

    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        """Register the conversion as the last step."""
        md.postprocessors.register(Equations(md), "mathml", 0)
