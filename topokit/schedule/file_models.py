"""Pydantic models of the schedule file, which validate untrusted JSON.

The models check the structure of the file (keys, types, lengths). `topokit.schedule.model.Schedule` checks the content
(sums, connectivity, claims). The published JSON Schema is generated from the models. `validate_document` converts a
JSON value to a model, or raises an error that describes the first problem.
"""

from __future__ import annotations

import json
import re
from difflib import get_close_matches
from typing import Annotated, Any, Literal, TypeVar

from pydantic import BaseModel, ConfigDict, Field, JsonValue, ValidationError

from topokit.errors import ScheduleError, prefixing_errors
from topokit.kinds.kind import shortened

# Maximum number of nodes: far more than any training run has, and a product of two such numbers fits into 64 bits.
MAX_NODES = 2**31 - 1

Count = Annotated[int, Field(ge=1, le=MAX_NODES)]
Node = Annotated[int, Field(ge=0, le=2 * MAX_NODES - 1)]  # a node or a matrix row: copy 1 of node i is row nodes + i
# The lengths of numbers are bounded, so that no number in a file takes long to parse, to compute with, or to print.
Int64 = Annotated[int, Field(gt=-(2**63), lt=2**63)]
Weight = Int64 | float | Annotated[str, Field(pattern=r"^-?[0-9]{1,19}(/[1-9][0-9]{0,18})?$")]
Number = int | float | Annotated[str, Field(pattern=r"^-?[0-9]{1,40}(/[1-9][0-9]{0,39})?$")]
Turn = Annotated[str, Field(pattern=r"^[1-9][0-9]{0,8}/[1-9][0-9]{0,8}$")]
Share = Annotated[str, Field(pattern=r"^[1-9][0-9]{0,18}(/[1-9][0-9]{0,18})?$")]
Parent = Annotated[int, Field(ge=-1, lt=MAX_NODES)]
Seed = Annotated[int, Field(ge=0, lt=1 << 64)]
Probability = Annotated[float, Field(ge=0, lt=1)]
Edge = Annotated[list[Node], Field(min_length=2, max_length=2)]
Model = TypeVar("Model", bound=BaseModel)


class FileModel(BaseModel):
    """Base of the file models: no unknown keys, no conversions, no NaN or infinity."""

    model_config = ConfigDict(strict=True, extra="forbid", allow_inf_nan=False, frozen=True)


class FilterFile(FileModel):
    """The definition of the irrational weights of a circulant round: (1 - 2w) I + w (P^shift + P^-shift).

    P[i, i + 1 mod nodes] = 1 and w = 1 / (2 - 2 cos(2 pi turn)); the weights of the round must be these, each rounded
    to the nearest double.
    """

    shift: Count = Field(description="Distance between a node and each of its two peers.")
    turn: Turn = Field(description='Angle as a fraction of a full turn, for instance "2/5".')


class RoundFile(FileModel):
    """One round as three arrays of one length, one entry for each edge (self weights included), in any order.

    Entry k says: in this round node target[k] receives the value of node source[k] and gives it weight[k] in its next
    value: x_target <- sum of weight * x_source. In the mixing matrix W[target, source] = weight: rows belong to the
    nodes that receive, columns to the nodes that send.
    """

    target: list[Node] = Field(
        description="Node that receives: the row of the mixing matrix. Nodes are numbered from 0 to nodes - 1."
    )
    source: list[Node] = Field(
        description="Node whose value is received: the column of the mixing matrix. A self weight has source = target."
    )
    weight: list[Weight] = Field(
        description=(
            "Weight of the source's current value in the target's next value: a finite number, or an exact fraction "
            'as a string in which numerator and denominator fit into 64 bits ("1/3", "-1/4", "1"). The round counts '
            "as exact when it has only fractions and integers."
        )
    )
    filter: FilterFile | None = Field(
        default=None,
        description="Exact definition of irrational weights, whose rounded values the round stores.",
    )


class ClaimsFile(FileModel):
    """Properties that the schedule claims to have, verified when the file is read. Absent or null means no claim."""

    symmetric: bool | None = Field(default=None, description="Every round's matrix equals its transpose.")
    doubly_stochastic: bool | None = Field(
        default=None,
        description="Rows and columns of every round's matrix sum to one (nonnegativity is a separate claim).",
    )
    nonnegative: bool | None = Field(default=None, description="No weight is negative.")
    period: Count | None = Field(
        default=None, description="Number of rounds after which the schedule repeats: the length of the list 'rounds'."
    )
    exact_averaging: bool | None = Field(
        default=None, description="After one period every node holds the average: the product of the rounds is J."
    )
    period_contraction: float | None = Field(
        default=None,
        ge=0,
        description=(
            "Spectral norm of (last round ... first round) - J, where all entries of J are 1/nodes. One period "
            "multiplies the distance to the average by at most this factor."
        ),
    )
    expected_contraction: float | None = Field(
        default=None,
        ge=0,
        description=(
            "For random rounds: the largest eigenvalue of E[W^T W] - J. A round multiplies the expected squared "
            "distance to the average by at most this factor."
        ),
    )
    chi1: float | None = Field(
        default=None,
        ge=0,
        description="For pairwise averaging: 1 / second smallest eigenvalue of the rates' Laplacian.",
    )
    chi2: float | None = Field(
        default=None, ge=0, description="For pairwise averaging: half the largest effective resistance of an edge."
    )
    eta: float | None = Field(default=None, ge=0, description="Momentum of A2CiD2: 1 / (2 sqrt(chi1 chi2)).")
    alpha: float | None = Field(
        default=None, ge=0, description="A2CiD2's averaging step size for a node's model x: 1/2."
    )
    alpha_tilde: float | None = Field(
        default=None,
        ge=0,
        description="A2CiD2's averaging step size for a node's second copy x~: sqrt(chi1 / chi2) / 2.",
    )


class PlaceFile(FileModel):
    """Where one node is meant to run."""

    node: Node = Field(description="Index of the node, from 0.")
    host: str | None = Field(default=None, description="Name of the machine.")
    rank: int | None = Field(default=None, ge=0, le=MAX_NODES, description="Rank of the process.")
    device: str | None = Field(default=None, description='Device of the process, for instance "cuda:0".')


class ScheduleFile(FileModel):
    """The fields that all kinds of schedule files share."""

    format: Literal["topokit-schedule"] = Field(description="Marks the file as a mixing schedule.")
    version: Literal[1] = Field(description="Version of the file format.")
    kind: str
    nodes: Count = Field(description="Number of nodes; they are numbered from 0.")
    provenance: dict[str, JsonValue] = Field(
        default_factory=dict,
        description="Where the schedule comes from: topology, parameters, weights, seed, topokit (its version), and "
        "anything else worth keeping.",
    )
    claims: ClaimsFile = Field(
        default_factory=ClaimsFile,
        description="Properties that the schedule claims to have, verified when the file is read.",
    )
    placement: list[PlaceFile] | None = Field(
        default=None, description="Where nodes are meant to run, for designs made for a particular network."
    )
    hash: str | None = Field(
        default=None,
        pattern=r"^sha256:[0-9a-f]{64}$",
        description=(
            "Hash of the schedule's behaviour, that is, of all fields except format, version, provenance, claims, "
            "placement and this one: SHA-256 of their JSON text in ASCII with sorted keys and no spaces, optional "
            "fields with defaults written out, entries sorted by target and source, fractions in lowest terms. "
            "Optional, so that files can be written by hand; checked if present."
        ),
    )


SEED_DESCRIPTION = (
    "Random seed. The seed and the round number determine each round, as specified in draws.md beside the schema."
)


class CyclicFile(ScheduleFile):
    """A mixing schedule whose rounds repeat periodically."""

    kind: Literal["cyclic"] = Field(description="Kind of schedule: the rounds repeat periodically.")
    copies: Literal[1, 2] = Field(
        default=1,
        description="Number of states that each node keeps. Rounds act on copies * nodes rows: row c * nodes + i is "
        "copy c of node i.",
    )
    mixing: Literal["doubly-stochastic", "column-stochastic", "row-stochastic", "push-pull"] = Field(
        default="doubly-stochastic",
        description=(
            "Which sums equal one. doubly-stochastic: rows and columns of every round's matrix. column-stochastic: "
            "columns only (push-sum). row-stochastic: rows only. push-pull: two copies that do not mix, the rows of "
            "the first and the columns of the second."
        ),
    )
    rounds: list[RoundFile] = Field(min_length=1, description="The rounds of one period, in order.")


class DrawFile(FileModel):
    """A named sampler and its parameters."""

    name: str = Field(description="Name of the sampler; draws.md beside the schema lists them.")
    parameters: dict[str, JsonValue] = Field(default_factory=dict, description="Parameters of the sampler.")


class SampledFile(ScheduleFile):
    """Rounds drawn independently: from a list with probabilities, or by a named sampler."""

    kind: Literal["sampled"] = Field(description="Kind of schedule: each round is drawn at random.")
    mixing: Literal["doubly-stochastic", "column-stochastic", "row-stochastic"] = Field(
        default="doubly-stochastic", description="Whether rows, columns or both sum to one in the listed rounds."
    )
    seed: Seed = Field(description=SEED_DESCRIPTION)
    rounds: list[RoundFile] | None = Field(
        default=None, min_length=1, description="The rounds to draw from. Requires probabilities."
    )
    probabilities: list[Number] | None = Field(default=None, description="Probability of each of the rounds.")
    draw: DrawFile | None = Field(default=None, description="A sampler, instead of rounds and probabilities.")


class MatchingsFile(ScheduleFile):
    """Matchings that are active at random, independently: W = I - weight * (sum of the active ones' Laplacians)."""

    kind: Literal["matchings"] = Field(description="Kind of schedule: matchings are activated at random.")
    seed: Seed = Field(description=SEED_DESCRIPTION)
    matchings: list[list[Edge]] = Field(min_length=1, description="The edges of each matching, as pairs of nodes.")
    probabilities: list[Number] = Field(description="Probability with which each matching is active in a round.")
    weight: Number = Field(description="Mixing weight of every active edge.")


class TeamFile(FileModel):
    """Models (tokens) that are active together, and the cyclic schedule among them."""

    active: Count = Field(description="Number of tokens, which is the number of active nodes per round.")
    rounds: list[RoundFile] = Field(
        min_length=1,
        description="The rounds among the tokens, which are numbered from 0. The rounds repeat periodically.",
    )


class TeleportFile(ScheduleFile):
    """In each round, a few random nodes are active and take over the parameters of the previously active nodes."""

    kind: Literal["teleport"] = Field(
        description="Kind of schedule: in each round, tokens move to random nodes and mix there."
    )
    seed: Seed = Field(description=SEED_DESCRIPTION)
    teams: list[TeamFile] = Field(
        min_length=1, description="One team, or several teams that train in parallel on disjoint nodes."
    )


class PairwiseFile(ScheduleFile):
    """Edges that fire as Poisson processes; the two nodes of an edge then take their mean."""

    kind: Literal["pairwise"] = Field(description="Kind of schedule: round t is the t-th pairwise averaging event.")
    seed: Seed = Field(description=SEED_DESCRIPTION)
    edges: list[Edge] = Field(min_length=1, description="Undirected edges, as pairs of nodes.")
    rates: list[Number] = Field(description="Expected number of averaging events of each edge per unit of time.")


class TreeFile(FileModel):
    """A share of the vector: it is summed from the leaves up to the root, and returns down the same edges."""

    share: Share = Field(
        description='The part of the vector that this tree averages, as an exact fraction in a string ("1/3", "1").'
    )
    parents: list[Parent] = Field(min_length=1, description="The parent of each node; -1 for the root.")


class TreesFile(ScheduleFile):
    """The exact mean in every round, along weighted spanning trees."""

    kind: Literal["trees"] = Field(description="Kind of schedule: each round computes the exact mean along trees.")
    trees: list[TreeFile] = Field(
        min_length=1, description="The trees, in the order of their shares in the vector. The shares add up to 1."
    )


class LossesFile(FileModel):
    """Each link's own loss rate, as three arrays of one length. They list every link that the base can use."""

    source: list[Node] = Field(description="One node of each link. The hash uses source < target, in sorted order.")
    target: list[Node] = Field(description="The other node. A link fails in both directions at once.")
    loss: list[Probability] = Field(description="Probability that the link fails in a round.")


class FailuresFile(ScheduleFile):
    """The rounds of another schedule, in which links and nodes fail independently."""

    kind: Literal["failures"] = Field(description="Kind of schedule: links and nodes fail at random.")
    seed: Seed = Field(description=SEED_DESCRIPTION)
    link_failures: Probability | LossesFile = Field(
        default=0.0, description="Probability that a link fails in a round: one for all links, or each link's own."
    )
    node_failures: float = Field(default=0.0, ge=0, lt=1, description="Probability that a node fails in a round.")
    base: CyclicFile | SampledFile | MatchingsFile = Field(
        description="The schedule without failures. Its provenance, claims, placement and hash are not used."
    )


NESTED_MODELS = (ClaimsFile, DrawFile, FilterFile, LossesFile, PlaceFile, RoundFile, TeamFile, TreeFile)
MODEL_BY_KIND: dict[str, type[ScheduleFile]] = {
    "cyclic": CyclicFile,
    "sampled": SampledFile,
    "matchings": MatchingsFile,
    "teleport": TeleportFile,
    "pairwise": PairwiseFile,
    "trees": TreesFile,
    "failures": FailuresFile,
}

# All valid keys of a file, for suggesting corrections of misspelt keys.
KNOWN_KEYS = {
    key for models in (MODEL_BY_KIND.values(), NESTED_MODELS) for model in models for key in model.model_fields
}


def validate_document(document: Any) -> ScheduleFile:
    """Validate a parsed JSON document, and return it as the pydantic model of its schedule kind."""
    if not isinstance(document, dict):
        raise ScheduleError(f"a mixing schedule must be a JSON object, got {_format_json_value(document)}")
    advice = ""
    if "format" not in document:
        advice = "; save another program's matrix alone, as a JSON list of rows or as CSV"
    for key, expected in (("format", "topokit-schedule"), ("version", 1)):
        if document.get(key) != expected or isinstance(document[key], bool):
            raise ScheduleError(
                f"not a mixing schedule that this version of topokit reads: {key} is "
                f"{_format_json_value(document.get(key))}; expected {_format_json_value(expected)}{advice}"
            )
    kind = document.get("kind")
    if not isinstance(kind, str) or kind not in MODEL_BY_KIND:
        raise ScheduleError(
            f"kind is {_format_json_value(kind)}; expected one of {', '.join(map(_format_json_value, MODEL_BY_KIND))}"
        )
    if kind == "failures" and "base" in document:
        document = document | {"base": _validate_base_schedule(document)}
        with prefixing_errors("link_failures", ScheduleError):  # on its own, so that errors refer to one form only
            losses = document.get("link_failures")
            if isinstance(losses, dict):
                _validate_as_model(LossesFile, losses)
    return _validate_as_model(MODEL_BY_KIND[kind], document)


def _validate_as_model(model: type[Model], document: Any) -> Model:
    try:
        return model.model_validate(document)
    except ValidationError as error:
        raise ScheduleError(_describe_validation_error(error, document)) from None


def _validate_base_schedule(document: dict[str, Any]) -> ScheduleFile:
    """Parse the base of a schedule with failures on its own, so that errors refer to its kind only."""
    base = document["base"]
    with prefixing_errors("base", ScheduleError):
        if isinstance(base, dict) and base.get("kind") not in ("cyclic", "sampled", "matchings"):
            raise ScheduleError(
                f'kind is {_format_json_value(base.get("kind"))}; expected "cyclic", "sampled" or "matchings"'
            )
        file = validate_document(base)
        if file.nodes != document.get("nodes", file.nodes):
            raise ScheduleError(
                f"nodes is {file.nodes}; expected {_format_json_value(document['nodes'])}, as in the schedule"
            )
    return file


def _describe_validation_error(error: ValidationError, document: Any) -> str:
    """Describe the first validation error.

    Unknown keys come first, because a misspelt key also looks like a missing one.
    """
    faults = error.errors(include_url=False)
    faults.sort(key=lambda fault: fault["type"] != "extra_forbidden")
    # An invalid weight fails validation three times (as int, float and str), so count locations instead of errors.
    locations = {_resolve_error_location(fault["loc"], document)[0] for fault in faults}
    others = len(locations) - 1
    message = _describe_field_error(faults[0], document)
    if others:
        noun = "place" if others == 1 else "places"
        message += f" (and {others} more {noun} with errors)"
    return message


def _describe_field_error(fault: Any, document: Any) -> str:
    *outer, last = fault["loc"]
    if fault["type"] == "missing":
        return f'{_format_location(outer)}the key "{last}" is missing'
    if fault["type"] == "extra_forbidden":
        similar_keys = get_close_matches(str(last), KNOWN_KEYS - {last}, n=1)
        hint = f"did you mean {_format_json_value(similar_keys[0])}?" if similar_keys else "remove it"
        return f"{_format_location(outer)}unknown key {_format_json_value(last)}; {hint}"
    place, value = _resolve_error_location(fault["loc"], document)
    # The field is a number, whose type is a union of int, float and str.
    if len(place) < len(fault["loc"]) and place[0] not in ("provenance", "link_failures"):
        expected = (
            'should be a finite number or a fraction such as "1/3", whose numerator and denominator fit into 64 bits'
        )
    else:
        expected = re.sub(r"^\w+ (?=should )| after validation.*", "", fault["msg"])
    return f"{_format_location(place).removesuffix(': ')} {expected}; found {_format_json_value(value)}"


def _resolve_error_location(loc: tuple[int | str, ...], document: Any) -> tuple[tuple[int | str, ...], Any]:
    """Return the location of a validation error and the value there, without the union branches in pydantic's path."""
    for depth, part in enumerate(loc):
        try:
            document = document[part]
        except (KeyError, IndexError, TypeError):
            return loc[:depth], document
    return loc, document


def _format_location(loc: Any) -> str:
    """Format a location for a message: ``rounds[3].weight[7]: `` for ("rounds", 3, "weight", 7)."""
    if not loc:
        return ""
    path = ""
    for part in loc:
        if isinstance(part, int):
            path += f"[{part}]"
        else:
            without_quotes = ascii(part)[1:-1]
            path += f".{shortened(without_quotes)}"
    return f"{path.removeprefix('.')}: "


def _format_json_value(value: Any) -> str:
    """Show a JSON value in a message: short, on one line, the way it looks in the file."""
    if isinstance(value, dict):
        return "an object"
    if isinstance(value, list):
        return f"a list of {len(value)}"
    return shortened(json.dumps(value))
