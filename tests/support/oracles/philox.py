"""topokit/schedule/draws.md once more, in plain Python and without topokit: what its code is tested against.

Rounds are dictionaries {(target, source): Fraction}.
"""

from collections import Counter
from fractions import Fraction
from itertools import count

TWO64 = 2**64


def philox(counter, key):
    """Give the four words of one counter (four digits of 64 bits, lowest first) and a key (two)."""
    counter, key = list(counter), list(key)
    for _ in range(10):
        low, high = counter[0] * 0xD2E7470EE14C6C93, counter[2] * 0xCA5A826395121157
        counter = [
            high // TWO64 ^ counter[1] ^ key[0],
            high % TWO64,
            low // TWO64 ^ counter[3] ^ key[1],
            low % TWO64,
        ]
        key = [(key[0] + 0x9E3779B97F4A7C15) % TWO64, (key[1] + 0xBB67AE8584CAA73B) % TWO64]
    return counter


class Stream:
    """The words of round t of a seed, and the rules."""

    def __init__(self, seed, t):
        self.words = (word for i in count(1) for word in philox((i, 0, 0, 0), (seed, t)))

    def word(self):
        return next(self.words)

    def below(self, bound):
        while True:
            word = self.word()
            if word < TWO64 // bound * bound:
                return word % bound

    def happens(self, p):
        return self.word() < TWO64 * Fraction(p) // 1

    def pick(self, chances):
        word, chances = self.word(), [Fraction(p) for p in chances]
        for k in range(len(chances)):
            if word < TWO64 * sum(chances[: k + 1]) // 1 or (chances[k] and not any(chances[k + 1 :])):
                return k
        raise AssertionError("no probability is positive")

    def permutation(self, size, first=None):
        places = list(range(size))
        for i in range(size if first is None else first):
            if i < size - 1:
                j = i + self.below(size - i)
                places[i], places[j] = places[j], places[i]
        return places[:first]


def matching(nodes, stream, peers=1):
    total = Counter({(i, i): 1 for i in range(nodes)})
    for _ in range(peers):
        order = stream.permutation(nodes)
        while len(order) > 1:
            a, b, *order = order
            total.update([(a, b), (b, a)])
        total.update((idle, idle) for idle in order)
    return {entry: Fraction(times, peers + 1) for entry, times in total.items()}


def groups(nodes, stream, size=2):
    order = stream.permutation(nodes)
    cut = [order[start : start + size] for start in range(0, nodes, size)]
    return {(a, b): Fraction(1, len(group)) for group in cut for a in group for b in group}


def _shift_of(nodes, stream, shifts):
    return 1 + stream.below(nodes - 1) if shifts is None else shifts[stream.below(len(shifts))]


def _shift_weights(nodes, eta):
    eta = Fraction(str(eta))
    return 1 - eta + eta / nodes, eta * (nodes - 1) / nodes


def shift(nodes, stream, eta="1/2", shifts=None):
    u = _shift_of(nodes, stream, shifts)
    own, peer = _shift_weights(nodes, eta)
    return {(i, i): own for i in range(nodes)} | {(i, (i + u) % nodes): peer for i in range(nodes)}


def shift_matching(nodes, stream, eta="1/2", shifts=None):
    u = _shift_of(nodes, stream, shifts)
    s = stream.below(nodes)
    own, peer = _shift_weights(nodes, eta)
    result = {(i, i): Fraction(1) for i in range(nodes)}
    for step in range(nodes):
        i, j = (s + step) % nodes, (s + step + u) % nodes
        if result[i, i] == result[j, j] == 1:
            result |= {(i, i): own, (j, j): own, (i, j): peer, (j, i): peer}
    return result


def epidemic(nodes, stream, peers=1):
    sigma = stream.permutation(nodes)
    offsets = [0, *(v + 1 for v in stream.permutation(nodes - 1, peers))]
    return {(sigma[i], sigma[(i + u) % nodes]): Fraction(1, peers + 1) for i in range(nodes) for u in offsets}


def epidemic_local(nodes, stream, peers=1):
    heard = {i: {i} for i in range(nodes)}
    for j in range(nodes):
        for v in stream.permutation(nodes - 1, peers):
            heard[v + (v >= j)].add(j)
    return {(i, j): Fraction(1, len(senders)) for i, senders in heard.items() for j in senders}


SAMPLERS = {
    "matching": matching,
    "groups": groups,
    "shift": shift,
    "shift-matching": shift_matching,
    "epidemic": epidemic,
    "epidemic-local": epidemic_local,
}


def drawn_round(name, nodes, parameters, seed, t):
    """Draw round t by a sampler."""
    return SAMPLERS[name](nodes, Stream(seed, t), **parameters)


def entries(content):
    """Read a round of the schedule file."""
    columns = (content["target"], content["source"], content["weight"])
    return {(i, j): Fraction(w) for i, j, w in zip(*columns, strict=True)}


def scheduled_round(schedule, t):
    """Give what is drawn in round t of a schedule (of any kind but cyclic and `draw`), and the round."""
    nodes, stream = schedule["nodes"], Stream(schedule["seed"], t)
    still = {(i, i): Fraction(1) for i in range(nodes)}
    if schedule["kind"] == "sampled":
        k = stream.pick(schedule["probabilities"])
        return k, entries(schedule["rounds"][k])
    if schedule["kind"] == "matchings":
        active = [m for m, p in enumerate(schedule["probabilities"]) if stream.happens(p)]
        result = Counter(still)
        for m in active:
            for u, v in schedule["matchings"][m]:
                weight = Fraction(schedule["weight"])
                result[u, v] = result[v, u] = weight
                result[u, u] -= weight
                result[v, v] -= weight
        return active, {entry: weight for entry, weight in result.items() if weight}
    if schedule["kind"] == "pairwise":
        rates = [Fraction(rate) for rate in schedule["rates"]]
        u, v = schedule["edges"][stream.pick([rate / sum(rates) for rate in rates])]
        return [u, v], still | {(i, j): Fraction(1, 2) for i in (u, v) for j in (u, v)}
    order = stream.permutation(nodes, sum(team["active"] for team in schedule["teams"]))
    holders, result = [], {entry: w for entry, w in still.items() if entry[0] not in order}
    for team in schedule["teams"]:
        mine, order = order[: team["active"]], order[team["active"] :]
        among = entries(team["rounds"][t % len(team["rounds"])])
        result |= {(mine[i], mine[j]): w for (i, j), w in among.items()}
        holders.append(mine)
    return holders, result
