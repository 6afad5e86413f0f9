"""The report on a mixing schedule: its fields and its output formats."""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from dataclasses import asdict, dataclass, field, fields, is_dataclass
from fractions import Fraction
from html import escape
from math import inf
from typing import Any, Self

from topokit.analysis.costs import Costs
from topokit.analysis.figures import FACTOR, FIGURES, columns
from topokit.analysis.node_loss import NodeLoss
from topokit.analysis.rates import RoundReport
from topokit.analysis.structure import Degree
from topokit.convergence.acid import AcidConstants, Resistances
from topokit.convergence.averaging import AveragingProof
from topokit.convergence.expectation import Expectation
from topokit.convergence.failures import UnderFailures
from topokit.convergence.neighbours import EffectiveNeighbours
from topokit.convergence.proofs.push_pull import PushPullProof
from topokit.convergence.proofs.windows import Windows
from topokit.convergence.transient import MixingTime, Transient
from topokit.errors import count
from topokit.network import Prediction
from topokit.skew import DataDisagreement
from topokit.spectral import Spectrum
from topokit.tables import show, to_html
from topokit.trees.proof import TreeProof
from topokit.weights.optimal.recheck import Optimality

__all__ = ["Degree", "Report", "RoundReport"]


def _computed() -> Any:
    """Declare a field that is None by default, and that a report from `Report.of` computes when it is first read.

    A plain default would become a class attribute, and hide the cached property of the same name in the base class.
    """
    return field(default_factory=lambda: None)


@dataclass(frozen=True, kw_only=True)
class Report(Costs):
    """The result of `analyze`. A metric is None if it does not exist or was skipped; `notes` gives the reason.

    This is a frozen dataclass. Its base classes compute and describe the fields that are not listed here.

    Attributes
    ----------
    name, nodes, kind, copies, mixing, period, hash
        As in `Schedule`. A single matrix has period 1 and no hash.
    symmetric, doubly_stochastic, nonnegative, connected : bool or None
        Whether every round is symmetric, doubly stochastic and nonnegative (None if that depends on the random draw),
        and whether the union of all rounds is strongly connected.
    weighting : str or None
        The rule that computed the weights, if there is one.
    optimality : Optimality or None
        What the certificate of optimal weights proves.
    seed : int
        Seed of the simulated consensus.
    prediction : Prediction or None
        Predicted seconds, if a network was passed to the command line or to `compare`.
    trees : TreeProof or None
        For a schedule of trees: their number and depth, the lower bounds on their time, and the bottleneck.
    disagreement : DataDisagreement or None
        The predicted disagreement of D-SGD, if label counts were passed.
    without : NodeLoss or None
        With ``analyze --without``: the lost nodes, and the added links on which the metrics depend.
    """

    name: str = "matrix"
    nodes: int
    kind: str
    copies: int
    mixing: str
    period: int | None = None
    hash: str | None = None
    symmetric: bool | None
    doubly_stochastic: bool | None
    nonnegative: bool | None
    connected: bool = True
    weighting: str | None = None
    optimality: Optimality | None = None
    seed: int = 0
    notes: tuple[str, ...] = ()
    faults: Mapping[str, str] = field(default_factory=dict)
    in_degree: Degree = _computed()
    out_degree: Degree = _computed()
    slem: float | None = _computed()
    spectral_gap: float | None = _computed()
    beta: float | None = _computed()
    spectrum: Spectrum | None = _computed()
    eigenvalues: tuple[float | complex, ...] | None = _computed()
    rounds: tuple[RoundReport, ...] = field(default_factory=tuple)
    contraction: float | None = _computed()
    contraction_per_round: float | None = _computed()
    gap_per_round: float | None = _computed()
    expectation: Expectation | None = _computed()
    failures: UnderFailures | None = _computed()
    exact_averaging: AveragingProof | None = _computed()
    exact_after: int | None = _computed()
    windows: Windows | None = _computed()
    push_pull: PushPullProof | None = _computed()
    perron: tuple[float, float] | None = _computed()
    prediction: Prediction | None = None
    trees: TreeProof | None = None
    effective_neighbours: EffectiveNeighbours | None = _computed()
    mixing_time: MixingTime | None = _computed()
    worst_case_rounds: int | None = _computed()
    simulated_rounds: int | None = _computed()
    messages_per_period: int | None = _computed()
    messages_per_round: float = _computed()
    messages_per_node_and_round: float = _computed()
    messages_to_shrink: float | None = _computed()
    transient: Transient | None = _computed()
    fiedler_value: float | None = _computed()
    resistance: Resistances | None = _computed()
    acid: AcidConstants | None = _computed()
    disagreement: DataDisagreement | None = None
    without: NodeLoss | None = None

    def figures(self) -> dict[str, Any]:
        """Compute all metrics, and return them by name. Afterwards, `notes` is complete."""
        found = {each.name: getattr(self, each.name) for each in fields(self)}
        return found | {"notes": self.notes}

    def having(self, **figures: Any) -> Self:
        """Return a copy with some metrics replaced. Unlike `dataclasses.replace`, this computes no other metrics."""
        changed = copy(self)
        vars(changed).update(figures)
        return changed

    def to_dict(self) -> dict[str, Any]:
        """Return the report as a JSON-serializable dict. The keys are stable across versions.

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
            Infinity is None. ``spectral_gap`` is 1 - ``slem``, and None without a SLEM; ``gap_per_round`` has the
            spectral gap of any schedule.

        Examples
        --------
        >>> from topokit import analyze, design
        >>> analyze(design("hypercube", 16)).to_dict()["rounds_to_shrink"]
        {'factor': 1000, 'worst_case': 14, 'simulated': 13, 'seed': 0}
        """
        values = self.figures()
        if (proof := values["exact_averaging"]) is not None:
            values["exact_averaging"] = {"status": proof.status, "rounds": proof.period, "sentence": proof.sentence()}
            values["exact_averaging"] |= {"witness": proof.witness, "closed_form": proof.closed_form}
        if (found := values["spectrum"]) is not None:
            values["spectrum"] = {"method": found.method, **asdict(found.bounds)}
            values["spectrum"] |= {"ends": found.ends, "sentence": found.sentence()}
        values["push_pull"] = None if self.push_pull is None else self.push_pull.to_dict()
        values["spectral_gap"] = None if self.slem is None else self.gap_per_round
        prefix = "messages_"
        values["messages"] = {key[len(prefix) :]: values.pop(key) for key in list(values) if key.startswith(prefix)}
        values["rounds_to_shrink"] = {
            "factor": FACTOR,
            "worst_case": values.pop("worst_case_rounds"),
            "simulated": values.pop("simulated_rounds"),
            "seed": values.pop("seed"),
        }
        expectation = _plain(values.pop("expectation")) or {}
        values["expected_contraction"] = expectation.get("value")
        values |= {f"expectation_{key}": expectation.get(key) for key in ("method", "interval", "confidence")}
        if (prediction := values.pop("prediction")) is not None:
            values["prediction"] = prediction.to_dict()
        for key in ("disagreement", "without", "failures"):
            if values[key] is None:
                del values[key]
        for key in ("faults", "notes", "rounds", "eigenvalues"):  # put the long lists last, for readability
            values[key] = values.pop(key)
        return {name: _plain(value) for name, value in values.items()}

    def __str__(self) -> str:
        return "\n".join([self.name, *(f"  {label:<24}{text}" for label, text in self.lines())])

    __repr__ = __str__

    def _repr_html_(self) -> str:
        return f"<p>{escape(verdict(self))}</p>{to_html(['', self.name], list(key_figures(self).items()))}"

    def lines(self) -> list[tuple[str, str]]:
        """Return the lines of the printed report as (label, text) pairs, with the notes last.

        Examples
        --------
        >>> from topokit import analyze, design
        >>> dict(analyze(design("hypercube", 16)).lines())["spectral gap"]
        '0.4 (SLEM 0.6, beta 0.6)'
        """
        said = ((each.label, each.text(self)) for each in FIGURES)
        return [(label, text) for label, text in said if text] + [("note", note) for note in self.notes]


def verdict(r: Report) -> str:
    """Summarise in two sentences how well a schedule averages, and how many peers it needs."""
    return f"{_quality(r)} Each node sends to at most {count(r.out_degree.max, 'peer')} per round."


def _quality(r: Report) -> str:
    if r.failures is not None:
        return f"It {r.failures.pace()}."
    proof = r.exact_averaging
    if proof is not None and proof.status == "numerical":
        return f"Exact up to rounding: after {count(proof.period, 'round')} every node holds the average."
    proved = proof.period if proof is not None and proof.status == "proved" else None
    if (rounds := r.exact_after or proved) is not None:
        return f"Exact: every node provably holds the average after {count(rounds, 'round')}."
    if r.push_pull is not None:
        return f"For push-pull methods: {r.push_pull.sentence()}."
    if r.gap_per_round == 0 and not r.connected:
        return (
            f"The nodes never agree, because they {'are not connected' if r.out_degree.max else 'do not communicate'}."
        )
    if r.period is not None and r.gap_per_round is not None:
        rate = f"Not exact: the consensus error is multiplied by {1 - r.gap_per_round:.4g} per round"
        worst = r.worst_case_rounds
        return rate + (
            f", and drops 1000-fold within {count(worst, 'round')} in the worst case." if worst is not None else "."
        )
    if r.expected_contraction is not None:
        return (
            "Rounds are random: each round multiplies the expected squared consensus error by at most "
            f"{r.expected_contraction:.4g}."
        )
    if r.period is None:
        return "Rounds are random."
    return "The convergence rates of plain averaging do not apply to these weights."


def key_figures(r: Report) -> dict[str, str]:
    """Return the metrics that a comparison would show, as a dict from label to text. Missing ones are omitted."""
    cells = {column.title or column.heading: column.read(r) for column in columns() if not column.of_row}
    return {heading: show(value) for heading, value in cells.items() if value is not None}


def _plain(value: Any) -> Any:
    """Convert to JSON values: fractions to text, tuples to lists, complex numbers to pairs, infinity to None."""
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
