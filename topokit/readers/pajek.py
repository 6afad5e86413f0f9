"""Parse the lines of a Pajek file."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import NamedTuple

from topokit.errors import GraphError, count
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
    first_mode_vertices: int = 0  # in a two-mode network, links join these first vertices to the others

    def read(self, line: str, place: str) -> None:
        """Parse one line of a Pajek file: a section header, a vertex, a matrix row, or edges."""
        words = ["".join(groups) for groups in WORD_PATTERN.findall(line)]
        if not words or words[0].startswith("%"):
            return
        if words[0].startswith("*"):
            self.section = words[0].lower()
            if self.section == "*vertices":
                self._declare_vertices("".join(words[1:2]), place)
                first_mode = "".join(words[2:3])
                self.first_mode_vertices = int(first_mode[:30]) if first_mode.isdecimal() else 0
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

    def matrix_of_both_modes(self) -> list[list[str]]:
        """Return the symmetric matrix of a two-mode network, whose file has only the rows of the first mode."""
        num_rows = self.first_mode_vertices
        num_columns = len(self.labels) - num_rows
        if len(self.matrix) != num_rows or any(len(row) != num_columns for row in self.matrix):
            raise GraphError(
                f"*Vertices {len(self.labels)} {num_rows} needs a matrix with {count(num_rows, 'row')} of "
                f"{count(num_columns, 'number')}"
            )
        upper = [["0"] * num_rows + row for row in self.matrix]
        lower = [list(column) + ["0"] * num_columns for column in zip(*self.matrix, strict=True)]
        return upper + lower

    def _declare_vertices(self, number: str, place: str) -> None:
        if not number.isdecimal() or len(number) > 30:
            raise GraphError(f"{place}: *Vertices must be followed by the number of vertices, as in *Vertices 4")
        SCHEDULE_NODES_LIMIT.check(int(number))
        self.labels = {str(k): str(k) for k in range(1, int(number) + 1)}
