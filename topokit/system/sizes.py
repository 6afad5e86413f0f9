"""Size limits. Larger requests are rejected before memory is allocated, with a message that names the limit."""

from __future__ import annotations

from typing import NamedTuple

from topokit.errors import GraphError, InputError


class SizeLimit(NamedTuple):
    """The largest size of one kind of request.

    Examples
    --------
    >>> SEARCH.check(50_000)  # doctest: +ELLIPSIS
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


SCHEDULE = SizeLimit("a schedule", 20_000_000)
# A round has one weight per message and one per node, and building it takes about 100 bytes per weight. Of a random
# topology, one round counts. The error is a GraphError, so that rankings and sweeps skip that topology and continue.
PERIOD = SizeLimit("a period", 250_000_000, "nonzero weights", "use fewer nodes or a sparser topology", GraphError)
DENSE = SizeLimit("a dense matrix in a file", 25_000_000, "entries", "save it as a sparse matrix (.npz or .mtx)")
ARRAY = SizeLimit("the array of a schedule", 20_000, advice="schedule.round(0).to_csr() is the sparse matrix")
TRACE = SizeLimit("a trace of links", 200_000, "rounds")
TRACE_NODES = TRACE._replace(most=20_000_000, unit="rounds times nodes")  # each round stores all self weights
TRACE_CONTACTS = TRACE._replace(most=5_000_000, unit="links in all rounds of its intervals")
UNPACKED = SizeLimit("a compressed graph or matrix", 2_000_000_000, "bytes when unpacked")
RANKING = SizeLimit("a ranking of topologies", 300_000, advice="name one topology, such as one-peer-exponential")
# A ranking marks larger topologies as out, and ranks the others.
RANKED_PERIOD = SizeLimit("a period in a ranking", 30_000_000, "nonzero weights", error=GraphError)
TRAINING_RANKING = SizeLimit("a ranking for training", 5000, advice="use new random peers, as in epidemic:peers=4")
TRAINING_ON_NETWORK = SizeLimit("a ranking for training on a network", 500, advice="run `topokit plan`")
RANKING_ON_LINKS = SizeLimit("a ranking on given links", 5000, advice="choose their weights, such as metropolis")
# Each round stores the weights of its idle nodes, too.
EXACT_MEAN = SizeLimit(
    "the exact mean on given links", 2_000_000, "rounds times nodes", "add links between distant nodes", GraphError
)
PLANS = SizeLimit("a ranking of plans", 300_000, advice="count machines, not GPUs, as nodes")
SEARCH = SizeLimit("a search", 20_000, advice="at this size, the topology random-regular is nearly optimal")
# The search keeps about twenty dense matrices per round. With six rounds, this is 2,000 nodes.
SEARCHED_ROUNDS = SizeLimit("the search for rounds", 24_000_000, "rounds times squared nodes", error=GraphError)
PLACEMENT = SizeLimit("a placement", 20_000)
PER_SAMPLE = "if each row is one sample, count them first, as with pandas.crosstab(nodes, labels)"
COUNTED_NODES = SizeLimit(
    "a table of label counts", RANKING_ON_LINKS.most, advice=f"each row is one node; {PER_SAMPLE}"
)
COUNTED_CLASSES = SizeLimit("a table of label counts", 25_000, "classes", "merge similar classes")
COUNTS_FILE = SizeLimit("a file of label counts", 10_000_000, "bytes", PER_SAMPLE)
CHEBYSHEV = SizeLimit("chebyshev", 2000, advice="it needs all eigenvalues of the graph", error=GraphError)
CHEBYSHEV_PERIOD = PERIOD._replace(
    request="a period of chebyshev", most=20_000_000, advice="pass a shorter period, as in chebyshev:rounds=100"
)
MATCHA = SizeLimit("MATCHA", 20_000, advice="random-matching has no such limit")
WITHOUT_CVXPY = "use --weights fdla (or fmmc), whose default method solves the same problem without cvxpy"
SDP = SizeLimit("the SDP through cvxpy", 400, advice=WITHOUT_CVXPY, error=GraphError)
SDP_EDGES = SDP._replace(most=20_000, unit="edges")
NETWORK = SizeLimit("a network", 2_000_000)
LINKS_FILE = SizeLimit("a links file", 1_000_000)
# Without a table of hosts, each host's rates are derived from the links between all pairs of hosts.
PAIRS = SizeLimit("a links file without rates of hosts", 50_000, advice="add a table host,nodes,send,receive")
ACTIVE_NODES = SizeLimit("the choice of active nodes", 2_000_000)
SWEEP = SizeLimit("a comparison", 100_000, "combinations of nodes and seeds", "use larger steps or fewer seeds")
