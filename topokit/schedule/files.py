"""Reading, writing and hashing schedule files.

Reading is strict, because a slightly wrong mixing matrix would silently distort training. Every error is one sentence
that names the file, the location, what was found and what was expected.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import zlib
from collections.abc import Callable, Iterator
from fractions import Fraction
from itertools import pairwise
from pathlib import Path
from sys import intern
from typing import Any

import numpy as np

from topokit.errors import InputError, ScheduleError, prefixing_errors
from topokit.kinds import Cyclic, Drawn, Kind, Matchings, Pairwise, Sampled, Teleport, Tree, Trees
from topokit.kinds.failing import Failing, LinkLosses
from topokit.kinds.kind import ROUND_FIELD_SERIALIZERS, round_content, round_definition
from topokit.matrix import IntArray, MixingMatrix
from topokit.matrix.null_filter import NullFilter
from topokit.matrix.trace import Trace
from topokit.schedule.binary import ContentGetter, RoundLoader, decode_npz, encode_npz
from topokit.schedule.file_models import (
    CyclicFile,
    FailuresFile,
    MatchingsFile,
    PairwiseFile,
    RoundFile,
    SampledFile,
    ScheduleFile,
    TeleportFile,
    TreesFile,
    validate_document,
)
from topokit.text.files import decode_text, read_json, write_bytes

SCHEDULE_SUFFIXES = (".json", ".json.gz", ".npz")
GZIP_MAGIC = b"\x1f\x8b"
ZIP_MAGIC = b"PK\x03\x04"
HASH_CHUNK_ENTRIES = 1 << 16  # entries of a round that are hashed at a time
# Placeholder for a round's array in the JSON text, which `canonical_text` replaces chunk by chunk.
ARRAY_PLACEHOLDER = {"an array\0": None}


def check_schedule_suffix(path: Path) -> None:
    """Raise `InputError` unless the path has the suffix of a schedule format."""
    if not path.name.endswith(SCHEDULE_SUFFIXES):
        advice = ""
        if path.suffix.lower() in (".csv", ".tsv", ".npy"):
            advice = "; `topokit export` writes its weights with --to csv or --to npy"
        raise InputError(f"cannot write a schedule to {path}: its name must end in .json, .json.gz or .npz{advice}")


def write(path: Path, content: ContentGetter) -> None:
    """Write a schedule file in the format that its suffix names."""
    check_schedule_suffix(path)
    if path.name.endswith(".npz"):
        write_bytes(path, encode_npz(content))
        return
    data = format_schedule_text(content).encode("utf-8")
    if path.name.endswith(".gz"):
        data = gzip.compress(data, mtime=0)  # without a time stamp, so that the same schedule gives the same file
    write_bytes(path, data)


def format_schedule_text(content: ContentGetter) -> str:
    """Return the text of a schedule file: sorted keys, one per line, arrays on one line."""
    return _format_indented_json(content(round_content), "") + "\n"


def _format_indented_json(value: Any, indent: str) -> str:
    inner_indent = indent + "  "
    if isinstance(value, dict) and value:
        opening, closing = "{", "}"
        items = [f"{json.dumps(key)}: {_format_indented_json(value[key], inner_indent)}" for key in sorted(value)]
    elif isinstance(value, list) and any(isinstance(item, (dict, list)) for item in value):
        opening, closing = "[", "]"
        items = [_format_indented_json(item, inner_indent) for item in value]
    else:
        return json.dumps(value, allow_nan=False)
    return f"{opening}\n{inner_indent}" + f",\n{inner_indent}".join(items) + f"\n{indent}{closing}"


def parse_schedule_bytes(data: bytes, path: Path) -> tuple[ScheduleFile, Kind]:
    """Parse the bytes of a schedule file in any format.

    Return the file's fields, and the rule that generates rounds.
    """
    if data.startswith(ZIP_MAGIC):
        file, load_round = decode_npz(data)
        return file, _build_rule(file, load_round)
    if data.startswith(GZIP_MAGIC):
        try:
            data = gzip.decompress(data)
        except (EOFError, OSError, zlib.error) as error:
            raise ScheduleError(f"not a readable gzip file: {error}") from None
    text = decode_text(data)
    if ".json" not in path.suffixes and not text.lstrip().startswith("{"):
        raise ScheduleError(
            "expected a schedule (.json, .json.gz or .npz); `topokit design` makes one from a graph (--graph FILE) "
            "or for a network (--links FILE)"
        )
    return parse_schedule_text(text)


def parse_schedule_text(text: str | bytes) -> tuple[ScheduleFile, Kind]:
    """Parse the JSON text of a schedule file. Return the file's fields, and the rule that generates rounds."""
    if isinstance(text, bytes):
        text = decode_text(text)
    file = validate_document(read_json(text))
    return file, _build_rule(file, None)


def _build_rule(file: ScheduleFile, load_round: RoundLoader | None) -> Kind:
    if isinstance(file, FailuresFile):
        with prefixing_errors("base"):
            base = _build_rule(file.base, load_round)
        links = file.link_failures
        if isinstance(links, float):
            return Failing(base, links, file.node_failures, file.seed)
        losses = LinkLosses(file.nodes, links.source, links.target, links.loss)
        return Failing(base, losses, file.node_failures, file.seed)
    if isinstance(file, CyclicFile):
        rounds = _build_rounds(file.nodes * file.copies, file.rounds, load_round)
        return Cyclic(rounds, copies=file.copies, mixing=file.mixing)
    if isinstance(file, SampledFile):
        return _build_sampled_rule(file, load_round)
    if isinstance(file, MatchingsFile):
        return Matchings(file.nodes, file.matchings, file.probabilities, file.weight, file.seed)
    if isinstance(file, TeleportFile):
        teams = []
        first = 0  # an archive numbers the rounds of all teams consecutively
        for k, team in enumerate(file.teams):
            with prefixing_errors(f"teams[{k}]"):
                teams.append(_build_rounds(team.active, team.rounds, load_round, first))
            first += len(team.rounds)
        return Teleport(file.nodes, teams, file.seed)
    if isinstance(file, TreesFile):
        return _build_trees(file)
    assert isinstance(file, PairwiseFile)
    return Pairwise(file.nodes, file.edges, file.rates, file.seed)


def _build_sampled_rule(file: SampledFile, load_round: RoundLoader | None) -> Drawn | Sampled:
    if file.draw is not None and file.rounds is None and file.probabilities is None:
        drawn = Drawn(file.nodes, file.draw.name, file.draw.parameters, file.seed)
        if file.mixing != drawn.mixing:
            raise ScheduleError(
                f'mixing is "{file.mixing}", but the sampler "{file.draw.name}" draws {drawn.mixing} rounds'
            )
        return drawn
    if file.draw is not None or file.rounds is None or file.probabilities is None:
        raise ScheduleError(
            "a sampled schedule must have either the keys 'rounds' and 'probabilities', or the key 'draw'"
        )
    return Sampled(_build_rounds(file.nodes, file.rounds, load_round), file.probabilities, file.seed, file.mixing)


def _build_trees(file: TreesFile) -> Trees:
    trees = []
    for k, tree in enumerate(file.trees):
        with prefixing_errors(f"trees[{k}]", ScheduleError):
            if len(tree.parents) != file.nodes:
                raise ScheduleError(f"found {len(tree.parents)} parents; expected one for each of {file.nodes} nodes")
            trees.append(Tree(Fraction(tree.share), tuple(tree.parents)))
    return Trees(trees)


def _build_rounds(
    rows: int, rounds: list[RoundFile], load_round: RoundLoader | None, first: int = 0
) -> list[MixingMatrix]:
    matrices = []
    for t, entries in enumerate(rounds):
        with prefixing_errors(f"round {t}"):
            matrix = _build_matrix(rows, entries) if load_round is None else load_round(first + t, rows)
            if entries.filter is not None:
                matrix_in_file = matrix
                null_filter = NullFilter(entries.filter.shift, Fraction(entries.filter.turn))
                matrix = MixingMatrix.from_filter(rows, null_filter)
                if not all(
                    np.array_equal(getattr(matrix_in_file, name), getattr(matrix, name))
                    for name in ROUND_FIELD_SERIALIZERS
                ):
                    raise ScheduleError("its weights do not match the weights that its key 'filter' defines")
            matrices.append(matrix)
    return matrices


def _build_matrix(nodes: int, entries: RoundFile) -> MixingMatrix:
    # A round has few distinct weights, so each distinct weight is parsed only once.
    values = {weight: Fraction(weight) for weight in set(entries.weight)}
    weights = [values[weight] for weight in entries.weight]
    if any(isinstance(weight, float) for weight in entries.weight):
        return MixingMatrix.from_entries(nodes, entries.target, entries.source, list(map(float, weights)))
    return MixingMatrix.from_fractions(nodes, entries.target, entries.source, weights)


def hash_content(content: ContentGetter) -> str:
    """Return the SHA-256 hash of the `canonical_text`."""
    digest = hashlib.sha256()
    for piece in canonical_text(content):
        digest.update(piece.encode("ascii"))
    return f"sha256:{digest.hexdigest()}"


def hash_trace(trace: Trace, mixing: str) -> str:
    """Return the hash that `hash_content` gives for the rounds of a trace, without building their matrices."""
    names = [str(node) for node in range(trace.nodes)]

    def node_texts(rows: IntArray) -> Iterator[str]:
        entries = [names[node] for node in trace.members[rows].tolist()]
        return _format_trace_arrays(trace, entries, lambda _: names)

    def identity_weights(example: str) -> list[str]:
        is_fraction = example[0] == '"'
        return ['"1"' if is_fraction else "1.0"] * trace.nodes

    source = node_texts(trace.whole.source)
    target = node_texts(trace.whole.target)
    weights: list[str] = []
    for W in trace.blocks:
        without_brackets = _to_compact_json(ROUND_FIELD_SERIALIZERS["weight"](W, slice(None)))[1:-1]
        weights.extend(map(intern, without_brackets.split(",")))  # few weights are distinct, so they share strings
    weight = _format_trace_arrays(trace, weights, identity_weights)
    fields = {"kind": Cyclic.name, "nodes": trace.nodes, "copies": 1, "mixing": mixing, "rounds": [ARRAY_PLACEHOLDER]}
    before, after = _to_compact_json(fields).split(_to_compact_json(ARRAY_PLACEHOLDER))
    digest = hashlib.sha256()
    for texts in zip(source, target, weight, strict=True):
        digest.update('{}{{"source":[{}],"target":[{}],"weight":[{}]}}'.format(before, *texts).encode())
        before = ","
    digest.update(after.encode())
    return f"sha256:{digest.hexdigest()}"


def _format_trace_arrays(trace: Trace, entries: list[str], identity: Callable[[str], list[str]]) -> Iterator[str]:
    """Yield one array of each round as text. `identity` gives that of a silent round, in the notation of an entry."""
    pointers = trace.whole.target.searchsorted(np.arange(len(trace.members) + 1)).tolist()
    members = trace.members.tolist()
    for first, stop in pairwise(trace.starts.tolist()):
        texts = identity(entries[pointers[first]]).copy()
        for row in range(stop - 1, first - 1, -1):  # backwards, so that earlier nodes keep their positions
            texts[members[row] : members[row] + 1] = entries[pointers[row] : pointers[row + 1]]
        yield ",".join(texts)


def canonical_text(content: ContentGetter) -> Iterator[str]:
    """Yield the canonical JSON text of a schedule (compact, sorted keys) in chunks, for hashing.

    The whole text of a large schedule would take gigabytes.
    """
    arrays: list[tuple[MixingMatrix, str]] = []

    def insert_placeholders(W: MixingMatrix) -> dict[str, Any]:
        arrays.extend((W, name) for name in sorted(ROUND_FIELD_SERIALIZERS))
        return round_definition(W) | dict.fromkeys(ROUND_FIELD_SERIALIZERS, ARRAY_PLACEHOLDER)

    *texts, end = _to_compact_json(content(insert_placeholders)).split(_to_compact_json(ARRAY_PLACEHOLDER))
    for text, (W, name) in zip(texts, arrays, strict=False):
        yield f"{text}["
        for low in range(0, W.nonzeros, HASH_CHUNK_ENTRIES):
            separator = "," if low else ""
            yield separator + _format_entries(W, name, slice(low, low + HASH_CHUNK_ENTRIES))
        yield "]"
    yield end


def _format_entries(W: MixingMatrix, name: str, part: slice) -> str:
    """Return a part of one of a round's arrays as JSON, without the brackets."""
    if name != "weight" or W.is_exact:
        return _to_compact_json(ROUND_FIELD_SERIALIZERS[name](W, part))[1:-1]
    # Formatting a float is slow, and large rounds repeat theirs. The bits tell 0.0 from -0.0.
    bits, index = np.unique(W.weight[part].view(np.int64), return_inverse=True)
    texts = _to_compact_json(bits.view(np.float64).tolist())[1:-1].split(",")
    return ",".join([texts[k] for k in index.tolist()])


def _to_compact_json(value: Any) -> str:
    return json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False)
