"""The typed view of a schedule's provenance. Code reads this, and only files and users see the mapping."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

RECIPE_KEY = "recipe"  # see `topokit.schedule.recipe`
MODIFICATION_KEYS = {"labels", "of", "optimality", "packing", "search", "without"}
BLEND_SUFFIX = "+metropolis"  # follows the name of weights that `add_edges` has blended with Metropolis-Hastings


@dataclass(frozen=True)
class Outcome:
    """What a search or an optimization has recorded: its result in words, and why it `stopped`."""

    summary: str | None
    stopped: str | None
    amplification: float | None
    max_gap: float | None = None  # a search's upper bound on the spectral gap of the graphs within its limits
    objective: str | None = None  # what a search has optimized, such as the gap with laplacian weights

    @classmethod
    def of(cls, entry: object) -> Outcome:
        """Read an entry of the provenance. If there is none, all attributes are None."""
        max_gap = None
        bound = _get_if_type(entry, "bound", int | float)
        # If the search has recorded a gap, its bound is on the SLEM.
        if _get_if_type(entry, "gap", int | float) is not None and bound is not None and 0 <= bound <= 1:
            max_gap = 1 - bound
        return cls(
            _get_if_type(entry, "summary", str),
            _get_if_type(entry, "stopped", str),
            _get_if_type(entry, "amplification", int | float),
            max_gap,
            _get_if_type(entry, "objective", str),
        )


@dataclass(frozen=True)
class Origin:
    """How a schedule was made. An entry that is missing, or has the wrong type in a file, is None or empty.

    Attributes
    ----------
    topology, parameters, weights, seed
        The arguments of `topokit.design`. Only a named topology has parameters.
    is_drawn, is_changed, is_packed
        Whether the topology is random; whether the schedule was optimized, searched, modified or given names; and
        whether its trees were designed for a network.
    search, optimality
        The outcomes of the search for its links, and of the optimization of its weights.
    memory, rounds_per_step, rival
        The options ``memory`` and ``rounds_per_step`` of its ranking, and its place among the winner's rivals.
    tree_seconds, tree_bound
        The predicted seconds of packed trees, and their lower bound.
    all_pairs_linked
        Whether the network of packed trees has a link between any two nodes.
    round_seconds
        The length of a trace's rounds.
    loss_rates, warning
        "read" if its graph had loss rates, and "applied" if a run took them by default; and a sentence if its weights
        do badly at these rates.
    designed_for, first_draws
        A key of the data that a run designed it for, and the hash of seed 0's draw for the hash of another draw.
    recipe, packing, columns
        The entries on the request to a solver or a search, on packed trees, and on how its table was read.
    version, weights_seed, ignored_columns
        The version of topokit, the seed of a user's weight function, and the columns of its table that have no role.

    Examples
    --------
    >>> origin = Origin.of({"topology": "ring", "weights": 3})
    >>> origin.topology, origin.weights, origin.search.summary
    ('ring', None, None)
    """

    topology: str | None
    parameters: Mapping[str, Any] | None
    weights: str | None
    seed: int | None
    is_drawn: bool
    is_changed: bool
    is_packed: bool
    search: Outcome
    optimality: Outcome
    memory: float | None
    rounds_per_step: int | None
    rival: int | None
    tree_seconds: float | None
    tree_bound: float | None
    all_pairs_linked: bool
    round_seconds: float | None
    loss_rates: str | None
    warning: str | None
    designed_for: str | None
    first_draws: Mapping[str, str]
    recipe: Mapping[str, Any]
    packing: Mapping[str, Any]
    version: str | None
    weights_seed: int | None
    columns: Mapping[str, Any]
    ignored_columns: Collection[Any]

    @classmethod
    def of(cls, provenance: Mapping[str, Any]) -> Origin:
        """Read a provenance."""
        return cls(
            topology=_get_if_type(provenance, "topology", str),
            parameters=_get_if_type(provenance, "parameters", Mapping),
            weights=_get_if_type(provenance, "weights", str),
            seed=_get_if_type(provenance, "seed", int),
            memory=_get_if_type(provenance, "memory", float),
            rival=_get_if_type(provenance, "rival", int),
            loss_rates=_get_if_type(provenance, "loss_rates", str),
            warning=_get_if_type(provenance, "warning", str),
            designed_for=_get_if_type(provenance, "designed_for", str),
            rounds_per_step=_get_if_type(provenance, "rounds_per_step", int),
            is_drawn="seed" in provenance,
            is_changed=not MODIFICATION_KEYS.isdisjoint(provenance),
            is_packed="packing" in provenance,
            search=Outcome.of(provenance.get("search")),
            optimality=Outcome.of(provenance.get("optimality")),
            tree_seconds=_get_if_type(provenance.get("packing"), "seconds", int | float),
            tree_bound=_get_if_type(provenance.get("packing"), "bound", int | float),
            all_pairs_linked=provenance.get("all_pairs_linked") is True,
            round_seconds=_get_if_type(provenance.get("trace"), "round_seconds", int | float),
            first_draws=_get_if_type(provenance, "draw_of_seed_0", Mapping) or {},
            recipe=_get_if_type(provenance, RECIPE_KEY, Mapping) or {},
            packing=_get_if_type(provenance, "packing", Mapping) or {},
            version=_get_if_type(provenance, "topokit", str),
            weights_seed=_get_if_type(provenance, "weights_seed", int),
            columns=_get_if_type(provenance, "columns", Mapping) or {},
            ignored_columns=_get_if_type(provenance.get("columns"), "ignored", Collection) or (),
        )

    def was_stopped_by(self, reason: str) -> bool:
        """Return whether the search or the optimization ended for this reason, such as "time" or "interrupt"."""
        return reason in (self.search.stopped, self.optimality.stopped)


def _get_if_type(entries: object, key: str, kind: Any) -> Any:
    """Return ``entries[key]`` if it exists and has the type `kind`, and otherwise None."""
    if not isinstance(entries, Mapping):
        return None
    value = entries.get(key)
    return value if isinstance(value, kind) else None
