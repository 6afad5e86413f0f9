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
from topokit.convergence.averaging import describe_contraction
from topokit.convergence.message_cost import max_messages_per_round
from topokit.convergence.proofs.exact import LONG_PERIOD_ROUNDS
from topokit.errors import InputError, ScheduleError, count, prefixing_errors
from topokit.graphs.provenance import read_stored_links, read_stored_positions
from topokit.kinds import Cyclic, Kind, Mixing, Sampled, Teleport, Tree, Trees
from topokit.kinds.failing import Failing, describe_failures
from topokit.kinds.faults import check_connected, find_mixing_violation
from topokit.kinds.kind import RoundEncoder, round_content
from topokit.kinds.rounding import convert_user_rounds, notes_on_rounding, repair_if_sums_differ
from topokit.kinds.steps import MAX_ROUNDS_PER_STEP, check_rounds_per_step
from topokit.matrix import FloatArray, IntArray, MatrixLike, MixingMatrix
from topokit.matrix.trace import Trace, stored_matrices
from topokit.node_names import NodeNames
from topokit.schedule.claims import Claims, check_claims, compute_claims
from topokit.schedule.compat import is_hash_of
from topokit.schedule.origin import Origin
from topokit.system.arguments import require_integer, require_type
from topokit.system.pickling import PickledWithoutCaches
from topokit.system.sizes import DENSE_ARRAY_NODES_LIMIT
from topokit.text.files import read_bytes
from topokit.text.inexact import format_contraction_bound

if TYPE_CHECKING:
    import topokit.schedule.files
    from topokit.schedule.file_models import ScheduleFile


@dataclass(frozen=True)
class Place:
    """Where one node is meant to run: the name of a machine, the rank of a process, a device such as ``"cuda:0"``."""

    node: int
    host: str | None = None
    rank: int | None = None
    device: str | None = None


@dataclass(frozen=True, eq=False, repr=False)
class Schedule(PickledWithoutCaches):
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
        # Rounds that already have the labels are not copied, so that they keep what was computed for them.
        labelled_rounds: Sequence[MixingMatrix]
        if isinstance(rounds, Trace):
            if rounds.labels == self.labels:
                return
            labelled_rounds = replace(rounds, labels=self.labels)
        else:
            if all(W.labels == self.labels for W in rounds):
                return
            labelled_rounds = tuple(replace(W, labels=self.labels) for W in rounds)
        labelled_rule = copy(self.rule)
        labelled_rule.rounds = labelled_rounds
        object.__setattr__(self, "rule", labelled_rule)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Schedule):
            return NotImplemented
        return self.content_hash == other.content_hash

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
        provenance = provenance or {}
        schedule = cls(_choose_period_storage(rule, provenance), _copy_as_json(provenance), placement=places)
        rule = schedule.rule  # labelled rounds are copies, and an analysis reuses what the checks compute for them
        # Nodes that never communicate are a usual baseline. Any other disconnected schedule is a mistake.
        if schedule.communicates:
            connections = rule.connections()
            if connections is not None:
                check_connected(connections, rule.copies)
        unchecked: tuple[str, ...] = ()
        if claims is not None:
            unchecked = check_claims(rule, claims)
        _check_placement(places or (), rule.nodes)
        # `replace` would create a new schedule, and drop the cached properties of this one.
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
        matrices = convert_user_rounds(rounds, repair_if_sums_differ, mixing)
        notes = notes_on_rounding(matrices)
        if notes:
            provenance = provenance or {}
            provenance = {**provenance, "notes": [*provenance.get("notes", ()), *notes]}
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

        Notes
        -----
        A file's ``kind`` decides which keys it has, and what round t is:

        - ``cyclic``, with ``rounds``: The rounds repeat in order.
        - ``sampled``, with ``rounds``, ``probabilities``, ``seed``: One of the rounds, drawn with its probability.
        - ``sampled``, with ``draw``, ``seed``: A round drawn by a named sampler.
        - ``matchings``, with ``matchings``, ``probabilities``, ``weight``, ``seed``: Each matching is active with its
          probability. The matrix is the identity minus ``weight`` times the active matchings' Laplacians.
        - ``teleport``, with ``teams``, ``seed``: The models move to random nodes. Each team of ``active`` models mixes
          with its own ``rounds``.
        - ``pairwise``, with ``edges``, ``rates``, ``seed``: Edges fire as Poisson processes. The two nodes of the t-th
          firing average their models. Real ranks space the firings evenly.
        - ``failures``, with ``base``, ``link_failures``, ``node_failures``, ``seed``: Round t of the schedule ``base``,
          with failing links and nodes. ``link_failures`` is a probability, or the arrays ``source``, ``target`` and
          ``loss``.
        - ``trees``, with ``trees``: The exact mean. Each tree sums its ``share`` of the model; ``parents`` has -1 for
          the root.
        """
        data = read_bytes(path)
        with prefixing_errors(str(path), ScheduleError):
            return cls._from_parsed_file(*topokit.schedule.files.parse_schedule_bytes(data, Path(path)))

    @classmethod
    def loads(cls, text: str | bytes, origin: str = "<string>") -> Schedule:
        """Read and check a schedule given as JSON text, as `load` does; `origin` names it in messages."""
        with prefixing_errors(origin, ScheduleError):
            return cls._from_parsed_file(*topokit.schedule.files.parse_schedule_text(text))

    @classmethod
    def _from_parsed_file(cls, file: ScheduleFile, rule: Kind) -> Schedule:
        placement = None
        if file.placement is not None:
            placement = [Place(**place.model_dump()) for place in file.placement]
        claims = Claims(**file.claims.model_dump())
        schedule = cls.of(rule, provenance=file.provenance, claims=claims, placement=placement)
        if file.hash is not None and not is_hash_of(schedule, file.hash):
            raise ScheduleError(
                f"the content does not match its hash: expected {file.hash[:19]}..., found "
                f"{schedule.content_hash[:19]}...; the file was changed after it was written (if that was "
                'intended, remove the key "hash")'
            )
        return schedule

    def save(self, path: str | Path, rounds: int | None = None) -> None:
        """Write the schedule atomically, as ``.json``, ``.json.gz`` or ``.npz`` by suffix, or raise `InputError`.

        With `rounds`, the file repeats the first that many rounds. The random rounds of a function need this, because
        a file holds no code.
        """
        schedule = self
        if rounds is not None:
            if require_integer("rounds", rounds) < 1:
                raise InputError(f"rounds must be at least 1, got {rounds}")
            if isinstance(self.rule, Teleport | Trees):
                raise InputError(f"{self.name} sends other messages than its matrices show; save it without rounds=")
            schedule = self.repeating(range(rounds))
        topokit.schedule.files.write(Path(path), schedule._content_with_hash)

    def repeating(self, rounds: Sequence[int]) -> Schedule:
        """Return the schedule that repeats some of the rounds.

        Examples
        --------
        >>> from topokit import design
        >>> design("random-matching", 8).repeating(range(100)).period
        100
        """
        provenance = {**self.provenance, "rounds": list(rounds), "of": self.content_hash}
        if len(rounds) != self.period:
            provenance.pop("optimality", None)  # it describes one period
        matrices = [self.round(t) for t in rounds]
        return Schedule.cyclic(
            matrices, copies=self.copies, mixing=self.mixing, provenance=provenance, placement=self.placement
        )

    @property
    def has_function(self) -> bool:
        """Whether a user's function draws the rounds. A file can then keep only some of them; see `save`."""
        return not self.rule.can_be_saved

    def dumps(self) -> str:
        """Return the text of the schedule file."""
        return topokit.schedule.files.format_schedule_text(self._content_with_hash)

    def _content_with_hash(self, encode: RoundEncoder) -> dict[str, Any]:
        if self.has_function:
            raise ScheduleError(
                f"a function draws the rounds of {self.name}, and a schedule file holds no code; say how many rounds "
                "to keep, as in `topokit export` with --to schedule --rounds 0:1000 (in Python, pass rounds=1000 to "
                "save)"
            )
        return {**self.content(encode), "hash": self.content_hash}

    @property
    def kind(self) -> str:
        """The kind of schedule: cyclic, sampled, matchings, teleport, pairwise, trees, function or failures."""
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
        rule = self.rule.without_failures
        if type(rule) is not Cyclic:
            return True
        return any(W.messages for W in stored_matrices(rule.rounds))

    @cached_property
    def rounds(self) -> tuple[MixingMatrix, ...]:
        """The rounds of one period. Raises `ScheduleError` for random schedules."""
        if not isinstance(self.rule, Cyclic):
            raise ScheduleError(
                f"{self.name} has random rounds ({self.kind}) and no period; schedule.round(t) returns round t"
            )
        return tuple(self.rule.rounds)

    @property
    def trees(self) -> tuple[Tree, ...] | None:
        """The weighted trees along which a round computes the exact mean; None for other kinds of schedules."""
        if isinstance(self.rule, Trees):
            return self.rule.trees
        return None

    def round(self, t: int) -> MixingMatrix:
        """Return the mixing matrix of round t, for any t >= 0.

        Examples
        --------
        >>> Schedule.cyclic([np.full((2, 2), 0.5)]).round(7).to_dense().tolist()
        [[0.5, 0.5], [0.5, 0.5]]
        """
        W = self.rule.round(t)
        if self.labels is None or W.labels is self.labels:
            return W
        return replace(W, labels=self.labels)

    @property
    def name(self) -> str:
        """Short display name: the topology and the number of nodes."""
        name = f"{self.origin.topology or 'schedule'}-{self.nodes}"
        if isinstance(self.rule, Failing):
            return f"{name} ({describe_failures(self.rule.link_failures, self.rule.node_failures)} fail)"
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
        rounds = f"random rounds ({self.kind})"
        if self.period is not None:
            rounds = count(self.period, "round")
        messages = count(max_messages_per_round(self.rule), "message")
        text = f"{self.name}: {rounds}, at most {messages} per node per round"
        if claims.exact_averaging and self.period is not None:
            text += f"; exact after {count(self.period, 'round')}"
        elif claims.period_contraction is not None:
            text += f"; {describe_contraction(claims.period_contraction)}"
        elif claims.expected_contraction is not None:
            bound = format_contraction_bound(claims.expected_contraction)
            text += f"; each round multiplies the expected squared error by at most {bound}"
        if self.copies > 1:
            text += f"; each node keeps {self.copies} copies"
        if self.mixing != "doubly-stochastic":
            text += f"; {self.mixing}"
        return text

    def __str__(self) -> str:
        return self.sentence()

    def __repr__(self) -> str:
        # Unlike `sentence`, this looks at no round, so that it is fast for any schedule.
        details = [count(self.nodes, "node")]
        if self.period is None:
            details.append(f"random rounds ({self.kind})")
        else:
            details.append(f"period {self.period}")
        if self.origin.weights:
            details.append(f"weights {self.origin.weights!r}")
        return f"<Schedule {self.name!r}: {', '.join(details)}>"

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NDArray[Any]:
        """Return the mixing matrix W as a new array, for ``np.asarray``. Raise `ScheduleError` if rounds differ.

        NumPy therefore turns a list of schedules into matrices. To keep the schedules, as for ``rng.choice`` or
        ``np.array_split``, create the array with ``dtype=object``.

        Examples
        --------
        >>> from topokit import design
        >>> schedules = np.array([design("ring", 4), design("one-peer-exponential", 4)], dtype=object)
        >>> [schedule.period for schedule in schedules[[1, 0]]]
        [2, 1]
        >>> type(np.random.default_rng(0).choice(schedules)).__name__
        'Schedule'
        """
        if dtype == np.dtype(object):  # an array of schedules, as in np.array([a, b], dtype=object)
            holder = np.empty((), dtype=object)
            holder[()] = self
            return holder
        if self.period != 1:
            rounds = "random rounds" if self.period is None else f"{self.period} rounds"
            raise ScheduleError(
                f"{self.name} has {rounds}, and not one mixing matrix; np.asarray(schedule.round(t)) is that of round t"
            )
        DENSE_ARRAY_NODES_LIMIT.check(self.nodes)
        return self.round(0).__array__(dtype, copy)

    def _repr_html_(self) -> str:
        return f"<p>{escape(self.sentence())}</p>"

    @cached_property
    def labels(self) -> tuple[int | str, ...] | None:
        """The node names from the user's graph, by node number (``labels`` in the provenance), or None."""
        labels = self.provenance.get("labels")
        if isinstance(labels, list) and len(labels) == self.nodes:
            return tuple(labels)
        return None

    @cached_property
    def names(self) -> NodeNames:
        """All names of the nodes, for matching them with label counts, loss rates, hosts and ranks."""
        return NodeNames.of(self.provenance, self.nodes)

    @property
    def positions(self) -> FloatArray | None:
        """The positions of the nodes in the user's graph, shape (n, 2), or None."""
        return read_stored_positions(self.provenance, self.nodes)

    @property
    def graph_links(self) -> IntArray:
        """The links of the user's graph, shape (m, 2), if the schedule keeps them beside its rounds."""
        return read_stored_links(self.provenance, self.nodes)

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
        if not entries:
            return self
        recorded = replace(self, provenance={**self.provenance, **entries})
        if "content_hash" in vars(self):  # it takes long for large schedules, and does not depend on the provenance
            vars(recorded)["content_hash"] = self.content_hash
        return recorded

    @property
    def notes(self) -> tuple[str, ...]:
        """How the user's input was read and repaired (``notes`` in the provenance)."""
        notes = self.provenance.get("notes")
        if not isinstance(notes, list):
            return ()
        return tuple(map(str, notes))

    def content(self, encode: RoundEncoder = round_content) -> dict[str, Any]:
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
            return topokit.schedule.files.hash_trace(self.rule.rounds, self.mixing)
        return topokit.schedule.files.hash_content(
            lambda encode: {"kind": self.kind, "nodes": self.nodes, **self.rule.content(encode)}
        )


def _choose_period_storage(rule: Kind, provenance: Mapping[str, Any]) -> Kind:
    """Store a period as a `Trace` if that is faster, and otherwise as separate matrices."""
    if type(rule) is not Cyclic or rule.copies > 1 or rule.period == 1:
        return rule
    is_stored_as_trace = isinstance(rule.rounds, Trace)
    is_mostly_idle = is_stored_as_trace or "trace" in provenance
    if not is_mostly_idle and rule.period > LONG_PERIOD_ROUNDS:
        # An idle node has one entry in a round, and any other node at least two.
        is_mostly_idle = sum(W.nonzeros for W in rule.rounds) < 1.5 * rule.nodes * rule.period
    use_trace = (
        is_mostly_idle
        and Trace.is_worthwhile(rule.nodes, rule.period)
        and all(W.filter is None for W in stored_matrices(rule.rounds))
    )
    if use_trace == is_stored_as_trace:
        return rule
    if use_trace:
        return Cyclic(Trace.of(rule.rounds), mixing=rule.mixing)
    return Cyclic(tuple(rule.rounds), mixing=rule.mixing)


def _check_sums(rule: Kind) -> None:
    """Check the row and column sums of stored rounds. Generated rounds are correct by construction."""
    rule = rule.without_failures
    if isinstance(rule, Cyclic | Sampled):
        rounds = rule.rounds
        # A trace is checked in large blocks. Its rounds are built only to locate an error.
        if isinstance(rounds, Trace) and not any(find_mixing_violation(W, rule.mixing) for W in rounds.blocks):
            return
        for t, W in enumerate(rounds):
            fault = find_mixing_violation(W, rule.mixing, rule.copies)
            if fault is not None:
                raise ScheduleError(f"round {t}: {fault}")
    elif isinstance(rule, Teleport):
        for k, team in enumerate(rule.teams):
            with prefixing_errors(f"teams[{k}]", ScheduleError):
                _check_sums(Cyclic(team.rounds, mixing=rule.mixing))
                check_connected(team.rounds)


def _copy_as_json(provenance: Mapping[str, Any]) -> dict[str, Any]:
    """Copy the provenance into plain JSON values, so that it is unchanged by saving and loading."""
    try:
        plain: dict[str, Any] = json.loads(json.dumps(dict(provenance), allow_nan=False, default=_unwrap_numpy_scalar))
    except (TypeError, ValueError, RecursionError) as error:
        raise InputError(f"the provenance must consist of finite JSON values: {error}") from None
    return plain


def _unwrap_numpy_scalar(value: Any) -> Any:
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


def require_schedule(schedule: object, name: str = "schedule") -> None:
    """Raise `InputError` unless an argument is a `Schedule`."""
    require_type(name, schedule, Schedule, "a Schedule, from topokit.design or topokit.as_schedule")


def rounds_per_step_of(schedule: Schedule, given: int | None = None) -> int:
    """Return the `given` rounds per step, or else those that the schedule was designed for, or else 1.

    Examples
    --------
    >>> from topokit import design
    >>> four = design("ring", 8).recording(rounds_per_step=4)
    >>> rounds_per_step_of(four), rounds_per_step_of(four, 1), rounds_per_step_of(design("ring", 8))
    (4, 1, 1)
    """
    if given is not None:
        return check_rounds_per_step(given)
    recorded = schedule.origin.rounds_per_step
    if recorded is None:
        return 1
    return check_rounds_per_step(recorded, f"provenance.rounds_per_step of {schedule.name}")


def with_period_as_step(schedule: Schedule) -> Schedule:
    """Record that each step runs a whole period, unless a step cannot have that many rounds."""
    if schedule.period is None or not 1 < schedule.period <= MAX_ROUNDS_PER_STEP:
        return schedule
    return schedule.recording(rounds_per_step=schedule.period)
