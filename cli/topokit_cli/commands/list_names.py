"""``topokit list``: show the names that other commands accept."""

from __future__ import annotations

import inspect
import re
import shutil
import textwrap
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

from topokit.text.tables import format_for_display
from topokit_cli.options.formats import Format
from topokit_cli.options.shared import argument, refuse
from topokit_cli.options.sources import topology_registry, weighting_registry
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Block, Result, Table, View
from topokit_trainer.common import specs
from topokit_trainer.runner.config import catalog
from topokit_trainer.runner.config.settings import option_flag

if TYPE_CHECKING:
    from topokit.registry import Topology

OTHER_OBJECTIVES = {
    "fmmc": "the smallest SLEM of nonnegative symmetric weights on the graph",
    "fdla": "the smallest SLEM of all symmetric weights on the graph; weights may be negative",
    "seconds": "the predicted seconds to reduce the consensus error 1000-fold on a network; rounds may differ",
    "disagreement": "the predicted disagreement of the nodes' models in training, given --label-counts",
}
ListKind = Literal["topologies", "weights", "objectives", "algorithms", "compressors", "datasets", "models"]
TOPOLOGY_ATTRIBUTES = ("name", "summary", "kind", "sizes", "degree", "period", "exact", "directed", "source")
TOPOLOGY_HEADINGS = {
    "sizes": "exists for",
    "degree": "degree",
    "period": "period",
    "exact": "exact",
    "directed": "directed",
}
# For the lists that print one paragraph per entry: the keys to show, and their labels.
DETAIL_LABELS = {
    "topologies": TOPOLOGY_HEADINGS | {"weights": "weights", "source": "source", "also": "also named"},
    "algorithms": {"needs": "needs", "memory": "memory", "traffic": "bytes", "options": "options", "source": "source"},
    "compressors": {"written": "written", "contraction": "omega", "bits": "bits", "source": "source"},
}


def list_names(
    what: ListKind = argument(
        "'topologies' (the default), 'weights', 'objectives', 'algorithms', 'compressors', 'datasets' or 'models'.",
        "WHAT",
        "topologies",
    ),
    name: str | None = argument("Name of a topology to describe.", "[NAME]", None),
    form: Format = ...,  # type: ignore[assignment]
) -> None:
    """List the available topologies, algorithms and other names.

    \b
    Examples:
      topokit list topologies
      topokit list topologies base
      topokit list algorithms --json

    For topologies, "exact" says when one period averages exactly, and "degree" is the maximum degree in a round.

    For algorithms, "bytes" is the size of one message; `topokit analyze` counts the messages of a schedule.

    For compressors, "omega" is the constant in E |x - C(x)|^2 <= (1 - omega) |x|^2, for a vector x of d numbers.
    """
    if name is not None and what != "topologies":
        refuse("NAME", "only topologies can be described individually")
    if name is None:
        entries = _list_entries(what)
    else:
        topology_name = topology_registry().read(name)[0]  # without its parameters
        topology = topology_registry().resolve(topology_name)[0]
        entries = [_topology_entry(topology)]
    form.show(NamesResult(what, entries, is_single=name is not None))
    if what == "topologies" and name is None and not form.json:
        out.advise("Describe one, with its parameters", "topokit list topologies random-regular")


@dataclass(frozen=True)
class NamesResult(Result):
    """The entries of a list, or a single one that was asked for by name."""

    what: ListKind
    entries: list[dict[str, Any]]
    is_single: bool

    def print_json(self) -> None:
        """Print the entries."""
        out.json(self.entries, indent=2)

    def blocks(self, view: View) -> Iterator[Block]:
        """Yield a row for each entry, or a paragraph if its details do not fit into a row."""
        is_short = view is View.SHORT and not self.is_single
        if self.what == "topologies" and not self.is_single:
            keys = ["name", "degree", "exact"] if is_short else ["name", *TOPOLOGY_HEADINGS, "source"]
            rows = [[entry[key] for key in keys] for entry in self.entries]
            yield Table([TOPOLOGY_HEADINGS.get(key, key) for key in keys], rows)
        elif is_short or self.what not in DETAIL_LABELS:
            yield Table.of_facts((entry["name"], entry["summary"]) for entry in self.entries)
        else:
            yield "\n\n".join(_format_entry(entry, DETAIL_LABELS[self.what]) for entry in self.entries)
            if self.what == "algorithms":
                out.note("memory is what each node stores in addition to its parameters, gradient and optimizer state")
        if is_short and self.what in DETAIL_LABELS:
            yield "See the details and sources with --all."


def _format_entry(entry: dict[str, Any], labels: dict[str, str]) -> str:
    """Format one entry of a list, wrapped to the width of the terminal."""
    width = min(max(shutil.get_terminal_size().columns, 60), 120)
    label_width = max(map(len, labels.values())) + 2
    paragraphs = {"  ": entry["summary"]}
    for key, label in labels.items():
        if entry[key] in (None, "", []):
            continue
        text = ", ".join(entry[key]) if key == "options" else format_for_display(entry[key])
        paragraphs[f"  {label:<{label_width}}"] = text
    for name, text in entry.get("described", {}).items():
        if name in entry["required"]:
            default = "REQUIRED"
        elif entry["parameters"][name] is None:
            default = "..."
        else:
            default = entry["parameters"][name]
        paragraphs[f"  -p {name}={default}  "] = text
    fill = partial(textwrap.fill, width=width, break_on_hyphens=False, break_long_words=False)
    lines = [fill(text, initial_indent=head, subsequent_indent=" " * len(head)) for head, text in paragraphs.items()]
    return "\n".join([entry["name"], *lines])


def _list_entries(what: ListKind) -> list[dict[str, Any]]:
    if what == "topologies":
        kinds = ("static", "sequence", "random")
        return [
            _topology_entry(entry)
            for entry in sorted(topology_registry().values(), key=lambda entry: kinds.index(entry.kind))
        ]
    if what == "weights":
        keys = ("name", "summary", "exact", "source")
        return [{key: getattr(entry, key) for key in keys} for entry in weighting_registry().values()]
    if what == "objectives":
        from topokit.learned.objectives import SPECTRAL_OBJECTIVES

        return _entries_from_summaries(
            {name: objective.summary for name, objective in SPECTRAL_OBJECTIVES.items()} | OTHER_OBJECTIVES
        )
    if what == "algorithms":
        return [
            {"name": name, **asdict(facts), "options": list(map(option_flag, facts.options))}
            for name, facts in catalog.ALGORITHMS.items()
        ]
    if what == "compressors":
        return [{"name": name, **asdict(facts)} for name, facts in specs.COMPRESSORS.items()]
    if what == "datasets":
        return _entries_from_summaries(catalog.DATASETS)
    return _entries_from_summaries(catalog.MODELS)


def _entries_from_summaries(names: Mapping[str, str]) -> list[dict[str, Any]]:
    return [{"name": name, "summary": summary} for name, summary in names.items()]


def _topology_entry(entry: Topology) -> dict[str, Any]:
    parameters = {name: value for name, value in entry.parameters.items() if name != "seed"}
    required = [name for name, value in parameters.items() if value is inspect.Parameter.empty]
    other_name = None
    if entry.numbered is not None:
        other_name = f"{entry.name}-<{entry.numbered.parameter} + {entry.numbered.offset}>"
    return {
        **{key: getattr(entry, key) for key in TOPOLOGY_ATTRIBUTES},
        "parameters": {name: None if name in required else value for name, value in parameters.items()},
        "required": required,
        "described": {name: text for name, text in _parameter_descriptions(entry.build).items() if name in parameters},
        "also": other_name,
        "random": "seed" in entry.parameters,
        "weights": entry.weights if entry.leaves_weights else None,
    }


def _parameter_descriptions(build: Callable[..., Any]) -> dict[str, str]:
    """Return the description of each parameter from a builder's numpydoc docstring."""
    section = re.search(r"Parameters\n-+\n(.*?)(?:\n\n[A-Z]\w+\n-+\n|\Z)", inspect.getdoc(build) or "", re.DOTALL)
    if section is None:
        return {}
    descriptions = {}
    for names, text in re.findall(r"^(\w.*?) : .*\n((?: +.*\n?|\n)*)", section[1], re.MULTILINE):
        for name in names.split(","):
            descriptions[name.strip()] = " ".join(text.split())
    return descriptions
