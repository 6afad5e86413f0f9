"""The network of a run, as its setting ``links``.

Settings are short texts. So a network becomes a links file, and its setting is a file name with the hash of that
content. A run saves the file in its folder. NumPy is imported late, to keep ``--help`` fast.
"""

from __future__ import annotations

import hashlib
import re
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Any

from topokit.errors import InputError
from topokit.text.files import write_text

if TYPE_CHECKING:
    from topokit.network import Network

LINKS_FILE_PATTERN = re.compile(r"links-[0-9a-f]{16}\.csv")


class GivenNetwork(str):
    """The file name of a network, which carries the file's content."""

    content: str


def as_links(value: Any) -> str | None:
    """Return the setting for a path or a `Network`."""
    if value is None or isinstance(value, str):  # it may be a `GivenNetwork`, which must keep its content
        return value
    if isinstance(value, PurePath):
        return str(value)
    from topokit.network import Network

    if not isinstance(value, Network):
        raise InputError(f"links must be a links file or a topokit.network.Network, got {type(value).__name__}")
    content = value.dumps()
    name = GivenNetwork(f"links-{hashlib.sha256(content.encode()).hexdigest()[:16]}.csv")
    name.content = content
    return name


def save_links(links: str | None, folder: Path) -> None:
    """Write the file of a network that was passed as an object."""
    if isinstance(links, GivenNetwork):
        write_text(folder / links, links.content)


def links_path(links: str, folder: Path | None) -> str:
    """Return the path of a links file. One that `save_links` wrote lies in the run's `folder`."""
    if folder is not None and LINKS_FILE_PATTERN.fullmatch(links):
        return str(folder / links)
    return links


def load_network(links: str | None, nodes: int, folder: Path | None) -> Network | None:
    """Return the network that the setting of the run in `folder` stands for."""
    from topokit.network import Network

    if links is None:
        return None
    if isinstance(links, GivenNetwork):
        return Network.loads(links.content, "links", nodes=nodes)
    return Network.load(links_path(links, folder), nodes=nodes)
