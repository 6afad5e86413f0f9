"""The factors of Cartesian products, against the products that networkx builds."""

from functools import reduce

import networkx as nx
import pytest

from topokit.graphs.products import cartesian_factors

from support.cases.exact_mean import shuffled, torus, with_links_down

MOEBIUS_LADDER = nx.circulant_graph(12, [1, 6])  # near each node, it looks like a product


@pytest.mark.parametrize(
    "primes",
    [
        [nx.path_graph(2)] * 4,
        [nx.cycle_graph(5), nx.path_graph(3), nx.complete_graph(4)],
        [nx.petersen_graph(), nx.star_graph(3)],
        [nx.complete_bipartite_graph(2, 3), nx.house_graph()],
        [MOEBIUS_LADDER, MOEBIUS_LADDER],
        [MOEBIUS_LADDER],
        [with_links_down(torus(4, 6), 1)],
    ],
)
@pytest.mark.parametrize("seed", range(2))
def test_the_prime_factors_are_found_in_any_numbering(primes, seed):
    graph = shuffled(reduce(nx.cartesian_product, primes), seed)
    product = cartesian_factors(nx.to_scipy_sparse_array(graph))
    assert sorted(product.node_at.shape) == sorted(map(len, primes))
    rebuilt = reduce(nx.cartesian_product, map(nx.from_scipy_sparse_array, product.factors))
    rebuilt = nx.relabel_nodes(rebuilt, dict(zip(sorted(rebuilt), product.node_at.ravel().tolist(), strict=True)))
    assert nx.utils.edges_equal(rebuilt.edges, graph.edges)
