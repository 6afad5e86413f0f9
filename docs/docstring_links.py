"""A Griffe extension that turns numpydoc's See Also and References into Markdown lists with links."""

import re
from typing import Any

from griffe import Extension, Object

RELATED = re.compile(r"^(topokit\w*\.[\w.]+) : ", re.MULTILINE)  # entries of See Also have their full names
REFERENCE = re.compile(r"^\.\. \[(\d+)\] (.*(?:\n +.+)*)", re.MULTILINE)
CITATION = re.compile(r"\[(\d+)\]_(?!\w)")
ADDRESS = re.compile(r"https://\S+[^\s.]")


def list_item(reference: re.Match[str]) -> str:
    """Convert one reference to an item of a numbered list."""
    number, text = reference.groups()
    return f"{number}. " + ADDRESS.sub(r"<\g<0>>", " ".join(text.split()))


class DocstringLinks(Extension):
    """The extension that mkdocs.yml names. Without it, each of these sections would be one paragraph."""

    def on_instance(self, *, obj: Object, **_: Any) -> None:
        """Rewrite a docstring before it is parsed."""
        if obj.docstring is not None:
            text = RELATED.sub(r"- [`\1`][\1]: ", obj.docstring.value)
            obj.docstring.value = CITATION.sub(r"\\[\1\\]", REFERENCE.sub(list_item, text))
