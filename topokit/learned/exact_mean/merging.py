"""Search for rounds that merge groups of nodes, until all nodes hold the mean of one group.

At first, each node is a group. A group's *holders* are the nodes that have its mean. When groups merge, the nodes that
get all their means become the new holders. A tree keeps one holder, and so has to send the mean back in the end. Here,
as many nodes as the links allow remain holders, which saves up to half of the rounds. A group without a partner passes
its mean to nodes that hold none. The search counts work, not seconds, so the same seed gives the same rounds.
"""

from __future__ import annotations

from itertools import cycle, islice
from math import ceil
from typing import NamedTuple, TypeAlias

import networkx as nx
import numpy as np
from scipy import sparse

from topokit.graphs.matchings import approximate_max_weight_matching
from topokit.learned.exact_mean.broadcast import assign_senders, neighbour_lists
from topokit.learned.sequences.learned_sequence import least_rounds
from topokit.matrix import Graph, MixingMatrix
from topokit.matrix.tree_mean import weighted_mean_round

MAX_NODES = 1024  # the choice of pairs needs a dense matrix
MAX_ATTEMPTS = 60
TRIAL_ATTEMPTS = 8  # the search ends if none of these comes within one round of being useful
MAX_WORK = 30_000  # of all attempts; each costs 1 for each node in each round, and `WORK_PER_LINK`
WORK_PER_LINK = 0.1
MAX_GROUPS_FOR_BEST_MATCHING = 16  # networkx finds the best matching, but slowly
MAX_COMPARED_PARTNERS = 16
GAIN_NOISE = 0.05  # makes the attempts differ; the gain of a pair that keeps all its nodes as holders is 1/2

Sources: TypeAlias = dict[int, list[int]]  # for each new holder, one holder of each group that it averages


class _Group(NamedTuple):
    size: int  # the number of initial values in its mean
    holders: set[int]
    reach: set[int]  # the holders and their neighbours


class _Round(NamedTuple):
    sources: Sources
    sizes: list[int]  # of each holder's group, before the round


def find_merging_rounds(
    adjacency: sparse.csr_array, peers: int, max_rounds: int, *, lower_bound: int = 0, seed: int = 0
) -> list[MixingMatrix] | None:
    """Return the fewest rounds that the search finds, or None if it finds no `max_rounds` or fewer.

    Examples
    --------
    >>> two_sides = nx.to_scipy_sparse_array(nx.complete_bipartite_graph(4, 4))
    >>> len(find_merging_rounds(two_sides, peers=1, max_rounds=5))
    3
    """
    nodes = adjacency.shape[0]
    is_tree = adjacency.nnz == 2 * (nodes - 1)  # two groups then share at most one link
    if nodes > MAX_NODES or is_tree or max_rounds < lower_bound:
        return None
    search = _MergingSearch(adjacency, peers, seed)
    work = nodes * (max_rounds + 1) + WORK_PER_LINK * adjacency.nnz
    attempts = min(MAX_ATTEMPTS, nodes * max_rounds, int(MAX_WORK / work))  # small graphs leave few choices
    best = None
    has_come_close = False
    for attempt, width in enumerate(islice(cycle(_merge_widths(nodes, peers, max_rounds)), attempts)):
        if max_rounds < lower_bound or (attempt == TRIAL_ATTEMPTS and not has_come_close):
            break
        rounds = search.attempt(width, max_rounds + 1)
        if rounds is None:
            continue
        has_come_close = True
        if len(rounds) <= max_rounds:
            best = rounds
            max_rounds = len(rounds) - 1
    return None if best is None else _matrices_without_unused_messages(best, nodes)


def _merge_widths(nodes: int, peers: int, max_rounds: int) -> list[int]:
    """Return how many groups may merge at once: the fewest for each number of rounds that could suffice."""
    width_by_rounds = {least_rounds(nodes, k, directed=True): k + 1 for k in range(peers, 0, -1)}
    return [width for rounds, width in width_by_rounds.items() if rounds <= max_rounds]


def _matrices_without_unused_messages(rounds: list[_Round], nodes: int) -> list[MixingMatrix]:
    """Return the rounds as matrices. A node stays idle if its new value would be overwritten before it is used."""
    needed = set(range(nodes))
    matrices = []
    for sources, sizes in reversed(rounds):
        used = {node: sources[node] for node in needed}
        matrices.append(weighted_mean_round(used, sizes))
        needed = set().union(*used.values())
    return matrices[::-1]


class _MergingSearch:
    """Random attempts on one graph. A *merge* is a list of groups that become one in a round."""

    def __init__(self, adjacency: sparse.csr_array, peers: int, seed: int) -> None:
        self.neighbours = [set(row) for row in neighbour_lists(adjacency)]
        self.nodes = len(self.neighbours)
        self.peers = peers
        self.rng = np.random.default_rng(seed)

    def attempt(self, width: int, max_rounds: int) -> list[_Round] | None:
        """Merge up to `width` groups at a time. Return None if that takes more than `max_rounds`."""
        groups = [self._create_group(1, {node}) for node in range(self.nodes)]
        rounds = []
        for _ in range(max_rounds):
            group_of = {node: number for number, group in enumerate(groups) for node in group.holders}
            sizes = [groups[group_of[node]].size if node in group_of else 0 for node in range(self.nodes)]
            merges = self._choose_pairs(groups) if width == 2 else self._choose_wide_merges(groups, group_of, width)
            groups, sources = self._run_merges(merges, set(group_of))
            rounds.append(_Round(sources, sizes))
            if len(groups[0].holders) == self.nodes:
                return rounds
        return None

    def _create_group(self, size: int, holders: set[int]) -> _Group:
        return _Group(size, holders, holders.union(*(self.neighbours[node] for node in holders)))

    def _choose_pairs(self, groups: list[_Group]) -> list[list[_Group]]:
        """Pair as many groups as possible, preferring pairs that keep many holders for their size."""
        reaches = np.zeros((self.nodes, len(groups)), dtype=bool)
        for number, group in enumerate(groups):
            reaches[list(group.reach), number] = True
        reached_holders = np.array([reaches[list(group.holders)].sum(axis=0) for group in groups])
        exchanges = np.minimum(reached_holders, reached_holders.T)
        edges = np.argwhere(np.triu(exchanges, 1))
        sizes = np.array([group.size for group in groups])
        gains = exchanges[tuple(edges.T)] / sizes[edges].sum(axis=1) + GAIN_NOISE * self.rng.random(len(edges))

        pairs = []
        if len(groups) > MAX_GROUPS_FOR_BEST_MATCHING:
            pairs = edges[approximate_max_weight_matching(len(groups), edges, 1 + gains)].tolist()
        is_open = ~np.isin(edges, pairs).any(axis=1)
        choices: Graph = nx.Graph()
        choices.add_weighted_edges_from(zip(*edges[is_open].T.tolist(), gains[is_open].tolist(), strict=True))
        pairs += sorted(map(sorted, nx.max_weight_matching(choices, maxcardinality=True)))
        singles = sorted(set(range(len(groups))).difference(*pairs))
        return [[groups[a], groups[b]] for a, b in pairs] + [[groups[number]] for number in singles]

    def _choose_wide_merges(self, groups: list[_Group], group_of: dict[int, int], width: int) -> list[list[_Group]]:
        """Grow one merge after the other, always by the group that leaves the most possible holders."""
        waiting = set(range(len(groups)))
        merges = []
        for first in self.rng.permutation(len(groups)).tolist():
            if first not in waiting:
                continue
            # The merges get equal widths, because a small group has too few holders to serve a large one.
            even_width = ceil(len(waiting) / ceil(len(waiting) / width))
            waiting.remove(first)
            merge = [groups[first]]
            reach = groups[first].reach
            while len(merge) < even_width:
                partners = sorted(waiting.intersection(map(group_of.get, reach)))
                if not partners:
                    break
                compared = self.rng.permutation(partners)[:MAX_COMPARED_PARTNERS].tolist()
                scores = [_score_of_merge([*merge, groups[k]], reach & groups[k].reach) for k in compared]
                partner = compared[scores.index(max(scores))]
                waiting.remove(partner)
                merge.append(groups[partner])
                reach = reach & groups[partner].reach
            merges.append(merge)
        return merges

    def _run_merges(self, merges: list[list[_Group]], holders: set[int]) -> tuple[list[_Group], Sources]:
        """Return the groups after a round, and the sources of their holders."""
        free = set(range(self.nodes)) - holders
        groups = []
        all_sources: Sources = {}
        # Single groups come last, so that they can use the nodes that the others have given up.
        for merge in sorted(merges, key=len, reverse=True):
            sources = self._choose_sources(merge, free)
            free.update(*(group.holders for group in merge))
            free.difference_update(sources)
            groups.append(self._create_group(sum(group.size for group in merge), set(sources)))
            all_sources |= sources
        return groups, all_sources

    def _choose_sources(self, merge: list[_Group], free: set[int]) -> Sources:
        """Give the means of all groups of a merge to many of their holders, and then to `free` nodes."""
        reach = set.intersection(*(group.reach for group in merge))
        receivers = [node for group in merge for node in sorted(group.holders & reach)]
        if len(merge) <= self.peers:  # a free node needs one message more than a holder
            receivers += self.rng.permutation(sorted(free & reach)).tolist()
        sources: Sources = {node: [] for node in receivers}
        last_receiver: dict[int, int] = {}
        for group in merge:
            offers = {
                node: sorted(self.neighbours[node] & group.holders) for node in sources if node not in group.holders
            }
            for node, offer in offers.items():
                if last_receiver.get(node) in group.holders:  # prefer exchanges, which can make a round symmetric
                    offer.insert(0, last_receiver[node])
            senders = assign_senders(list(offers), offers, self.peers)
            last_receiver |= {sender: node for node, sender in senders.items()}
            senders |= {node: node for node in group.holders}
            sources = {node: [*others, senders[node]] for node, others in sources.items() if node in senders}
        return sources


def _score_of_merge(merge: list[_Group], reach: set[int]) -> tuple[float, int]:
    """Return the holders that a merge can keep for its size, and the nodes that all its groups reach."""
    holders = sum(len(group.holders & reach) for group in merge)
    return holders / sum(group.size for group in merge), len(reach)
