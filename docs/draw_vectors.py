"""Write the test vectors of topokit/schedule/draws.md beside that file: ``python docs/draw_vectors.py``."""

import json
from collections.abc import Callable
from fractions import Fraction
from pathlib import Path
from typing import Any

from topokit.kinds import Drawn, Kind, Matchings, Pairwise, Sampled, Teleport
from topokit.kinds.draws import MAX_SEED, Words, thresholds
from topokit.kinds.kind import round_content
from topokit.matrix import MixingMatrix

FILE = Path(__file__).parents[1] / "topokit" / "schedule" / "draw-vectors.v1.json"

STREAMS = [(0, 0), (0, 1), (1, 0), (7, 1000), (2**53 + 1, 2**32), (MAX_SEED, MAX_SEED)]
BOUNDS = [1, 2, 3, 10, 1000, 2**32, 2**63 - 1, 2**63 + 1, 2**63 + 1, 2**64 - 1, 2**64]  # some reject every other word
CHANCES = ["0", "1", "1/2", "1/3", "53/100", "1/18446744073709551616"]
PARTS = ["1/4", "0", "1/3", "5/12", "0"]
PLACES = [(1, 1), (2, 2), (5, 5), (16, 16), (16, 3), (1000000, 4)]
ROUNDS = [0, 1, 2, 2**40]
SAMPLED: list[tuple[int, str, dict[str, Any]]] = [
    (5, "matching", {}),
    (4, "matching", {"peers": 2}),
    (7, "matching", {"peers": 3}),
    (5, "groups", {}),
    (8, "groups", {"size": 3}),
    (6, "groups", {"size": 6}),
    (5, "shift", {}),
    (5, "shift", {"eta": 0.53}),
    (8, "shift", {"eta": "9/16", "shifts": [1, 2, 2, 5]}),
    (2, "shift-matching", {"eta": 1}),
    (7, "shift-matching", {}),
    (9, "shift-matching", {"eta": "9/16", "shifts": [3, 4]}),
    (6, "epidemic", {}),
    (6, "epidemic", {"peers": 3}),
    (4, "epidemic", {"peers": 3}),
    (6, "epidemic-local", {}),
    (6, "epidemic-local", {"peers": 3}),
    (3, "epidemic-local", {"peers": 2}),
]


def _exchange(nodes: int, *pairs: tuple[int, int]) -> MixingMatrix:
    partner = dict(pairs) | {v: u for u, v in pairs}
    entries = [(i, j) for i in range(nodes) for j in sorted({i, partner.get(i, i)})]
    weights = [Fraction(1, 2) if i in partner else Fraction(1) for i, _ in entries]
    return MixingMatrix.from_fractions(nodes, [i for i, _ in entries], [j for _, j in entries], weights)


def _kinds(seed: int) -> list[tuple[Kind, Callable[[int], Any]]]:
    """Give kinds, and what their words decide in round t."""
    rounds = [_exchange(4, (0, 1), (2, 3)), _exchange(4, (1, 2)), _exchange(4, (0, 3))]
    listed = Sampled(rounds, ["1/2", "1/6", "1/3"], seed)
    rounded = Sampled(rounds, [0.1, 0.2, 0.7], seed)
    matchings = Matchings(5, [[(0, 1), (2, 3)], [(1, 2), (3, 4)], [(0, 4)]], ["1/2", 0.3, 1], "2/5", seed)
    pairwise = Pairwise(4, [(0, 1), (1, 2), (2, 3)], ["1/2", 2, 0.1], seed)
    teleport = Teleport(7, [[_exchange(3, (0, 1)), _exchange(3, (1, 2))], [_exchange(2, (0, 1))]], seed)
    return [
        (listed, lambda t: rounds.index(listed.round(t))),
        (rounded, lambda t: rounds.index(rounded.round(t))),
        (matchings, matchings.active),
        (pairwise, lambda t: list(pairwise.edge(t))),
        (teleport, lambda t: [holders.tolist() for holders in teleport.holders(t)]),
    ]


def vectors() -> dict[str, list[dict[str, Any]]]:
    """Compute all vectors, by what they are of; draws.md says how they are to be read."""
    result: dict[str, list[dict[str, Any]]] = {
        name: [] for name in ("words", "below", "happens", "pick", "permutation", "samplers", "kinds")
    }
    for seed, t in STREAMS:
        stream = {"seed": str(seed), "t": str(t)}
        words = Words(seed, t)
        result["words"].append({**stream, "words": [f"{words.word():016x}" for _ in range(6)]})
        words = Words(seed, t)
        values = [str(words.below(bound)) for bound in BOUNDS]
        result["below"].append({**stream, "bounds": [str(bound) for bound in BOUNDS], "values": values})
        words = Words(seed, t)
        happened = [words.happens(Fraction(p)) for p in CHANCES]
        result["happens"].append({**stream, "probabilities": CHANCES, "values": happened})
        words = Words(seed, t)
        picked = [words.pick(thresholds([Fraction(p) for p in PARTS])) for _ in range(6)]
        result["pick"].append({**stream, "probabilities": PARTS, "values": picked})
        for count, first in PLACES:
            order = Words(seed, t).permutation(count, first).tolist()
            result["permutation"].append({**stream, "count": count, "first": first, "values": order})
    for number, (nodes, name, parameters) in enumerate(SAMPLED):
        drawn = Drawn(nodes, name, parameters, seed=number)
        head = {"name": name, "parameters": parameters, "nodes": nodes, "seed": str(number)}
        rounds = [{"t": str(t), **round_content(drawn.round(t))} for t in ROUNDS]
        result["samplers"].append({**head, "rounds": rounds})
    for kind, decided in _kinds(seed=3):
        schedule = {"kind": kind.name, "nodes": kind.nodes, **kind.content()}
        rounds = [{"t": str(t), "drawn": decided(t), **round_content(kind.round(t))} for t in ROUNDS]
        result["kinds"].append({"schedule": schedule, "rounds": rounds})
    return result


def text() -> str:
    """Give the text of the file: one vector a line."""
    sections = [
        f'"{name}": [\n' + ",\n".join(json.dumps(vector) for vector in of_it) + "\n]"
        for name, of_it in vectors().items()
    ]
    return '{\n"format": "topokit-draw-vectors",\n"version": 1,\n' + ",\n".join(sections) + "\n}\n"


if __name__ == "__main__":
    FILE.write_text(text(), encoding="utf-8")
