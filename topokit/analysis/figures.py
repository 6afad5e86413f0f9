"""The figures of a report, one entry each: what it is called, what it means, how it is said, and its column.

To add a figure, add an entry, with `measure` where `Report` does not compute it. Text, JSON,
CSV, LaTeX, the page and its glossary are made from this list.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, is_dataclass
from fractions import Fraction
from math import inf, isfinite
from typing import Any

from topokit.errors import InputError, count, factor
from topokit.tables import show

FACTOR = 1000  # by which consensus errors are to shrink
CLOSE = 1e-5  # relative to the gap: bounds this close need no words
LISTED = 8  # rounds whose values are written out

Cell = str | int | float | bool | None


@dataclass(frozen=True)
class Column:
    """A column of a comparison.

    key: its name in CSV and JSON
    heading, latex: its name for people, and in LaTeX
    read: gives the cell from a report, or from the row where `of_row` is set
    """

    key: str
    heading: str
    latex: str
    read: Callable[[Any], Any]
    of_row: bool = False

    def cell(self, row: Any) -> Cell:
        """Return the cell of a row, None where there is nothing to say."""
        if row.cells is not None:
            return row.cells.get(self.key)  # type: ignore[no-any-return]
        source = row if self.of_row else row.report
        value: Cell = None if source is None else self.read(source)
        return None if isinstance(value, float) and not isfinite(value) else value


@dataclass(frozen=True, kw_only=True)
class Figure:
    """A figure of a report.

    label: its name in the text; empty for one that is a column alone
    meaning: its sentence in the glossary
    say: gives its text from a report, or None where there is nothing to say
    measure: gives its value from the rule of the rounds. `Report` keeps it as ``more[label]``.
    """

    label: str = ""
    meaning: str = ""
    say: Callable[[Any], str | None] | None = None
    columns: Sequence[Column] = ()
    measure: Callable[[Any], Any] | None = None


def _at(path: str) -> Callable[[Any], Any]:
    """Read an attribute of an attribute, None where there is none."""

    def read(found: Any) -> Any:
        for name in path.split("."):
            found = None if found is None else getattr(found, name)
        return found

    return read


def _sentence(name: str) -> Callable[[Any], str | None]:
    """Say what the attribute of a report says of itself."""
    return lambda r: None if getattr(r, name) is None else getattr(r, name).sentence()


def _weights(r: Any) -> str:
    facts = {
        r.mixing.replace("-stochastic", " stochastic"): r.doubly_stochastic if r.mixing == "doubly-stochastic" else True
    }
    facts |= {"nonnegative": r.nonnegative, "symmetric": r.symmetric, "connected": None if r.connected else False}
    return ", ".join(what if holds else f"not {what}" for what, holds in facts.items() if holds is not None)


def _peers(r: Any) -> str:
    def most(degree: Any) -> str:
        return str(degree.max) if degree.mean == degree.max else f"{degree.max} (mean {degree.mean:.4g})"

    return f"at most {most(r.in_degree)} in, {most(r.out_degree)} out"


def _spectral_gap(r: Any) -> str | None:
    if r.spectral_gap is None:
        return None
    return f"{r.spectral_gap:.4g} (SLEM {factor(r.slem or 0.0)}, beta {factor(r.beta or 0.0)})"


def _beta(r: Any) -> str | None:
    return None if r.beta is None or r.slem is not None else f"{factor(r.beta)} (not normal: no reliable SLEM)"


def _betas(r: Any) -> str | None:
    values = [factor(each.beta) for each in r.rounds if each.beta is not None]
    if r.period == 1 or not values:
        return None
    if len(set(values)) == 1:
        return f"{values[0]} in every round"
    shown = ", ".join(values[:LISTED])
    return shown if len(values) <= LISTED else f"{shown}, ... ({len(values)} rounds)"


def _bounds(r: Any) -> str | None:
    found = r.spectrum
    return found.sentence() if found and found.bounds.width > CLOSE * max(1 - found.beta, CLOSE) else None


def _contraction(r: Any) -> str | None:
    if r.period is None or r.contraction_per_round is None:
        return None
    per_period = "" if r.period == 1 else f"{factor(r.contraction)} per period, "
    return f"{per_period}{factor(r.contraction_per_round)} per round"


def _exact_averaging(r: Any) -> str | None:
    if r.exact_averaging is None:
        return None
    text: str = r.exact_averaging.sentence()
    if r.exact_averaging.status == "false" and r.exact_after is not None:
        return f"exact after {count(r.exact_after, 'round')}, proved (not after a period: {text})"
    return text


def _exactness(r: Any) -> str | None:
    """Say in a word whether a period averages exactly."""
    if r.push_pull is not None:
        return str(r.push_pull.status)
    if r.exact_averaging is None or r.exact_averaging.status != "false":
        return r.exact_averaging and str(r.exact_averaging.status)
    return "no" if r.exact_after is None else f"after {r.exact_after}"


def _rounds_to_shrink(r: Any) -> str | None:
    worst, simulated = r.worst_case_rounds, r.simulated_rounds
    if worst is None and simulated is None:
        return None
    counts = [] if r.period is None else [f"{'unknown' if worst is None else worst} at worst"]
    return ", ".join(counts + ([] if simulated is None else [f"{simulated} simulated"]))


def _messages(r: Any) -> str:
    text = f"{r.messages_per_round:.6g} a round, {r.messages_per_node_and_round:.4g} per node and round"
    if r.messages_to_shrink is None:
        return text
    return f"{text}; {r.messages_to_shrink:.6g} from the busiest node until errors have shrunk {FACTOR}x"


def _fiedler(r: Any) -> str | None:
    union = "" if r.period == 1 else " (all rounds together)"
    return None if r.fiedler_value is None else f"{r.fiedler_value:.4g}{union}"


def _seconds(r: Any) -> str | None:
    if (cost := r.more.get("prediction")) is None:
        return None
    until = cost.consensus.seconds
    more = "" if until is None else f", {until:.4g} until errors have shrunk {FACTOR}x"
    return f"{cost.round.seconds:.4g} a round{more}"


FIGURES = [
    Figure(columns=[Column("name", "schedule", "topology", lambda row: row.name, of_row=True)]),
    Figure(label="nodes", meaning="Number n of workers that mix their parameters.", say=lambda r: str(r.nodes)),
    Figure(
        label="weights",
        meaning="W[i, j] is the weight of what node i receives from node j. Doubly stochastic: all rows and columns of "
        "W sum to one, so that the average of the nodes never changes. Symmetric: W[i, j] = W[j, i].",
        say=_weights,
    ),
    Figure(
        label="copies",
        meaning="Number of states that every node keeps and mixes; the first is the result.",
        say=lambda r: f"{r.copies} states a node" if r.copies > 1 else None,
    ),
    Figure(
        label="peers of a node",
        meaning="Largest in-degree and out-degree in a round, without self-loops.",
        say=_peers,
        columns=[Column("max_degree", "degree", "degree", lambda r: r.out_degree.max)],
    ),
    Figure(
        label="period",
        meaning="Number τ of rounds after which the schedule repeats.",
        say=lambda r: None if r.period is None else count(r.period, "round"),
        columns=[Column("period", "period", r"$\tau$", lambda r: r.period)],
    ),
    Figure(
        label="rounds",
        meaning="Rounds are sampled from a seed that all nodes share.",
        say=lambda r: f"drawn at random ({r.kind})" if r.period is None else None,
    ),
    Figure(
        label="spectral gap",
        meaning="1 - SLEM. The SLEM is the second largest eigenvalue modulus of W, the factor per round after many "
        "rounds; beta = ||W - J|| is the factor on the worst disagreement in one round. They are equal for normal W.",
        say=_spectral_gap,
        columns=[Column("gap_per_round", "gap/round", "gap", lambda r: r.gap_per_round)],
    ),
    Figure(label="beta", meaning="||W - J||, the factor on the worst disagreement in one round.", say=_beta),
    Figure(label="beta of the rounds", meaning="The same for each round of a period.", say=_betas),
    Figure(
        label="optimal weights",
        meaning="What the certificate in the file proves about its weights, checked anew.",
        say=_sentence("optimality"),
    ),
    Figure(label="bounds", meaning="Lower and upper bound from an iterative eigensolver.", say=_bounds),
    Figure(
        label="contraction",
        meaning="Factor by which the worst disagreement shrinks: the norm ||W(τ-1) ... W(0) - J|| of a period, and its "
        "τ-th root per round. 0 is the exact average, 1 no progress.",
        say=_contraction,
        columns=[Column("contraction", "contraction", "contraction", lambda r: r.contraction)],
    ),
    Figure(
        label="expected contraction",
        meaning="Factor by which a round drawn at random shrinks the expected squared disagreement, at least: the "
        "largest eigenvalue of E[WᵀW] - J.",
        say=_sentence("expectation"),
    ),
    Figure(
        label="exact averaging",
        meaning="Whether the product of the rounds of one period is J, the matrix of all 1/n: then every node holds "
        "the exact average after each period. Proved means in exact arithmetic; a refutation names an entry.",
        say=_exact_averaging,
        columns=[Column("exact_averaging", "exact", "exact", _exactness)],
    ),
    Figure(
        label="started elsewhere",
        meaning="What as many rounds as a period do if they begin at another round than the first.",
        say=_sentence("windows"),
    ),
    Figure(
        label="push-pull",
        meaning="For methods that send parameters down a tree (pull) and gradients up (push): after how many rounds "
        "each part is exact.",
        say=_sentence("push_pull"),
    ),
    Figure(
        label="push-sum weights",
        meaning="Rows of W that do not sum to one give nodes different weights, which push-sum divides by; this is "
        "their range in the end.",
        say=lambda r: r.perron and "{:.4g} to {:.4g} in the end (n times the Perron vector)".format(*r.perron),
    ),
    Figure(
        label="effective neighbours",
        meaning="How many nodes' gradient noise averages out at a node, older noise counting less: from 1, a node "
        "alone, to n, exact averaging in every round.",
        say=_sentence("effective_neighbours"),
        columns=[Column("effective_neighbours", "eff. neighbours", r"$n_W(0.99)$", _at("effective_neighbours.value"))],
    ),
    Figure(
        label="effective mixing time",
        meaning="Rounds divided by one minus the factor by which they shrink squared disagreement, τ/p: the figure by "
        "which bounds of convergence judge a schedule.",
        say=lambda r: r.mixing_time and r.mixing_time.sentence().removeprefix("effective mixing time "),
    ),
    Figure(
        label=f"rounds to shrink {FACTOR}x",
        meaning="Rounds after which the distance of the nodes from their average is 1000 times smaller: whatever the "
        "values are (at worst), and from one random start (simulated).",
        say=_rounds_to_shrink,
        columns=[
            Column("worst_case_rounds", "1000x, worst", "rounds, worst", lambda r: r.worst_case_rounds),
            Column("simulated_rounds", "1000x, simulated", "rounds, simulated", lambda r: r.simulated_rounds),
        ],
    ),
    Figure(
        label="messages",
        meaning="Parameter vectors sent from one node to another.",
        say=_messages,
        columns=[
            Column("messages_per_node_and_round", "messages/node", "messages", lambda r: r.messages_per_node_and_round),
            Column("messages_to_shrink", "1000x, messages", "messages to consensus", lambda r: r.messages_to_shrink),
            Column("bytes_per_node", "bytes/node", "bytes", lambda row: row.bytes_per_node, of_row=True),
            Column("seconds_per_round", "s/round", "s/round", _at("prediction.round.seconds"), of_row=True),
            Column(
                "seconds_to_shrink", "1000x in s", "s to consensus", _at("prediction.consensus.seconds"), of_row=True
            ),
        ],
    ),
    Figure(
        label="seconds",
        meaning="Predicted from the links of the network, for exchanges alone: a round, and all that it takes until "
        f"errors have shrunk {FACTOR}x.",
        say=_seconds,
    ),
    Figure(
        label="transient iterations",
        meaning="Iterations of decentralized SGD after which the topology no longer slows it down, by the bound for "
        "given constants. It is no forecast. The bound is looser where it takes several rounds at once (τ > 1): "
        "compare such schedules only with each other.",
        say=_sentence("transient"),
        columns=[
            Column("transient_iid", "transient", r"$T_\mathrm{iid}$", _at("transient.iid")),
            Column("transient_non_iid", "non-i.i.d.", r"$T_\mathrm{non-iid}$", _at("transient.non_iid")),
        ],
    ),
    Figure(columns=[Column("symmetric", "symmetric", "symmetric", lambda r: r.symmetric)]),
    Figure(
        label="Fiedler value",
        meaning="Second smallest eigenvalue of the Laplacian of the graph of all rounds together: the larger, the "
        "better it is connected.",
        say=_fiedler,
    ),
    Figure(
        label="resistance",
        meaning="Effective resistance between the two ends of an edge where each edge is a unit resistor: 1 for a "
        "bridge.",
        say=lambda r: r.resistance and r.resistance.sentence,
    ),
    Figure(
        label="A2CiD2",
        meaning="Constants of the asynchronous method A²CiD² on this graph: chi1 and chi2 of the graph, and the "
        "parameters eta, alpha and alpha~ that follow from them.",
        say=_sentence("acid"),
    ),
]


def columns() -> tuple[Column, ...]:
    """Return the columns of all figures."""
    return tuple(column for figure in FIGURES for column in figure.columns)


def _origin(key: str) -> Callable[[Any], Any]:
    return lambda row: row.schedule and row.schedule.provenance.get(key)


# What may differ between schedules of one topology.
VARIED = (
    Column("nodes", "nodes", "$n$", lambda row: row.schedule and row.schedule.nodes, of_row=True),
    Column("weights", "weights", "weights", _origin("weights"), of_row=True),
    Column("seed", "seed", "seed", _origin("seed"), of_row=True),
)
EIGENVALUES = Column(
    "eigenvalues",
    "eigenvalues",
    "eigenvalues",
    lambda r: None if r.eigenvalues is None else " ".join(str(value).strip("()") for value in r.eigenvalues),
)


def columns_named(keys: Sequence[str]) -> tuple[Column, ...]:
    """Find columns by their keys or headings: by the whole, else by the beginning, else by a part."""
    known = (*columns(), *VARIED, EIGENVALUES)
    found = []
    for key in keys:
        for fits in (str.__eq__, str.startswith, str.__contains__):
            if matches := [column for column in known if key and (fits(column.key, key) or fits(column.heading, key))]:
                break
        if len(matches) != 1:
            problem = "several columns match" if matches else "there is no column"
            raise InputError(f"{problem} {key!r}; the columns are {', '.join(each.key for each in matches or known)}")
        found.append(matches[0])
    return tuple(found)


# Words of pictures and tables beside the figures.
TERMS = {
    "SLEM": "Second largest eigenvalue modulus of the W of a round; none where W is not normal, because its "
    "eigenvalues cannot be computed reliably.",
    "consensus distance": "Root mean square distance of the nodes' values from their average.",
}


def verdict(r: Any) -> str:
    """Say in a sentence or two how well a schedule averages, and at what price."""
    return f"{_quality(r)} A node sends to at most {count(r.out_degree.max, 'other')} a round."


def _quality(r: Any) -> str:
    proof = r.exact_averaging
    if proof is not None and proof.status == "numerical":
        return f"Exact up to rounding: after {count(proof.period, 'round')} every node holds the average."
    proved = proof.period if proof is not None and proof.status == "proved" else None
    if (rounds := r.exact_after or proved) is not None:
        return f"Exact: after {count(rounds, 'round')} every node holds the average, proved."
    if r.push_pull is not None:
        return f"For push-pull methods: {r.push_pull.sentence()}."
    if r.period is not None and r.contraction_per_round is not None:
        rate = f"Not exact: disagreement shrinks by the factor {r.contraction_per_round:.4g} a round"
        worst = r.worst_case_rounds
        return rate + (f", 1000 times in {count(worst, 'round')} at worst." if worst is not None else ".")
    if r.expected_contraction is not None:
        return (
            "Rounds are drawn at random: the expected squared disagreement shrinks at least by the factor "
            f"{r.expected_contraction:.4g} a round."
        )
    if r.period is None:
        return "Rounds are drawn at random."
    return "Rates of plain averaging do not apply to these weights."


def key_figures(r: Any) -> dict[str, str]:
    """Return the figures that a comparison would show, as headings and short texts, without those that do not exist."""
    cells = {column.heading: column.read(r) for column in columns() if not column.of_row}
    return {heading: show(value) for heading, value in cells.items() if value is not None}


def as_json(figures: Mapping[str, Any]) -> dict[str, Any]:
    """Arrange the figures of a report as `Report.to_dict` describes."""
    values = dict(figures)
    if (proof := values["exact_averaging"]) is not None:
        values["exact_averaging"] = {"status": proof.status, "rounds": proof.period, "sentence": proof.sentence()}
        values["exact_averaging"] |= {"witness": proof.witness, "closed_form": proof.closed_form}
    if (found := values["spectrum"]) is not None:
        values["spectrum"] = {"method": found.method, **asdict(found.bounds)}
        values["spectrum"] |= {"ends": found.ends, "sentence": found.sentence()}
    values["push_pull"] = values["push_pull"] and values["push_pull"].to_dict()
    prefix = "messages_"
    values["messages"] = {key[len(prefix) :]: values.pop(key) for key in figures if key.startswith(prefix)}
    values["rounds_to_shrink"] = {
        "factor": FACTOR,
        "worst_case": values.pop("worst_case_rounds"),
        "simulated": values.pop("simulated_rounds"),
        "seed": values.pop("seed"),
    }
    expectation = _plain(values.pop("expectation")) or {}
    values["expected_contraction"] = expectation.get("value")
    values |= {f"expectation_{key}": expectation.get(key) for key in ("method", "interval", "confidence")}
    for name, value in values.pop("more").items():
        values[name] = value.to_dict() if hasattr(value, "to_dict") else value
    for key in ("faults", "notes", "rounds", "eigenvalues"):  # the long lists last, where a reader can stop
        values[key] = values.pop(key)
    return {name: _plain(value) for name, value in values.items()}


def _plain(value: Any) -> Any:
    """Write fractions as text, tuples as lists, complex numbers as pairs, and infinity, which JSON lacks, as None."""
    if is_dataclass(value) and not isinstance(value, type):
        return _plain(asdict(value))
    if isinstance(value, Mapping):
        return {key: _plain(inner) for key, inner in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(inner) for inner in value]
    if isinstance(value, complex):
        return [value.real, value.imag]
    if isinstance(value, Fraction):
        return str(value)
    return None if value in (inf, -inf) else value
