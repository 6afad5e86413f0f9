"""Find the data that each node had in a run that topokit 0.10 or earlier began with the user's own split.

Those versions matched the rows of the file with the nodes by other rules, and tested on all classes of a dataset.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from topokit.errors import InputError
from topokit.node_names import NodeNames, canonical_name
from topokit.schedule import Schedule
from topokit.skew import LabelCounts
from topokit.skew.counts import counts_of_csv
from topokit.skew.partitions import SampleLists, partition_of_json, read_partition
from topokit.text.columns import is_index_sequence
from topokit.text.files import read_bytes

# Topokit 0.11 to 0.16 named the release whose rules a run followed, in this file and in this entry of config.json.
RULES_FILE = ".partition-rule"
RULES_KEY = "topokit_rules"


def split_of_old_run(folder: Path, config: Mapping[str, Any], schedule: Schedule | None) -> dict[str, Any]:
    """Return the fields of `KeptChoices` on a run's split, if today's rules could give it another.

    `config` is the run's config.json, and its partition is a file.
    """
    release = _release_of(folder, config)
    if release not in ("0.9", "0.10"):
        return {}
    rows = None
    if schedule is not None:
        with suppress(InputError):  # the run itself reports a file that it cannot use
            rows = _rows_of_nodes(_read_split(folder, config["partition"]), schedule.names, release)
    return {"partition_rows": rows, "tests_all_classes": True}


def _release_of(folder: Path, config: Mapping[str, Any]) -> str:
    """Return the release that began a run. "0.9" also stands for earlier ones, and "0.11" for later ones."""
    if (folder / RULES_FILE).exists():
        return read_bytes(folder / RULES_FILE).decode()
    if RULES_KEY in config:
        return str(config[RULES_KEY])
    if "rounds_per_step" in config:  # each of these two releases added a setting
        return "0.11"
    return "0.10" if "node" in config else "0.9"


def _read_split(folder: Path, partition: str) -> LabelCounts | SampleLists:
    """Read a split for the names of its rows, which do not depend on the dataset's number of classes."""
    is_saved_by_run = Path(partition).name.startswith("partition-")
    if not is_saved_by_run or not (folder / partition).is_file():
        return read_partition(partition, lambda: 0)
    content = read_bytes(folder / partition)
    if partition.endswith(".csv"):
        return counts_of_csv(content)
    return partition_of_json(content, lambda: 0)[0]


def _rows_of_nodes(split: LabelCounts | SampleLists, names: NodeNames, release: str) -> list[int]:
    names = replace(names, is_given=False)  # no split was refused for contradicting the numbers in the nodes' names
    if isinstance(split, LabelCounts):
        row_names = split.row_names
        if row_names is None and names.were_numbered(split.nodes):
            row_names = range(split.nodes)
        return list(names.match(row_names, "label counts").rows)
    rows, note = names.match(split.names, "sample indices")
    ids = sorted(map(canonical_name, split.names or ()), key=lambda name: (len(name), name))
    if release == "0.10" and note and not is_index_sequence(ids):  # ids such as 101, 17 and 9 kept the file's order
        return list(range(names.nodes))
    return list(rows)
