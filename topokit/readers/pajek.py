"""Parse the lines of a Pajek file."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import NamedTuple

from topokit.errors import GraphError
from topokit.readers.matrix_files import NUMBER_PATTERN
from topokit.system.sizes import SCHEDULE_NODES_LIMIT

WORD_PATTERN = re.compile(r"""\"([^"]*)"|'([^']*)'|(\S+)""")  # one word of a Pajek file, which may be quoted


class PajekEdge(NamedTuple):
    """An edge or an arc between two vertex numbers, and its place in the file."""

    directed: bool
    source: str
    target: str
    place: str
    attributes: dict[str, str]


@dataclass
class PajekParser:
    """The sections of a Pajek file."""

    labels: dict[str, str] = field(default_factory=dict)  # maps each vertex number to its label
    matrix: list[list[str]] = field(default_factory=list)
    edges: list[PajekEdge] = field(default_factory=list)
    section: str = ""

    def read(self, line: str, place: str) -> None:
        """Parse one line of a Pajek file: a section header, a vertex, a matrix row, or edges."""
        words = ["".join(groups) for groups in WORD_PATTERN.findall(line)]
        if not words or words[0].startswith("%"):
            return
        if words[0].startswith("*"):
            self.section = words[0].lower()
            if self.section == "*vertices":
                self._declare_vertices("".join(words[1:2]), place)
        elif self.section == "*vertices":
            self.labels[words[0]] = "".join(words[1:2]) or words[0]
        elif self.section == "*matrix":
            self.matrix.append(words)
        elif self.section.startswith(("*edge", "*arc")):
            source, *targets = words
            attributes = {}
            if not self.section.endswith("list"):
                if not targets:
                    raise GraphError(f"{place}: an edge must join two vertices, found {line.strip()!r}")
                if len(targets) > 1 and NUMBER_PATTERN.fullmatch(targets[1]):
                    attributes = {"weight": targets[1]}
                targets = targets[:1]
            directed = self.section.startswith("*arc")
            self.edges += [PajekEdge(directed, source, target, place, attributes) for target in targets]

    def _declare_vertices(self, number: str, place: str) -> None:
        if not number.isdecimal() or len(number) > 30:
            raise GraphError(f"{place}: *Vertices must be followed by the number of vertices, as in *Vertices 4")
        SCHEDULE_NODES_LIMIT.check(int(number))
        self.labels = {str(k): str(k) for k in range(1, int(number) + 1)}
