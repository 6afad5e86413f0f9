"""Check lists of neighbours. networkx splits the lines of an ``.adjlist`` file at spaces, whatever they contain."""

from __future__ import annotations

import re
from collections.abc import Sequence

from topokit.errors import GraphError

NETWORKX_HEADER_PATTERN = re.compile(r"#.*\n# GMT ")  # the header of `networkx.write_adjlist`


def describe_name_mismatch(keys: Sequence[object], neighbours: Sequence[object]) -> str:
    """Describe lists of neighbours in which each node may have two names, such as node1 and 1."""
    if len(keys) < 2 or not neighbours or not set(keys).isdisjoint(neighbours):
        return ""
    return (
        f"no neighbour (such as {neighbours[0]!s:.40}) is a key (such as {keys[0]!s:.40}), which makes "
        f"{len({*keys, *neighbours})} nodes; use the same names for both, or if they are other nodes, give each a list"
    )


def require_space_separated_names(rows: Sequence[Sequence[str]], text: str) -> None:
    """Raise `GraphError` unless the words in the `rows` of a file with this `text` are the names of its nodes."""
    heads = dict.fromkeys(row[0] for row in rows)
    neighbours = [word for row in rows for word in row[1:]]
    suspects = [word for word in (*heads, *neighbours) if re.search(r"[,;{]|:$", word)]
    # Names such as host:port have their colon everywhere.
    only_heads_have_colons = all(":" in head for head in heads) and not any(":" in word for word in neighbours)
    if not neighbours or only_heads_have_colons:
        suspects += [head for head in heads if re.search(r"[:|]", head)]
    if suspects:
        raise GraphError(
            f"each line must list a node and its neighbours with spaces between them; see {suspects[0][:40]!r}"
        )
    if not NETWORKX_HEADER_PATTERN.match(text):
        return
    unknown = [word for word in neighbours if word not in heads]
    if unknown:
        raise GraphError(
            f"networkx begins a line with each node, but none begins with {unknown[0][:40]!r}; if the names of the "
            "nodes contain spaces, save the graph with networkx.write_graphml, and otherwise add a line with that node"
        )
