"""Everything that is known about a mixing schedule, in one object, in words and as JSON."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from fractions import Fraction
from html import escape
from math import inf
from typing import Any

from topokit.analysis.figures import FACTOR, FIGURES, columns, contraction_of, gap_of
from topokit.convergence.acid import AcidConstants, Resistances
from topokit.convergence.averaging import AveragingProof
from topokit.convergence.expectation import Expectation
from topokit.convergence.neighbours import EffectiveNeighbours
from topokit.convergence.proofs.push_pull import PushPullProof
from topokit.convergence.proofs.windows import Windows
from topokit.convergence.transient import MixingTime, Transient
from topokit.errors import count
from topokit.spectral import Spectrum
from topokit.tables import show, to_html
from topokit.weights.optimal.recheck import Optimality

__all__ = ["Degree", "Report", "RoundReport"]


@dataclass(frozen=True)
class Degree:
    """Number of peers, the node itself not counted: the largest over nodes and rounds, and the mean over both."""

    max: int
    mean: float


@dataclass(frozen=True)
class RoundReport:
    """One round of a period: its spectrum as in `Report`, its messages, and the most peers of a node."""

    slem: float | None
    spectral_gap: float | None
    beta: float | None
    messages: int
    max_in_degree: int
    max_out_degree: int


@dataclass(frozen=True)
class ResistanceSummary:
    """Effective resistances of a graph whose edges are resistors of 1, without the list of all edges.

    largest: bounds of the largest one of an edge; twice the same number where it is exact up to rounding
    mean: of the edges
    kirchhoff: sum over all pairs of nodes; None where the graph is too large
    method, sentence: how they were found, and how far they can be trusted
    """

    largest: tuple[float, float]
    mean: float | None
    kirchhoff: float | None
    method: str
    sentence: str

    @classmethod
    def of(cls, found: Resistances, nodes: int, edges: int) -> ResistanceSummary:
        """Sum up the resistances of a graph."""
        low, high = found.largest
        if low == high:
            text = f"largest effective resistance of an edge {high:.6g}, exact ({found.method})"
        else:
            text = f"largest effective resistance of an edge from {low:.6g} to {high:.6g}, as the graph is large"
        mean = (nodes - 1) / edges  # Foster's theorem
        return cls(found.largest, mean, found.kirchhoff, found.method, text)


@dataclass(frozen=True, kw_only=True)
class Report:
    """What `analyze` found out; None where a number does not exist or was left out, for a reason given in `notes`.

    docs/analysis.md defines the figures. Those that have a class of their own are explained by it.

    Attributes
    ----------
    nodes, kind, copies, mixing, period, hash
        Those of the `Schedule`. A matrix has the period 1 and no hash.
    symmetric, doubly_stochastic, nonnegative : bool or None
        Whether every round is; None where the draw decides.
    connected : bool
        Whether every node hears of every other in the rounds of one period, repeated.
    slem, spectral_gap, beta, spectrum
        Of a period of one round: spectral radius of W - J, 1 - SLEM, ||W - J||_2, and their bounds. Else see `rounds`.
    eigenvalues : tuple of float and complex, or None
        Of the product of a period: the 1 of the mean first, then by size. None above 1,000 nodes, and where the product
        is not normal.
    fiedler_value : float or None
        Second smallest Laplacian eigenvalue of the union of all rounds' graphs, unweighted.
    contraction, contraction_per_round, gap_per_round : float or None
        ||W^(tau-1) ... W^(0) - J||_2; its tau-th root; and 1 minus that, the spectral gap of one normal matrix.
    exact_after : int or None
        Smallest number of rounds, from round 0 on, after which every node holds the average, proved.
    transient : Transient or None
        With all constants of the bound 1.
    resistance, acid
        Of one symmetric matrix or of pairwise averaging: effective resistances, and the constants of A²CiD².
    perron : tuple of float, or None
        Of one column-stochastic matrix: smallest and largest of the weights that push-sum divides by in the end.
    in_degree, out_degree, messages_per_period, messages_per_round, messages_per_node_and_round
        Peers of a node and point-to-point messages; of random schedules, in the first 100 rounds.
    messages_to_shrink : float or None
        Messages that the busiest node sends until every error has shrunk 1000 times; expected ones of random schedules.
    worst_case_rounds, simulated_rounds, seed
        Rounds that shrink every consensus error 1000 times; those that shrink a random one; and its seed.
    rounds : tuple of RoundReport
        The rounds of the period; empty where rounds are drawn at random.
    faults : mapping from str to str
        For ``symmetric``, ``doubly_stochastic``, ``nonnegative`` and ``connected``, where it is not: the first place.
    more : mapping from str to object
        Further figures of `topokit.analysis.figures`, by their labels.
    """

    name: str
    nodes: int
    kind: str
    copies: int
    mixing: str
    period: int | None = None
    hash: str | None
    symmetric: bool | None
    doubly_stochastic: bool | None
    nonnegative: bool | None
    connected: bool
    slem: float | None = None
    spectral_gap: float | None = None
    beta: float | None = None
    spectrum: Spectrum | None = None
    eigenvalues: tuple[float | complex, ...] | None = None
    fiedler_value: float | None = None
    contraction: float | None = None
    contraction_per_round: float | None = None
    gap_per_round: float | None = None
    exact_averaging: AveragingProof | None = None
    exact_after: int | None = None
    windows: Windows | None = None
    expectation: Expectation | None = None
    effective_neighbours: EffectiveNeighbours | None = None
    mixing_time: MixingTime | None = None
    transient: Transient | None = None
    resistance: ResistanceSummary | None = None
    acid: AcidConstants | None = None
    push_pull: PushPullProof | None = None
    perron: tuple[float, float] | None = None
    optimality: Optimality | None = None
    in_degree: Degree
    out_degree: Degree
    messages_per_period: int | None = None
    messages_per_round: float
    messages_per_node_and_round: float
    messages_to_shrink: float | None = None
    worst_case_rounds: int | None = None
    simulated_rounds: int | None = None
    seed: int
    rounds: tuple[RoundReport, ...] = ()
    faults: Mapping[str, str] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    more: Mapping[str, Any] = field(default_factory=dict)

    @property
    def expected_contraction(self) -> float | None:
        """Factor of a random round on the expected squared distance from the mean: the square of its contraction."""
        return None if self.expectation is None else self.expectation.value

    def to_dict(self) -> dict[str, Any]:
        """Return the report as JSON values; the keys are stable.

        Returns
        -------
        dict
            The attributes of `Report` under their names, except: ``rounds_to_shrink`` holds ``factor`` (1000),
            ``worst_case``, ``simulated`` and ``seed``; ``messages`` holds ``per_period``, ``per_round``,
            ``per_node_and_round`` and ``to_shrink``; ``exact_averaging`` holds ``status`` ("proved", "numerical" or
            "false"), ``rounds``, ``sentence``, ``witness`` (None, or ``target``, ``source``, ``value`` and
            ``expected``, exact values as text such as "1/8") and ``closed_form``; ``spectrum`` holds ``method``,
            ``lower``, ``upper``, ``failure``, ``how_lower``, ``how_upper``, ``ends`` and ``sentence``; ``resistance``
            holds ``largest`` (two bounds), ``mean``, ``kirchhoff``, ``method`` and ``sentence``; the expectation is
            ``expected_contraction``, with ``expectation_method``, ``expectation_interval`` and
            ``expectation_confidence``. Complex ``eigenvalues`` are lists of two numbers, real and imaginary part.
            Infinity is None. Of rounds drawn at random, ``contraction`` is the root of ``expected_contraction``.

        Examples
        --------
        >>> from topokit import analyze, design
        >>> analyze(design("hypercube", 16)).to_dict()["rounds_to_shrink"]
        {'factor': 1000, 'worst_case': 14, 'simulated': 13, 'seed': 0}
        """
        values = asdict(self)
        values |= {"contraction": contraction_of(self), "gap_per_round": gap_of(self)}
        if self.expectation is not None:
            values["contraction_per_round"] = values["contraction"]
        if (proof := self.exact_averaging) is not None:
            witness = proof.witness and asdict(proof.witness)
            values["exact_averaging"] = {"status": proof.status, "rounds": proof.period, "sentence": proof.sentence()}
            values["exact_averaging"] |= {"witness": witness, "closed_form": proof.closed_form}
        values["push_pull"] = None if self.push_pull is None else self.push_pull.to_dict()
        prefix = "messages_"
        values["messages"] = {key[len(prefix) :]: values.pop(key) for key in list(values) if key.startswith(prefix)}
        values["rounds_to_shrink"] = {
            "factor": FACTOR,
            "worst_case": values.pop("worst_case_rounds"),
            "simulated": values.pop("simulated_rounds"),
            "seed": values.pop("seed"),
        }
        values["spectrum"] = self.spectrum and {
            "method": self.spectrum.method,
            **asdict(self.spectrum.bounds),
            "ends": self.spectrum.ends,
            "sentence": self.spectrum.sentence(),
        }
        expectation = values.pop("expectation") or {}
        values["expected_contraction"] = expectation.get("value")
        values |= {f"expectation_{key}": expectation.get(key) for key in ("method", "interval", "confidence")}
        del values["more"]
        values |= {name: value.to_dict() if hasattr(value, "to_dict") else value for name, value in self.more.items()}
        for key in ("faults", "notes", "rounds", "eigenvalues"):  # the long lists last, where a reader can stop
            values[key] = values.pop(key)
        return {name: _plain(value) for name, value in values.items()}

    def __str__(self) -> str:
        return "\n".join([self.name, *(f"  {label:<24}{text}" for label, text in self.lines())])

    def _repr_html_(self) -> str:
        return f"<p>{escape(verdict(self))}</p>{to_html(['', self.name], list(key_figures(self).items()))}"

    def lines(self) -> list[tuple[str, str]]:
        """Return what there is to say in words: pairs of a label and a text, notes last.

        Examples
        --------
        >>> from topokit import analyze, design
        >>> dict(analyze(design("hypercube", 16)).lines())["spectral gap"]
        '0.4 (SLEM 0.6, beta 0.6)'
        """
        said = ((figure.label, figure.say(self)) for figure in FIGURES if figure.say is not None)
        return [(label, text) for label, text in said if text] + [("note", note) for note in self.notes]


def verdict(report: Report) -> str:
    """Say in a sentence or two how well a schedule averages, and at what price."""
    return f"{_quality(report)} A node sends to at most {count(report.out_degree.max, 'other')} a round."


def _quality(report: Report) -> str:
    proof = report.exact_averaging
    if proof is not None and proof.status == "numerical":
        return f"Exact up to rounding: after {count(proof.period, 'round')} every node holds the average."
    proved = proof.period if proof is not None and proof.status == "proved" else None
    if (rounds := report.exact_after or proved) is not None:
        return f"Exact: after {count(rounds, 'round')} every node holds the average, proved."
    if report.push_pull is not None:
        return f"For push-pull methods: {report.push_pull.sentence()}."
    if report.contraction_per_round is not None:
        rate = f"Not exact: disagreement shrinks by the factor {report.contraction_per_round:.4g} a round"
        worst = report.worst_case_rounds
        return rate + (f", 1000 times in {count(worst, 'round')} at worst." if worst is not None else ".")
    if report.expected_contraction is not None:
        return (
            "Rounds are drawn at random: the expected squared disagreement shrinks at least by the factor "
            f"{report.expected_contraction:.4g} a round."
        )
    if report.period is None:
        return "Rounds are drawn at random."
    return "Rates of plain averaging do not apply to these weights."


def key_figures(report: Report) -> dict[str, str]:
    """Return the figures that a comparison would show, as headings and short texts, without those that do not exist."""
    cells = {column.heading: column.read(report) for column in columns() if not column.of_row}
    return {heading: show(value) for heading, value in cells.items() if value is not None}


def _plain(value: Any) -> Any:
    """Write fractions as text, tuples as lists, complex numbers as pairs, and infinity, which JSON lacks, as None."""
    if isinstance(value, Mapping):
        return {key: _plain(inner) for key, inner in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(inner) for inner in value]
    if isinstance(value, complex):
        return [value.real, value.imag]
    if isinstance(value, Fraction):
        return str(value)
    return None if value in (inf, -inf) else value
