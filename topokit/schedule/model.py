"""The mixing schedule: which nodes mix with which weights in each round.

Everything that designs a topology produces a `Schedule`, everything that analyses or trains consumes one.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, get_args

import numpy as np
from numpy.typing import NDArray

import topokit
from topokit.convergence.averaging import contraction_words
from topokit.convergence.messages import most_messages
from topokit.convergence.proofs.exact import LONG
from topokit.errors import InputError, ScheduleError, count, located
from topokit.graphs.sketch import links_in, positions_in
from topokit.kinds import Cyclic, Kind, Mixing, Sampled, Teleport, Tree, Trees
from topokit.kinds.failing import Failing, failure_words
from topokit.kinds.faults import check_connected, mixing_fault
from topokit.kinds.kind import Encoder, round_content
from topokit.kinds.rounding import given_rounds, notes_on_rounding, repaired
from topokit.matrix import FloatArray, IntArray, MatrixLike, MixingMatrix
from topokit.matrix.trace import Trace, blocks_of
from topokit.node_names import NodeNames
from topokit.schedule.claims import Claims, check_claims, compute_claims
from topokit.schedule.origin import Origin
from topokit.system.sizes import ARRAY
from topokit.text.files import read_bytes

if TYPE_CHECKING:
    import topokit.schedule.files
    from topokit.schedule.formats import ScheduleFile


@dataclass(frozen=True)
class Place:
    """Where one node is meant to run: the name of a machine, the rank of a process, a device such as ``"cuda:0"``."""

    node: int
    host: str | None = None
    rank: int | None = None
    device: str | None = None


@dataclass(frozen=True, eq=False, repr=False)
class Schedule:
    """An infinite sequence of mixing matrices, one per round, with its provenance and its verified claims.

    Create a schedule with `Schedule.cyclic`, `Schedule.of`, `Schedule.load` or `topokit.design`. These validate their
    input; the constructor does not. Two schedules are equal if they have the same rounds, that is, the same
    `content_hash`.

    For a fixed graph, ``np.asarray(schedule)`` is its mixing matrix W. `round` returns the matrix of any round.

    Parameters
    ----------
    rule : Kind
        How the rounds are generated: by repeating a period (`topokit.kinds.Cyclic`), or at random.
    provenance : mapping
        Where the schedule comes from: topology, parameters, weights, seed, topokit (its version).
    claims : Claims
        The properties that the schedule claims to have.
    placement : tuple of Place, or None
        Where the nodes are meant to run.
    unchecked : tuple of str
        Claims that were too expensive to check when the schedule was built.

    Examples
    --------
    >>> schedule = Schedule.cyclic([np.full((2, 2), 0.5)])
    >>> schedule.kind, schedule.period, schedule.claims.symmetric
    ('cyclic', 1, True)
    >>> np.asarray(schedule).tolist()
    [[0.5, 0.5], [0.5, 0.5]]
    """

    FORMAT: ClassVar[str] = "topokit-schedule"
    VERSION: ClassVar[int] = 1

    rule: Kind
    provenance: Mapping[str, Any] = field(default_factory=dict)
    claims: Claims = field(default_factory=Claims)
    placement: tuple[Place, ...] | None = None
    unchecked: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.labels is None or not isinstance(self.rule, Cyclic):
            return
        rounds = self.rule.rounds
        parts: Sequence[Any] = [rounds] if isinstance(rounds, Trace) else rounds
        # Rounds that already have the labels are not copied, so that they keep what was computed for them.
        if any(part.labels != self.labels for part in parts):
            parts = tuple(replace(part, labels=self.labels) for part in parts)
            labelled = copy(self.rule)
            labelled.rounds = parts[0] if isinstance(rounds, Trace) else parts
            object.__setattr__(self, "rule", labelled)

    def __eq__(self, other: object) -> bool:
        return self.content_hash == other.content_hash if isinstance(other, Schedule) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.content_hash)

    @classmethod
    def of(
        cls,
        rule: Kind,
        *,
        provenance: Mapping[str, Any] | None = None,
        claims: Claims | None = None,
        placement: Iterable[Place] | None = None,
    ) -> Schedule:
        """Validate rounds of any kind, and create a schedule from them.

        Parameters
        ----------
        rule, provenance, placement
            As in `Schedule`. The provenance must be JSON-serializable.
        claims : Claims, optional
            The claims to verify. By default, the claims are computed.

        Raises
        ------
        ScheduleError
            If a row or column does not sum to one, the nodes are not connected in the long run, a claim does not hold,
            or the placement names a node twice.

        Examples
        --------
        >>> from topokit.kinds import Pairwise
        >>> round(Schedule.of(Pairwise(3, [(0, 1), (1, 2)], [1, 1], seed=0)).claims.chi1, 12)
        1.0
        """
        places = None if placement is None else tuple(placement)
        _check_sums(rule)
        schedule = cls(_in_fastest_form(rule, provenance or {}), _plain(provenance or {}), placement=places)
        rule = schedule.rule  # labelled rounds are copies, and an analysis reuses what the checks compute for them
        # Nodes that never communicate are a usual baseline. Any other disconnected schedule is a mistake.
        if schedule.communicates and (connections := rule.connections()) is not None:
            check_connected(connections, rule.copies)
        unchecked = () if claims is None else check_claims(rule, claims)
        _check_placement(places or (), rule.nodes)
        vars(schedule).update(claims=claims or compute_claims(rule), unchecked=unchecked)
        return schedule

    @classmethod
    def cyclic(
        cls,
        rounds: Iterable[MatrixLike],
        *,
        copies: int = 1,
        mixing: Mixing = "doubly-stochastic",
        provenance: Mapping[str, Any] | None = None,
        claims: Claims | None = None,
        placement: Iterable[Place] | None = None,
    ) -> Schedule:
        """Validate the rounds of one period, and create a schedule that repeats them.

        Parameters
        ----------
        rounds, copies, mixing
            As in `topokit.kinds.Cyclic`: matrices of copies * n rows, round 0 first. If the sums of an array are
            off by rounding, as with float32 or a solver's result, they are repaired, and `notes` says so.
        provenance, claims, placement
            As in `of`.

        Raises
        ------
        ScheduleError
            As in `of`, and if there is no round or sizes differ.

        Examples
        --------
        >>> Schedule.cyclic([np.array([[0.5, 0.5], [0.4, 0.6]])])
        Traceback (most recent call last):
            ...
        topokit.errors.ScheduleError: round 0: column 0 sums to 0.9, expected 1
        """
        if mixing not in get_args(Mixing):
            raise ScheduleError(f'mixing is "{mixing}"; expected {" or ".join(map(repr, get_args(Mixing)))}')
        matrices = given_rounds(rounds, repaired, mixing)
        if notes := notes_on_rounding(matrices):
            provenance = {**(provenance or {}), "notes": [*(provenance or {}).get("notes", ()), *notes]}
        rule = Cyclic(matrices, copies=copies, mixing=mixing)
        return cls.of(rule, provenance=provenance, claims=claims, placement=placement)

    @classmethod
    def load(cls, path: str | Path) -> Schedule:
        """Read and validate a schedule file (``.json``, ``.json.gz`` or ``.npz``; detected from the content).

        Raises
        ------
        InputError
            If the file cannot be read.
        ScheduleError
            If the file is malformed or one of its claims is false. The message names the location.
        """
        data = read_bytes(path)
        with located(str(path), ScheduleError):
            return cls._of_file(*topokit.schedule.files.from_bytes(data, Path(path)))

    @classmethod
    def loads(cls, text: str | bytes, origin: str = "<string>") -> Schedule:
        """Read and check a schedule given as JSON text, as `load` does; `origin` names it in messages."""
        with located(origin, ScheduleError):
            return cls._of_file(*topokit.schedule.files.from_text(text))

    @classmethod
    def _of_file(cls, file: ScheduleFile, rule: Kind) -> Schedule:
        placement = None if file.placement is None else [Place(**place.model_dump()) for place in file.placement]
        claims = Claims(**file.claims.model_dump())
        schedule = cls.of(rule, provenance=file.provenance, claims=claims, placement=placement)
        if file.hash is not None and not schedule.has_hash(file.hash):
            raise ScheduleError(
                f"the content does not match its hash: expected {file.hash[:19]}..., found "
                f"{schedule.content_hash[:19]}...; the file was changed after it was written (if that was "
                'intended, remove the key "hash")'
            )
        return schedule

    def save(self, path: str | Path) -> None:
        """Write the schedule atomically, as ``.json``, ``.json.gz`` or ``.npz`` by suffix, or raise `InputError`."""
        topokit.schedule.files.write(Path(path), self._with_hash)

    def dumps(self) -> str:
        """Return the text of the schedule file."""
        return topokit.schedule.files.to_text(self._with_hash)

    def _with_hash(self, encode: Encoder) -> dict[str, Any]:
        return {**self.content(encode), "hash": self.content_hash}

    @property
    def kind(self) -> str:
        """The kind of schedule: cyclic, sampled, matchings, teleport, pairwise, trees or failures."""
        return self.rule.name

    @property
    def nodes(self) -> int:
        """Number of nodes, n."""
        return self.rule.nodes

    @property
    def copies(self) -> int:
        """Number of states that each node keeps."""
        return self.rule.copies

    @property
    def mixing(self) -> Mixing:
        """Whether the rows, the columns or both sum to one in each round; see `topokit.kinds.Kind`."""
        return self.rule.mixing

    @property
    def period(self) -> int | None:
        """Number of rounds after which the schedule repeats, tau; None for random schedules."""
        return self.rule.period

    @property
    def communicates(self) -> bool:
        """Whether any node ever sends a message."""
        rule = self.rule.base if isinstance(self.rule, Failing) else self.rule
        return type(rule) is not Cyclic or any(W.messages for W in blocks_of(rule.rounds))

    @cached_property
    def rounds(self) -> tuple[MixingMatrix, ...]:
        """The rounds of one period. Raises `ScheduleError` for random schedules."""
        if not isinstance(self.rule, Cyclic):
            raise ScheduleError(
                f"{self.name} has random rounds ({self.kind}) and no period; specify the rounds, for instance "
                "rounds 0 to 99"
            )
        return tuple(self.rule.rounds)

    @property
    def trees(self) -> tuple[Tree, ...] | None:
        """The weighted trees along which a round computes the exact mean; None for other kinds of schedules."""
        return self.rule.trees if isinstance(self.rule, Trees) else None

    def round(self, t: int) -> MixingMatrix:
        """Return the mixing matrix of round t, for any t >= 0.

        Examples
        --------
        >>> Schedule.cyclic([np.full((2, 2), 0.5)]).round(7).to_dense().tolist()
        [[0.5, 0.5], [0.5, 0.5]]
        """
        W = self.rule.round(t)
        return W if self.labels is None or W.labels is self.labels else replace(W, labels=self.labels)

    @property
    def name(self) -> str:
        """Short display name: the topology and the number of nodes."""
        name = f"{self.origin.topology or 'schedule'}-{self.nodes}"
        if isinstance(self.rule, Failing):
            return f"{name} ({failure_words(self.rule.link_failures, self.rule.node_failures)} fail)"
        return name

    def sentence(self) -> str:
        """Describe the schedule and how well it averages in one line.

        Examples
        --------
        >>> from topokit import design
        >>> design("one-peer-exponential", 8).sentence()
        'one-peer-exponential-8: 3 rounds, at most 1 message per node per round; exact after 3 rounds'
        """
        if self.trees is not None:
            depth = max(tree.depth for tree in self.trees)
            return f"{self.name}: the exact mean in 1 round, along {count(len(self.trees), 'tree')} of depth {depth}"
        claims = self.claims
        rounds = f"random rounds ({self.kind})" if self.period is None else count(self.period, "round")
        said = f"{self.name}: {rounds}, at most {count(most_messages(self.rule), 'message')} per node per round"
        if claims.exact_averaging and self.period is not None:
            said += f"; exact after {count(self.period, 'round')}"
        elif claims.period_contraction is not None:
            said += f"; {contraction_words(claims.period_contraction)}"
        elif claims.expected_contraction is not None:
            said += f"; each round multiplies the expected squared error by at most {claims.expected_contraction:.4g}"
        if self.copies > 1:
            said += f"; each node keeps {self.copies} copies"
        return said if self.mixing == "doubly-stochastic" else f"{said}; {self.mixing}"

    def __str__(self) -> str:
        return self.sentence()

    def __repr__(self) -> str:
        # Unlike `sentence`, this looks at no round, so that it is fast for any schedule.
        rounds = f"random rounds ({self.kind})" if self.period is None else f"period {self.period}"
        weights = f", weights {self.origin.weights!r}" if self.origin.weights else ""
        return f"<Schedule {self.name!r}: {count(self.nodes, 'node')}, {rounds}{weights}>"

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NDArray[Any]:
        """Return the mixing matrix W as a new array, for ``np.asarray``. Raise `ScheduleError` if rounds differ."""
        if dtype == np.dtype(object):  # an array of schedules, as in np.array([a, b], dtype=object)
            holder = np.empty((), dtype=object)
            holder[()] = self
            return holder
        if self.period != 1:
            rounds = "random rounds" if self.period is None else f"{self.period} rounds"
            raise ScheduleError(
                f"{self.name} has {rounds}, and not one mixing matrix; np.asarray(schedule.round(t)) is that of round t"
            )
        ARRAY.check(self.nodes)
        return self.round(0).__array__(dtype, copy)

    def _repr_html_(self) -> str:
        return f"<p>{escape(self.sentence())}</p>"

    @cached_property
    def labels(self) -> tuple[int | str, ...] | None:
        """The node names from the user's graph, by node number (``labels`` in the provenance), or None."""
        labels = self.provenance.get("labels")
        return tuple(labels) if isinstance(labels, list) and len(labels) == self.nodes else None

    @cached_property
    def names(self) -> NodeNames:
        """All that the nodes are called, for matching them with label counts, loss rates, hosts and ranks."""
        return NodeNames.of(self.provenance, self.nodes)

    @property
    def positions(self) -> FloatArray | None:
        """The positions of the nodes in the user's graph, shape (n, 2), or None."""
        return positions_in(self.provenance, self.nodes)

    @property
    def graph_links(self) -> IntArray:
        """The links of the user's graph, shape (m, 2), if the schedule keeps them beside its rounds."""
        return links_in(self.provenance, self.nodes)

    @cached_property
    def origin(self) -> Origin:
        """How the schedule was made: the entries of the provenance, such as ``topology``, as typed attributes."""
        return Origin.of(self.provenance)

    def recording(self, **entries: Any) -> Schedule:
        """Return the same rounds with further entries in the provenance.

        Examples
        --------
        >>> Schedule.cyclic([np.full((2, 2), 0.5)]).recording(labels=["oslo", "lima"]).labels
        ('oslo', 'lima')
        """
        return replace(self, provenance={**self.provenance, **entries}) if entries else self

    @property
    def notes(self) -> tuple[str, ...]:
        """How the user's input was read and repaired (``notes`` in the provenance)."""
        notes = self.provenance.get("notes")
        return tuple(map(str, notes)) if isinstance(notes, list) else ()

    def content(self, encode: Encoder = round_content) -> dict[str, Any]:
        """Return all fields except the hash as JSON values, including defaults. `encode` serializes each round."""
        content: dict[str, Any] = {
            "format": self.FORMAT,
            "version": self.VERSION,
            "kind": self.kind,
            "nodes": self.nodes,
            "provenance": dict(self.provenance),
            "claims": self.claims.to_dict(),
            **self.rule.content(encode),
        }
        if self.placement is not None:
            content["placement"] = [asdict(place) for place in self.placement]
        return content

    @cached_property
    def content_hash(self) -> str:
        """Hash of the schedule's rounds, ``"sha256:..."``. It does not depend on provenance, claims or placement.

        SHA-256 over the JSON text of ``kind``, ``nodes`` and the fields specific to the kind, with sorted keys and
        without spaces, in ASCII.
        """
        if isinstance(self.rule, Cyclic) and isinstance(self.rule.rounds, Trace):
            return topokit.schedule.files.hash_of_trace(self.rule.rounds, self.mixing)
        return topokit.schedule.files.hash_of(
            lambda encode: {"kind": self.kind, "nodes": self.nodes, **self.rule.content(encode)}
        )

    def has_hash(self, stored: str | None) -> bool:
        """Return whether a stored hash matches this schedule. Hashes written by topokit 0.1.0 are also recognised.

        That version hashed all of `content`, including its own version number in the provenance.

        Examples
        --------
        >>> schedule = Schedule.cyclic([np.full((2, 2), 0.5)])
        >>> schedule.has_hash(schedule.content_hash), schedule.has_hash(None)
        (True, False)
        """
        if stored in (None, self.content_hash):
            return stored is not None
        by_first = replace(self, provenance={**self.provenance, "topokit": "0.1.0"})
        return any(stored == topokit.schedule.files.hash_of(each.content) for each in (self, by_first))


def _in_fastest_form(rule: Kind, provenance: Mapping[str, Any]) -> Kind:
    """Store a period as a `Trace` if that pays, and otherwise as separate matrices."""
    if type(rule) is not Cyclic or rule.copies > 1 or rule.period == 1:
        return rule
    is_trace = isinstance(rule.rounds, Trace) or "trace" in provenance
    if not is_trace and rule.period > LONG:  # then most nodes must be idle
        is_trace = sum(W.nonzeros for W in rule.rounds) < 1.5 * rule.nodes * rule.period
    pays = is_trace and Trace.pays(rule.nodes, rule.period) and all(W.filter is None for W in blocks_of(rule.rounds))
    if pays == isinstance(rule.rounds, Trace):
        return rule
    return Cyclic(Trace.of(rule.rounds) if pays else tuple(rule.rounds), mixing=rule.mixing)


def _check_sums(rule: Kind) -> None:
    """Check the row and column sums of stored rounds. Generated rounds are correct by construction."""
    if isinstance(rule, Failing):
        rule = rule.base
    rounds = rule.rounds if isinstance(rule, Cyclic | Sampled) else ()
    if isinstance(rounds, Trace) and not any(mixing_fault(W, rule.mixing) for W in rounds.blocks):
        return
    for t, W in enumerate(rounds):
        if (fault := mixing_fault(W, rule.mixing, rule.copies)) is not None:
            raise ScheduleError(f"round {t}: {fault}")
    for k, team in enumerate(rule.teams if isinstance(rule, Teleport) else ()):
        with located(f"teams[{k}]", ScheduleError):
            _check_sums(Cyclic(team.rounds, mixing=rule.mixing))
            check_connected(team.rounds)


def _plain(provenance: Mapping[str, Any]) -> dict[str, Any]:
    """Copy the provenance into plain JSON values, so that it is unchanged by saving and loading."""
    try:
        plain: dict[str, Any] = json.loads(json.dumps(dict(provenance), allow_nan=False, default=_numpy_scalar))
    except (TypeError, ValueError, RecursionError) as error:
        raise InputError(f"the provenance must consist of finite JSON values: {error}") from None
    return plain


def _numpy_scalar(value: Any) -> Any:
    if isinstance(value, np.generic):
        return value.item()
    raise TypeError(f"{type(value).__name__} is not JSON serializable")


def _check_placement(places: Iterable[Place], nodes: int) -> None:
    seen: set[int] = set()
    for k, place in enumerate(places):
        if not 0 <= place.node < nodes:
            raise ScheduleError(f"placement[{k}] is for node {place.node}, but nodes are numbered 0 to {nodes - 1}")
        if place.node in seen:
            raise ScheduleError(
                f"placement[{k}] is for node {place.node}, which is already placed; expected one entry per node"
            )
        seen.add(place.node)
