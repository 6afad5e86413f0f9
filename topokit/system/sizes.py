"""Size limits. Larger requests are rejected before memory is allocated, with a message that names the limit."""

from __future__ import annotations

from typing import NamedTuple

from topokit.errors import GraphError, InputError


class SizeLimit(NamedTuple):
    """The largest size of one kind of request.

    Examples
    --------
    >>> SEARCH_NODES_LIMIT.check(50_000)  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    topokit.errors.InputError: a search is limited to 20,000 nodes, got 50,000; ...
    """

    request: str
    most: int
    unit: str = "nodes"
    advice: str = ""
    error: type[InputError] = InputError

    def check(self, size: float) -> None:
        """Raise an error if the size exceeds the limit."""
        if size > self.most:
            advice = f"; {self.advice}" if self.advice else ""
            raise self.error(f"{self.request} is limited to {self.most:,} {self.unit}, got {round(size):,}{advice}")


SCHEDULE_NODES_LIMIT = SizeLimit("a schedule", 20_000_000)
# A round has one weight per message and one per node, and building it takes about 100 bytes per weight. Of a random
# topology, one round counts. The error is a GraphError, so that rankings and sweeps skip that topology and continue.
PERIOD_NONZEROS_LIMIT = SizeLimit(
    "a period", 250_000_000, "nonzero weights", "use fewer nodes or a sparser topology", GraphError
)
DENSE_FILE_ENTRIES_LIMIT = SizeLimit(
    "a dense matrix in a file", 25_000_000, "entries", "save it as a sparse matrix (.npz or .mtx)"
)
DENSE_ARRAY_NODES_LIMIT = SizeLimit(
    "the array of a schedule", 20_000, advice="schedule.round(0).to_csr() is the sparse matrix"
)
TRACE_ROUNDS_LIMIT = SizeLimit("a trace of links", 200_000, "rounds")
# Each round stores all self weights.
TRACE_NODE_ROUNDS_LIMIT = TRACE_ROUNDS_LIMIT._replace(most=20_000_000, unit="rounds times nodes")
TRACE_CONTACTS_LIMIT = TRACE_ROUNDS_LIMIT._replace(most=5_000_000, unit="links in all rounds of its intervals")
UNPACKED_BYTES_LIMIT = SizeLimit("a compressed graph or matrix", 2_000_000_000, "bytes when unpacked")
RANKING_NODES_LIMIT = SizeLimit(
    "a ranking of topologies", 300_000, advice="name one topology, such as one-peer-exponential"
)
# A ranking marks larger topologies as out, and ranks the others.
RANKED_PERIOD_NONZEROS_LIMIT = SizeLimit("a period in a ranking", 30_000_000, "nonzero weights", error=GraphError)
TRAINING_RANKING_NODES_LIMIT = SizeLimit(
    "a ranking for training", 5000, advice="use new random peers, as in epidemic:peers=4"
)
NETWORK_RANKING_NODES_LIMIT = SizeLimit("a ranking for training on a network", 500, advice="run `topokit plan`")
LINKS_RANKING_NODES_LIMIT = SizeLimit(
    "a ranking on given links", 5000, advice="choose their weights, such as metropolis"
)
# Each round stores the weights of its idle nodes, too.
EXACT_MEAN_SIZE_LIMIT = SizeLimit(
    "the exact mean on given links", 2_000_000, "rounds times nodes", "add links between distant nodes", GraphError
)
PLAN_NODES_LIMIT = SizeLimit("a ranking of plans", 300_000, advice="count machines, not GPUs, as nodes")
SEARCH_NODES_LIMIT = SizeLimit("a search", 20_000, advice="at this size, use the topology random-regular")
ADDED_EDGES_NODES_LIMIT = SizeLimit("the search for added links", 4000)  # it inverts dense matrices
# The search keeps about twenty dense matrices per round. With six rounds, this is 2,000 nodes.
ROUND_SEARCH_SIZE_LIMIT = SizeLimit("the search for rounds", 24_000_000, "rounds times squared nodes", error=GraphError)
PLACEMENT_NODES_LIMIT = SizeLimit("a placement", 20_000)
PER_SAMPLE_ROWS_ADVICE = "if each row is one sample, count them first, as with pandas.crosstab(nodes, labels)"
LABEL_COUNT_NODES_LIMIT = SizeLimit(
    "a table of label counts", LINKS_RANKING_NODES_LIMIT.most, advice=f"each row is one node; {PER_SAMPLE_ROWS_ADVICE}"
)
LABEL_COUNT_CLASSES_LIMIT = SizeLimit("a table of label counts", 25_000, "classes", "merge similar classes")
LABEL_COUNT_FILE_BYTES_LIMIT = SizeLimit("a file of label counts", 10_000_000, "bytes", PER_SAMPLE_ROWS_ADVICE)
CHEBYSHEV_NODES_LIMIT = SizeLimit("chebyshev", 2000, advice="it needs all eigenvalues of the graph", error=GraphError)
CHEBYSHEV_NONZEROS_LIMIT = PERIOD_NONZEROS_LIMIT._replace(
    request="a period of chebyshev", most=20_000_000, advice="pass a shorter period, as in chebyshev:rounds=100"
)
MATCHA_NODES_LIMIT = SizeLimit("MATCHA", 20_000, advice="random-matching has no such limit")
WITHOUT_CVXPY_ADVICE = "use --weights fdla (or fmmc), whose default method solves the same problem without cvxpy"
SDP_NODES_LIMIT = SizeLimit("the SDP through cvxpy", 400, advice=WITHOUT_CVXPY_ADVICE, error=GraphError)
SDP_EDGES_LIMIT = SDP_NODES_LIMIT._replace(most=20_000, unit="edges")
NETWORK_NODES_LIMIT = SizeLimit("a network", 2_000_000)
LINKS_FILE_NODES_LIMIT = SizeLimit("a links file", 1_000_000)
# Without a table of hosts, each host's rates are derived from the links between all pairs of hosts.
PAIRWISE_LINKS_NODES_LIMIT = SizeLimit(
    "a links file without rates of hosts", 50_000, advice="add a table host,nodes,send,receive"
)
ACTIVE_NODE_CHOICE_LIMIT = SizeLimit("the choice of active nodes", 2_000_000)
SWEEP_SIZE_LIMIT = SizeLimit(
    "a comparison", 100_000, "combinations of nodes and seeds", "use larger steps or fewer seeds"
)
