"""How the runs of released versions differ from new ones, and which release's rules a stored run follows.

A run follows the rules with which it began, or with which the other seeds of its sweep began. `runner.stored_run` reads
the files, and the functions here interpret their contents.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from topokit.version import __version__

# Stored runs name their rules by these texts, so they must not follow the package's version. Add one when rules change.
RELEASES = ("0.9", "0.10", "0.11", "0.14")  # the first also stands for all earlier ones
RULES_FILE = ".partition-rule"  # in runs with the user's own split; it takes precedence over config.json
VERSION_KEY = "topokit_version"  # the entry of config.json with the version that wrote this file
RULES_KEY = "topokit_rules"  # the entry of config.json with one of `RELEASES`


@dataclass(frozen=True)
class Rules:
    """The behaviour of a run, where releases differ. `release` is one of `RELEASES`."""

    release: str

    @property
    def _predates_0_11(self) -> bool:
        return self.release not in RELEASES[RELEASES.index("0.11") :]

    @property
    def records_requests(self) -> bool:
        """Whether a schedule that topokit chose records its request, so that resuming needs no guess."""
        return self.release in RELEASES[RELEASES.index("0.14") :]

    @property
    def checks_node_names(self) -> bool:
        """Whether a split is refused if its rows contradict the names that the user gave to the nodes."""
        return not self._predates_0_11

    @property
    def keeps_order_of_ids(self) -> bool:
        """Whether lists of samples stay in the order of their file, instead of being sorted by their ids."""
        return self.release == "0.10"

    @property
    def tests_own_classes(self) -> bool:
        """Whether a split of a built-in dataset is tested only on the classes that its nodes have."""
        return not self._predates_0_11

    @property
    def uses_unsaved_drift_rule(self) -> bool:
        """Whether the drift correction has the scale and the gain of the releases that did not save them."""
        return self._predates_0_11

    @property
    def compresses_each_group(self) -> bool:
        """Whether ``--compress-by model`` compresses each of the optimizer's groups separately."""
        return self.release not in RELEASES[RELEASES.index("0.14") :]


CURRENT_RULES = Rules(RELEASES[-1])


def version_entries(rules: Rules | None) -> dict[str, str]:
    """Return the entries of config.json that record this version, and the run's rules if they are known."""
    if rules is None:
        return {VERSION_KEY: __version__}
    return {VERSION_KEY: __version__, RULES_KEY: rules.release}


def oldest_rules(candidates: Iterable[Rules]) -> Rules:
    """Return the rules of the earliest release, or the current ones if there are no candidates."""
    return min(candidates, key=lambda rules: RELEASES.index(rules.release), default=CURRENT_RULES)


def rules_of_stored_run(settings: Mapping[str, Any], checkpoint_headers: Iterable[Any]) -> Rules:
    """Return the rules that a run's config.json records. For a run without that record, infer them."""
    if settings.get(RULES_KEY) in RELEASES:
        return Rules(settings[RULES_KEY])
    if _predates_0_10(settings):
        return Rules("0.9")
    if "rounds_per_step" not in settings:  # 0.11 added this setting
        return Rules("0.10")
    # Resuming has rewritten the settings, but the checkpoints still show how the run began; see `RunProgress`.
    for header in checkpoint_headers:
        with suppress(KeyError, TypeError):  # resuming reports a damaged file
            if header["progress"].get("link_groups", 1) is not None:
                return Rules("0.10")
    return Rules("0.11")


def _predates_0_10(settings: Mapping[str, Any]) -> bool:
    return "node" not in settings  # 0.10 added this setting


def upgrade_progress(progress: Mapping[str, Any]) -> dict[str, Any]:
    """Drop the entries of a checkpoint's progress that selected the arithmetic and the trees of earlier releases."""
    return {key: value for key, value in progress.items() if key not in ("arithmetic", "unscaled", "link_groups")}


def averaged_local_layers(first_metrics: Mapping[str, Any], shared_bytes: int, algorithm: str) -> bool:
    """Return whether a stored run has averaged the layers that its model lists as rank-local, as old releases did.

    This shows in the size of a message, which is `shared_bytes` without them. New TELEPORTATION runs refuse them.
    """
    return first_metrics.get("model_bytes") != shared_bytes or algorithm == "teleportation"
