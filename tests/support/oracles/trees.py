"""Oracles for weighted trees that share no code with their design: all spanning trees, and a simulation of pieces."""

import heapq
import itertools
import math
from collections import Counter, defaultdict

import networkx as nx
import numpy as np
from scipy.optimize import linprog

from topokit.network import Host, Link, Network
from topokit.trees import piece_count


def hosts_in_a_plane(nodes, card=math.inf):
    """Return hosts at random positions, where longer links have less bandwidth and more latency."""
    random = np.random.default_rng(0)
    at = random.random((nodes, 2))
    distance = np.linalg.norm(at[:, None] - at, axis=2)
    bandwidth = 1e6 / (0.1 + distance) * random.uniform(0.7, 1.3, distance.shape)
    pairs = [(u, v) for u in range(nodes) for v in range(nodes) if u != v]
    links = tuple(Link(u, v, float(bandwidth[u, v]), float(0.1 * distance[u, v])) for u, v in pairs)
    return Network(tuple(Host(f"h{k}", (k,), card, card) for k in range(nodes)), links)


def rates_on_the_way(network, source, target):
    """Return the rate of everything that a message passes, by name, straight from the fields of the network."""
    rates = {("link", source, target): network.link([source], [target])[0][0]}
    for places in (network.hosts, network.sites):
        for place in places:
            if (source in place.nodes) != (target in place.nodes):
                direction = "send" if source in place.nodes else "receive"
                rates[place, direction] = getattr(place, direction)
                rates[place, "both"] = place.both
    host = next(host for host in network.hosts if source in host.nodes)
    if target in host.nodes:
        rates[host, "inside"] = host.inside
    else:
        rates["fabric"] = network.fabric
    return {name: rate for name, rate in rates.items() if rate < math.inf}


def busy_per_byte(network, edges):
    """Return for how long one byte in each direction over each of the edges keeps everything busy."""
    busy = Counter()
    for one, other in edges:
        for source, target in ((one, other), (other, one)):
            for name, rate in rates_on_the_way(network, source, target).items():
                busy[name] += 1 / rate
    return busy


def transfer_seconds(trees, network, size):
    """Return for how long trees keep the busiest part of the network busy."""
    total = Counter()
    for tree in trees:
        edges = [(child, parent) for child, parent in enumerate(tree.parents) if parent >= 0]
        for name, seconds in busy_per_byte(network, edges).items():
            total[name] += seconds * float(tree.share) * size
    return max(total.values())


def optimum_over_all_trees(network, size):
    """Solve the linear program over every spanning tree of a network of up to 6 nodes; latency is left out."""
    n = network.nodes
    pairs = [pair for pair in itertools.combinations(range(n), 2) if network.linked[pair]]
    per_edge = {pair: busy_per_byte(network, [pair]) for pair in pairs}
    names = list({name: None for busy in per_edge.values() for name in busy})
    column = {pair: np.array([busy[name] for name in names]) for pair, busy in per_edge.items()}
    graphs = (nx.from_prufer_sequence(code) for code in itertools.product(range(n), repeat=n - 2))
    trees = [[tuple(sorted(edge)) for edge in graph.edges] for graph in graphs]
    loads = np.array([sum(column[edge] for edge in edges) for edges in trees if set(edges) <= set(pairs)]).T
    # Send as many vectors as fit into one unit of time.
    scale = loads.max()
    result = linprog(-np.ones(loads.shape[1]), A_ub=loads / scale, b_ub=np.ones(len(names)))
    return size * scale / -result.fun


class Simulation:
    """Pieces that travel up and down trees. Each pair sends one at a time, the earliest of its tree first.

    Pairs share rates max-min fairly, as TCP aims to; a piece arrives one latency after its last byte has left.
    """

    def __init__(self, trees, network, size):
        self.trees = trees
        self.latency = network.link_matrices[1]
        pairs = map(tuple, np.argwhere(network.linked).tolist())
        self.ways = {pair: rates_on_the_way(network, *pair) for pair in pairs}
        self.pieces = [piece_count(size, len(trees), max(tree.depth for tree in trees))] * len(trees)
        self.bytes = [float(tree.share) * size / pieces for tree, pieces in zip(trees, self.pieces, strict=True)]
        self.queues = defaultdict(list)
        self.sending = {}  # pair -> [bytes left, message]
        self.travelling = []
        self.heard = Counter()
        self.now = 0.0

    def seconds(self):
        for k, tree in enumerate(self.trees):
            leaves = set(range(len(tree.parents))) - set(tree.parents)
            for leaf, piece in itertools.product(leaves, range(self.pieces[k])):
                self.post(leaf, tree.parents[leaf], k, piece)
        while self.travelling or self.sending or any(self.queues.values()):
            self.advance()
        return self.now

    def post(self, source, target, k, piece):
        heapq.heappush(self.queues[source, target], (piece / self.pieces[k], k, piece))

    def advance(self):
        for pair, queue in self.queues.items():
            if queue and pair not in self.sending:
                _, k, piece = heapq.heappop(queue)
                self.sending[pair] = [self.bytes[k], (k, piece)]
        rates = self.fair_rates()
        waits = [left / rates[pair] for pair, (left, _) in self.sending.items()]
        wait = max(0.0, min(waits + [arrival[0] - self.now for arrival in self.travelling[:1]]))
        self.now += wait
        for pair, seconds in zip(list(self.sending), waits, strict=True):
            if seconds <= wait * (1 + 1e-9):
                heapq.heappush(self.travelling, (self.now + self.latency[pair], pair, self.sending.pop(pair)[1]))
            else:
                self.sending[pair][0] -= rates[pair] * wait
        while self.travelling and self.travelling[0][0] <= self.now * (1 + 1e-12):
            _, pair, message = heapq.heappop(self.travelling)
            self.arrive(*pair, *message)

    def arrive(self, source, node, k, piece):
        tree = self.trees[k]
        if source != tree.parents[node]:
            self.heard[node, k, piece] += 1
            if self.heard[node, k, piece] < len(tree.children(node)):
                return
            if node != tree.root:
                self.post(node, tree.parents[node], k, piece)
                return
        for child in tree.children(node):
            self.post(node, child, k, piece)

    def fair_rates(self):
        rates = dict.fromkeys(self.sending, math.inf)
        left = {name: rate for pair in rates for name, rate in self.ways[pair].items()}
        users = defaultdict(set)
        for pair in rates:
            for name in self.ways[pair]:
                users[name].add(pair)
        while any(users.values()):
            tightest = min((name for name in users if users[name]), key=lambda name: left[name] / len(users[name]))
            rate = left[tightest] / len(users[tightest])
            for pair in list(users[tightest]):
                rates[pair] = rate
                for name in self.ways[pair]:
                    left[name] -= rate
                    users[name].remove(pair)
        return rates


def gather_uploads(floods):
    """How many messages each node uploads in a gather, copies included."""
    nodes = len(floods[0].hops)
    return sum(float(flood.share) * np.bincount(flood.senders[flood.hops > 0], minlength=nodes) for flood in floods)
