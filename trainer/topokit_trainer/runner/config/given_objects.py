"""Turn the objects that a script passes as settings into values that a run can store and compare.

- A split of the data (lists, arrays, dictionaries or a DataFrame) becomes JSON, or CSV if it is a frame. A network
  becomes a links file. The file's name has the hash of its content. A run stores that name as the setting, and saves
  the file in its folder.
- ``Echo(beta=0.3)`` and ``partial(Echo, beta=0.3)`` become ``module:Echo,beta=0.3``. Each run builds its own algorithm
  from that text.

NumPy is imported late, to keep ``--help`` fast.
"""

from __future__ import annotations

import csv
import hashlib
import io
import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from inspect import Parameter, signature
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Any

from topokit.errors import InputError
from topokit.system.own_code import import_path_of
from topokit.text.files import read_bytes, write_bytes, write_text
from topokit.text.frames import is_frame
from topokit_trainer.runner.config.option_values import parse_algorithm

if TYPE_CHECKING:
    from topokit.network import Network
    from topokit.schedule import Schedule
    from topokit.skew import LabelCounts

PARTITION_FILE_PATTERN = re.compile(r"partition-[0-9a-f]{16}\.(json|csv)")
ACCEPTED_FORMS_TEXT = "each node's sample indices or label counts, as lists, arrays or a dictionary"
LINKS_FILE_PATTERN = re.compile(r"links-[0-9a-f]{16}\.csv")
PlainValue = bool | int | float | str


@dataclass(frozen=True)
class PartitionFile:
    """A split as a file in memory. `origin` is the user's file, if the split was read from one."""

    name: str
    content: bytes = field(repr=False, compare=False)  # the name has its hash
    origin: str = field(default="", repr=False, compare=False)

    def __str__(self) -> str:
        """Return the name."""
        return self.name


def as_partition(value: Any) -> str | PartitionFile:
    """Return the setting for a name, a path or a split."""
    if isinstance(value, str | PartitionFile):
        return value
    if isinstance(value, PurePath):
        return str(value)
    if is_frame(value):
        from topokit.skew.counts import counts_as_csv  # not at the top, so that --help needs no NumPy

        return _partition_named_by_hash(counts_as_csv(value), "csv")
    plain = _to_json_value(value)
    if not isinstance(plain, list | dict) or not plain:
        raise InputError(f"partition must be a name, a file, or {ACCEPTED_FORMS_TEXT}; got {plain}")
    return _partition_named_by_hash(json.dumps(plain).encode(), "json")


def partition_of_counts(label_counts: LabelCounts) -> PartitionFile:
    """Return the setting for label counts that were already read."""
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_NONNUMERIC, lineterminator="\n")
    writer.writerow(["node", *(label_counts.classes or range(label_counts.counts.shape[1]))])
    names = label_counts.names or range(label_counts.nodes)
    writer.writerows([name, *row] for name, row in zip(names, label_counts.counts.tolist(), strict=True))
    return _partition_named_by_hash(text.getvalue().encode(), "csv", label_counts.origin)


def _partition_named_by_hash(content: bytes, extension: str, origin: str = "") -> PartitionFile:
    return PartitionFile(f"partition-{hashlib.sha256(content).hexdigest()[:16]}.{extension}", content, origin)


def save_partition(partition: str | PartitionFile, folder: Path) -> None:
    """Write the file of a split that a script has passed."""
    if isinstance(partition, PartitionFile):
        write_bytes(folder / partition.name, partition.content)


def load_partition(partition: str, folder: Path) -> str | PartitionFile:
    """Return the setting of a stored run, with the split that `save_partition` has written to `folder`."""
    if not PARTITION_FILE_PATTERN.fullmatch(partition) or not (folder / partition).is_file():
        return partition
    return PartitionFile(partition, read_bytes(folder / partition))


def is_given_partition(partition: str | PartitionFile) -> bool:
    """Return whether a setting names such a split, also after it was read back as plain text."""
    return bool(PARTITION_FILE_PATTERN.fullmatch(PurePath(str(partition)).name))


def _to_json_value(value: Any, depth: int = 0) -> Any:
    """Convert to the types of JSON."""
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, int | float | str):
        return value
    if depth > 1 or not isinstance(value, Iterable):
        raise InputError(
            f"partition must be a name, a file, or {ACCEPTED_FORMS_TEXT}; found {type(value).__name__} in it"
        )
    if isinstance(value, Mapping):
        return {str(key): _to_json_value(entry, depth + 1) for key, entry in value.items()}
    if isinstance(value, set):
        value = sorted(value)
    return [_to_json_value(entry, depth + 1) for entry in value]


@dataclass(frozen=True)
class LinksFile:
    """A network as a file in memory."""

    name: str
    content: str = field(repr=False, compare=False)  # the name has its hash
    is_unordered: bool = field(default=False, repr=False, compare=False)  # see `Network`; the content has an order

    def __str__(self) -> str:
        """Return the name."""
        return self.name


def as_links(value: Any) -> str | LinksFile | None:
    """Return the setting for a path or a `Network`."""
    if value is None or isinstance(value, str | LinksFile):
        return value
    if isinstance(value, PurePath):
        return str(value)
    from topokit.network import Network

    if not isinstance(value, Network):
        raise InputError(f"links must be a links file or a topokit.network.Network, got {type(value).__name__}")
    content = value.dumps()
    return LinksFile(f"links-{hashlib.sha256(content.encode()).hexdigest()[:16]}.csv", content, value.is_unordered)


def save_links(links: str | LinksFile | None, folder: Path) -> None:
    """Write the file of a network that was passed as an object."""
    if isinstance(links, LinksFile):
        write_text(folder / links.name, links.content)


def links_path(links: str, folder: Path | None) -> str:
    """Return the path of a links file. One that `save_links` wrote lies in the run's `folder`."""
    if folder is not None and LINKS_FILE_PATTERN.fullmatch(links):
        return str(folder / links)
    return links


def load_network(links: str | LinksFile | None, nodes: int, folder: Path | None) -> Network | None:
    """Return the network that the setting of the run in `folder` stands for."""
    from topokit.network import Network

    if links is None:
        return None
    if isinstance(links, LinksFile):
        return replace(Network.loads(links.content, "links", nodes=nodes), is_unordered=links.is_unordered)
    return Network.load(links_path(links, folder), nodes=nodes)


def with_stored_order(schedule: Schedule, network: Network, folder: Path | None) -> tuple[Schedule, Network]:
    """Accept the order of the nodes and of the hosts, if the run in `folder` has stored this network.

    A new run is refused if the order of a file's lines would decide where its nodes run. A stored run keeps its order.
    """
    is_unordered = schedule.names.is_unordered or network.is_unordered
    if not is_unordered or folder is None or not (folder / str(as_links(network))).is_file():
        return schedule, network
    if schedule.names.is_unordered:
        schedule = schedule.recording(columns={**schedule.origin.columns, "unordered": False})
    return schedule, replace(network, is_unordered=False)


@dataclass(frozen=True)
class GivenAlgorithm:
    """A class with its arguments. Its text names the row of a sweep.

    Attributes
    ----------
    setting : str
        The class with its own settings, as ``--algorithm`` takes them.
    options : dict
        The other arguments, which are settings of the run, such as ``local_steps``.
    """

    setting: str
    options: dict[str, Any] = field(hash=False)

    def __str__(self) -> str:
        return ",".join([self.setting, *(f"{name}={value}" for name, value in self.options.items())])

    def require_same(self, option: str, value: Any) -> None:
        """Raise `InputError` if the run sets one of the `options` to another value."""
        if value != self.options[option]:
            raise InputError(f"the algorithm has {option}={self.options[option]!r}, but the run has {option}={value!r}")


def as_given_algorithm(algorithm: Any) -> Any:
    """Return a `GivenAlgorithm` for an instance or a partial of an algorithm's class, and any other value unchanged.

    Examples
    --------
    >>> from topokit_trainer.runner.algorithms import Algorithm
    >>> class Echo(Algorithm):
    ...     def __init__(self, beta=0.5): ...
    >>> as_given_algorithm(partial(Echo, beta=0.3)).setting.partition(",")[2]
    'beta=0.3'
    """
    kind = algorithm.func if isinstance(algorithm, partial) else type(algorithm)
    if not (isinstance(kind, type) and hasattr(kind, "options")):  # importing `Algorithm` would load PyTorch
        return algorithm
    parameters = signature(kind).parameters
    if isinstance(algorithm, partial):
        arguments = _arguments_of_partial(algorithm)
    else:
        arguments = _arguments_of_instance(algorithm)
    words = {}
    for name, value in arguments.items():
        is_default = name in parameters and value is parameters[name].default
        if name not in kind.options and (isinstance(value, PlainValue) or not is_default):
            words[name] = _as_word(kind, name, value)
    setting = ",".join([import_path_of(kind), *words.values()])
    options = {name: value for name, value in arguments.items() if name in kind.options}
    return GivenAlgorithm(setting, options)


def _arguments_of_partial(algorithm: partial[Any]) -> dict[str, Any]:
    try:
        positional = signature(algorithm.func).bind_partial(*algorithm.args).arguments
    except TypeError as error:
        raise InputError(f"{algorithm.func.__name__} cannot take these arguments: {error}") from None
    return positional | algorithm.keywords


def _arguments_of_instance(algorithm: Any) -> dict[str, Any]:
    """Read the arguments from the attributes of the same names, and check that they give the same algorithm."""
    kind = type(algorithm)
    advice = f"pass functools.partial({kind.__name__}, ...) with its arguments instead"
    arguments = {}
    for name, parameter in signature(kind).parameters.items():
        if parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
            continue
        if not hasattr(algorithm, name):
            raise InputError(f"each run builds its own {kind.__name__}, but this one has no attribute {name}; {advice}")
        arguments[name] = getattr(algorithm, name)
    rebuilt = kind(**arguments)
    for name, value in vars(algorithm).items():
        if name not in vars(rebuilt) or _differs(value, getattr(rebuilt, name)):
            raise InputError(
                f"each run builds its own {kind.__name__}, but this one's attributes give another {name}; {advice}"
            )
    return arguments


def _differs(one: Any, other: Any) -> bool:
    """Compare two attributes. Tensors and other objects have no equality that could be relied on."""
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() != other.keys() or any(_differs(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) != len(other) or any(map(_differs, one, other))
    return type(one) is not type(other) or (isinstance(one, PlainValue) and repr(one) != repr(other))


def _as_word(kind: type, name: str, value: Any) -> str:
    """Return ``name=value``, if `parse_algorithm` reads the same value from it."""
    import numpy as np  # late, so that --help does not wait for NumPy

    if isinstance(value, np.generic):
        value = value.item()
    word = f"{name}={value}"
    if isinstance(value, PlainValue) and "," not in word and parse_algorithm(f",{word}")[1] == {name: value}:
        return word
    raise InputError(
        f"a run stores the settings of {kind.__name__} as numbers, booleans or plain words, which {name}={value!r} is "
        "not; set it in a subclass"
    )
