"""The keywords that describe the user's input. They are also the options of the commands."""

from __future__ import annotations

import os
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, TypedDict, cast

import topokit
from topokit.building.find_weighting import choose_weighting
from topokit.errors import InputError, warn_user
from topokit.graphs.links import Links
from topokit.graphs.strays import NodesToRemove, normalize_removals
from topokit.kinds.steps import check_rounds_per_step
from topokit.network.losses import LinkFailuresLike, LossTable, has_per_link_rates, read_losses
from topokit.registry import WeightsLike
from topokit.schedule import Schedule
from topokit.skew.counts import LabelCounts, LabelCountsLike, read_label_counts
from topokit.text.columns import header_has_rate_role, table_kind_from_header
from topokit.text.times import RoundLength

if TYPE_CHECKING:
    import topokit.schedule.given


class Reading(TypedDict, total=False):
    """How to read a graph; see `topokit.as_schedule`."""

    directed: bool | None
    header: str | Sequence[str] | None
    round_length: RoundLength | None
    without: NodesToRemove | None


class Keywords(Reading, total=False):
    """How to read a graph, and how often its links and nodes fail; see `topokit.as_schedule`."""

    link_failures: LinkFailuresLike | None
    node_failures: float | None


@dataclass(frozen=True, eq=False)
class Inputs:
    """The values of the `Keywords` and the label counts, after their files were read, but before any names are matched.

    Attributes
    ----------
    graph_header, rates_header
        The roles of the columns of an edge list, and of the tables in `link_failures`.
    link_failures, node_failures
        No value for the default, or one, or several to compare.
    memory, rounds_per_step
        How training is measured. None leaves the value to the schedule.
    """

    directed: bool | None = None
    graph_header: str | None = None
    rates_header: str | None = None
    round_length: RoundLength | None = None
    without: tuple[Hashable, ...] = ()
    link_failures: tuple[LinkFailuresLike, ...] = ()
    node_failures: tuple[float, ...] = ()
    label_counts: LabelCounts | None = None
    memory: float | None = None
    rounds_per_step: int | None = None

    @classmethod
    def of(
        cls, keywords: Mapping[str, Any], label_counts: LabelCountsLike | None = None, *, several: bool = False
    ) -> Inputs:
        """Read the tables among the keywords, each with its own header. With `several`, failures may be lists.

        Examples
        --------
        >>> inputs = Inputs.of({"without": "oslo, 3", "link_failures": [0, 0.1]}, several=True)
        >>> inputs.without, inputs.link_failures
        (('oslo, 3',), (0, 0.1))
        """
        headers = list(parse_header_keyword(check_input_keywords(keywords).get("header")))
        counts = None
        if label_counts is not None:
            counts_headers = [header for header in headers if table_kind_from_header(header) == "label_counts"]
            counts = read_label_counts(label_counts, _last_or_none(counts_headers))
            headers = [header for header in headers if header not in counts_headers]
        failures = _as_value_tuple(keywords.get("link_failures"), several)
        rates_header = None
        if any(map(has_per_link_rates, failures)):
            rates_header = _last_or_none(filter(header_has_rate_role, headers))
        if rates_header:
            headers.remove(rates_header)
        return cls(
            directed=keywords.get("directed"),
            graph_header=_last_or_none(headers),
            rates_header=rates_header,
            round_length=keywords.get("round_length"),
            without=normalize_removals(keywords.get("without")),
            link_failures=tuple(_read_loss_rates(each, rates_header) for each in failures),
            node_failures=_as_value_tuple(keywords.get("node_failures"), several),
            label_counts=counts,
        )

    def for_training(self, memory: float | None, rounds_per_step: int | None) -> Inputs:
        """Add the settings for which the steady distance is measured."""
        if rounds_per_step is not None:
            rounds_per_step = check_rounds_per_step(rounds_per_step)
        return replace(self, memory=memory, rounds_per_step=rounds_per_step)

    @property
    def has_several_rounds_per_step(self) -> bool:
        """Whether the user asked for several rounds per step, which implies the goal "training"."""
        return (self.rounds_per_step or 1) > 1

    @property
    def loss_tables(self) -> list[LossTable]:
        """The values of `link_failures` that are tables."""
        return [each for each in self.link_failures if isinstance(each, LossTable)]

    @property
    def has_failures(self) -> bool:
        """Whether any failures other than 0 were passed."""
        return any(has_per_link_rates(each) or each != 0 for each in (*self.link_failures, *self.node_failures))

    @property
    def notes(self) -> list[str]:
        """How the files of label counts and loss rates were read."""
        tables: list[LabelCounts | LossTable | None] = [self.label_counts, *self.loss_tables]
        return [f"{table.origin}: {note}" for table in tables if table is not None for note in table.notes]

    @property
    def headers(self) -> tuple[str, ...]:
        """The keyword ``header``, without that of the label counts."""
        return tuple(header for header in (self.graph_header, self.rates_header) if header is not None)

    def header_of(self, what: object) -> str | None:
        """Return the header of a graph, which is that of the rates if both are the same file."""
        if isinstance(what, str | os.PathLike):
            is_rates_file = any(_is_same_path(what, table.origin) for table in self.loss_tables)
            if is_rates_file and self.rates_header:
                return self.rates_header
        return self.graph_header

    def read(self, what: Any, weights: WeightsLike | None = None, *, as_graph: bool = False) -> Links | Schedule:
        """Read a graph, matrices or a schedule; see `read_input`."""
        header = self.header_of(what)
        return topokit.schedule.given.read_input(
            what,
            header=header,
            weighting=choose_weighting(weights),
            as_graph=as_graph,
            directed=self.directed,
            round_length=self.round_length,
        )

    def check_keywords_apply(self, read: Sequence[Links | Schedule], topology: str = "a topology") -> None:
        """Refuse the keywords for edge lists if they apply to nothing that was `read`."""
        if self.directed is not None and not read:
            raise InputError(f"directed= applies only to edge lists; {topology} has its own direction")
        schedules = [each for each in read if isinstance(each, Schedule)]
        if self.directed is False and len(schedules) == len(read):
            for schedule in filter(_has_one_way_messages, schedules):
                warn_user(
                    f"{schedule.name} keeps its one-way links, because it already has weights; --undirected (in "
                    "Python, directed=False) applies to the edge list from which a schedule is designed"
                )
        check_edge_list_options(read, self.graph_header, self.round_length)


def _has_one_way_messages(schedule: Schedule) -> bool:
    """Return whether a node sends to one that never sends back. Of random rounds, only the first one counts."""
    pairs: set[tuple[int, int]] = set()
    for W in map(schedule.round, range(schedule.period or 1)):
        pairs.update(zip(W.source.tolist(), W.target.tolist(), strict=True))
    return any((target, source) not in pairs for source, target in pairs)


def check_edge_list_options(inputs: Iterable[object], header: str | None, round_length: RoundLength | None) -> None:
    """Refuse a header or a round length that applies to none of the inputs, as `read_input` returned them."""
    edge_lists = [each for each in inputs if isinstance(each, Links)]
    if header is not None and not any(links.has_columns for links in edge_lists):
        raise InputError(
            "--header names the columns of an edge list in a text file, but none was passed; for a links file, give "
            "the role of a bandwidth or a latency too"
        )
    if round_length is not None and not any(links.has_times for links in edge_lists):
        raise InputError(
            "--round-length needs an edge list with times; name its columns as in --header time,source,target; "
            "networkx.to_pandas_edgelist converts a graph to one"
        )


def check_input_keywords(keywords: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the keywords, or raise `TypeError` for an unknown one, as Python does."""
    if unknown := sorted(keywords.keys() - Keywords.__optional_keys__):
        known = ", ".join(Keywords.__annotations__)
        raise TypeError(f"got an unexpected keyword argument {unknown[0]!r}; those for the input are: {known}")
    return keywords


def parse_header_keyword(header: object) -> tuple[str, ...]:
    """Return the values of the keyword ``header``, which takes one for each kind of table."""
    if header is None:
        return ()
    if isinstance(header, str):
        return (header,)
    if not isinstance(header, list | tuple) or not all(map(_is_whole_header, header)):
        raise InputError(f"header must be text such as 'time,source,target', or one for each table; got {header!r}")
    return tuple(header)


def _is_whole_header(text: object) -> bool:
    """Return whether `text` is a whole header, and not one item of a list of column roles."""
    return isinstance(text, str) and text not in ("source", "sender")


def _last_or_none(headers: Iterable[str]) -> str | None:
    return [None, *headers][-1]


def _is_same_path(file: str | os.PathLike[str], other: str) -> bool:
    return os.path.abspath(file) == os.path.abspath(other)


def _as_value_tuple(given: Any, several: bool) -> tuple[Any, ...]:
    if several and isinstance(given, Iterable) and not isinstance(given, str) and not has_per_link_rates(given):
        return tuple(given)
    if given is None:
        return ()
    return (given,)


def _read_loss_rates(given: Any, header: str | None) -> LinkFailuresLike:
    """Read a file of rates, or an object that has a header. How to read other objects depends on the nodes."""
    is_unread = has_per_link_rates(given) and not isinstance(given, LossTable)
    if is_unread and (header or isinstance(given, str | os.PathLike)):
        return read_losses(given, header)
    return cast(LinkFailuresLike, given)
