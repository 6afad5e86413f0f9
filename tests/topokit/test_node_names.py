"""Every input finds its nodes by one rule: by name, by position with a warning, or not at all."""

import json
import warnings
from itertools import combinations, pairwise

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import topokit
from topokit.errors import InputError, InputWarning
from topokit.network import Host, Link, Network, round_seconds
from topokit.node_names import NodeNames
from topokit.request import Request, answer
from topokit.request.on_links import learn_rounds_for_request
from topokit.request.placing import pinned_nodes
from topokit.skew.counts import as_label_counts
from topokit.skew.partitions import SampleLists

N = 24
RING = [(k * 7 % N, (k * 7 + 1) % N) for k in range(N)]  # in no particular order
ARCS = [[50 + i if i // 6 == c else 1 for c in range(4)] for i in range(N)]
RIGHT = 0.0888  # the ring's steady distance if each arc has one class


def distance(graph, name):
    return topokit.steady_distance(graph, label_counts={name(i): row for i, row in enumerate(ARCS)}, memory=0.98)


def ring(name):
    return nx.Graph((name(u), name(v)) for u, v in RING)


client = "client_{}".format


@pytest.mark.parametrize("name", [client, int, str, lambda i: 101 + i, lambda i: f"{i}.0"])
def test_rows_are_matched_by_name(name):
    assert distance(ring(name), name) == pytest.approx(RIGHT, abs=5e-5)


def test_a_numbered_row_is_not_matched_with_a_node_of_another_number():
    with pytest.raises(InputError, match="no node is called 0, 1, 2 and 21 more; the nodes are client_0, client_1, cl"):
        distance(ring(client), str)
    with pytest.raises(InputError, match="no node is called client_0"):
        topokit.steady_distance(ring(int), label_counts={client(u): ARCS[u] for u, _ in RING})


@pytest.mark.parametrize("start", [0, 1, 101])
def test_one_misspelt_id_is_refused(start):
    with pytest.raises(InputError, match="no node is called 160; the nodes are"):
        distance(ring(lambda i: start + i), lambda i: 160 if i == 5 else start + i)


@pytest.mark.parametrize(("nodes", "rows"), [(lambda i: i + 1, int), (int, lambda i: i + 1)])
def test_numbered_rows_are_matched_by_position_with_a_warning(nodes, rows):
    with pytest.warns(InputWarning, match=f"matched by position.*: {rows(0)} is {nodes(0)}, ") as caught:
        assert distance(ring(nodes), rows) == pytest.approx(RIGHT, abs=5e-5)
    assert [each.filename for each in caught] == [__file__]


def test_rows_without_names_warn_only_if_the_nodes_have_names_or_another_order():
    assert topokit.steady_distance("ring", label_counts=ARCS, memory=0.98) > 0
    with pytest.warns(InputWarning, match="0 is a, 1 is b"):
        topokit.analyze(nx.path_graph("abc"), label_counts=np.eye(3))
    with pytest.warns(InputWarning, match="sorted nodes, although the graph lists them as 0, 1, 7"):
        found = topokit.steady_distance(ring(int), label_counts=ARCS, memory=0.98)
    assert found == pytest.approx(RIGHT, abs=5e-5)


@pytest.mark.parametrize("start", [0, 1])
def test_unnamed_rows_are_not_matched_with_misordered_numbered_nodes_of_a_file(start, tmp_path):
    graph = tmp_path / "ring.edges"
    graph.write_text("".join(f"{client(start + u)} {client(start + v)}\n" for u, v in RING))
    with pytest.raises(InputError, match="label counts: the rows have no names"):
        topokit.steady_distance(graph, label_counts=ARCS)
    with pytest.raises(InputError, match="loss rates: the rows have no names"):
        topokit.with_failures(graph, link_failures=np.full((N, N), 0.1))


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("nodes", [int, client, lambda i: i + 1, lambda i: client(i + 1)])
def test_names_that_count_up_are_matched_without_a_warning(nodes):
    graph = nx.cycle_graph(map(nodes, range(N)))
    assert topokit.steady_distance(graph, label_counts=ARCS, memory=0.98) == pytest.approx(RIGHT, abs=5e-5)
    assert distance(graph, int) == pytest.approx(RIGHT, abs=5e-5)
    assert distance(ring(int), client) == pytest.approx(RIGHT, abs=5e-5)


GPUS = nx.Graph([("gpu0", "gpu2", {"p": 0.1}), ("gpu2", "gpu1", {"p": 0.4}), ("gpu1", "gpu3", {"p": 0.2})])
COUNTS = {"gpu0": [40, 0], "gpu1": [10, 30], "gpu2": [20, 20], "gpu3": [0, 40]}
IN_ORDER = r"by position with the graph's order \(gpu0, gpu2, gpu1 and gpu3\).*; name the rows"
FORMS_OF_OBJECTS = {
    "graph": lambda graph: graph,
    "multigraph": nx.MultiGraph,
    "labels": lambda graph: nx.convert_node_labels_to_integers(graph, label_attribute="label"),
    "rounds": lambda graph: [graph, graph],
    "design": topokit.design,
    "design_graph": topokit.design_graph,
    "saved": lambda graph: topokit.Schedule.loads(topokit.design(graph).dumps()),
    "matcha": lambda graph: topokit.design("matcha", 4, graph=graph),
    "recommend": lambda graph: topokit.recommend(graph, max_degree=2).best.schedule,
}


@pytest.mark.integration
@pytest.mark.parametrize("form", FORMS_OF_OBJECTS)
def test_the_order_of_a_graph_object_decides_for_rows_without_names(form):
    names = topokit.as_schedule(FORMS_OF_OBJECTS[form](GPUS)).names
    with pytest.warns(InputWarning, match=IN_ORDER):
        counts = as_label_counts([COUNTS[node] for node in GPUS]).of_nodes(4, names)
    assert dict(zip(names.labels, counts.counts.tolist(), strict=True)) == COUNTS
    with pytest.warns(InputWarning, match=IN_ORDER):
        shares, _ = SampleLists(list(np.arange(4.0)[:, None]), None).of_nodes(names, 4)
    assert np.concatenate(shares).tolist() == [0, 1, 2, 3]


def test_the_matrix_that_networkx_makes_of_a_graph_has_its_rates():
    with pytest.warns(InputWarning, match=IN_ORDER):
        failing = topokit.with_failures(GPUS, link_failures=nx.to_numpy_array(GPUS, weight="p"))
    number = failing.labels.index
    for u, v, rate in GPUS.edges(data="p"):
        assert failing.rule.link_failures.rates([number(u)], [number(v)]).tolist() == [rate]


def test_the_graphs_order_also_decides_among_the_nodes_that_remain():
    with pytest.warns(InputWarning, match="by position with the graph's order"):
        found = topokit.steady_distance(GPUS, without="gpu3", label_counts=[COUNTS[node] for node in GPUS][:3])
    assert found == pytest.approx(topokit.steady_distance("path", label_counts=[[40, 0], [20, 20], [10, 30]]))


def test_the_graphs_order_does_not_decide_after_its_nodes_were_renumbered():
    moved = topokit.design(GPUS).recording(labels=["gpu3", "gpu1", "gpu2", "gpu0"])
    with pytest.raises(InputError, match="the rows have no names"):
        topokit.steady_distance(moved, label_counts=np.eye(4))


@pytest.mark.parametrize("ids", [["101", "9", "17"], ["12", "10", "11"], ["03", "00", "01"], ["5", "0", "2"]])
def test_sample_indices_and_counts_are_both_sorted_by_id(ids):
    names = topokit.design("ring", 3).names
    shares, note = SampleLists(list(np.arange(3.0)[:, None]), ids).of_nodes(names, 3)
    counts = as_label_counts(dict(zip(ids, np.eye(3), strict=True))).of_nodes(3, names)
    assert all(f"{ids[1]} is 0" in each for each in (note, counts.notes[-1]))
    assert np.concatenate(shares).tolist() == counts.counts.argmax(axis=1).tolist() == [1, 2, 0]


def test_neighbours_need_the_names_of_the_keys(tmp_path):
    neighbours = {f"node{k}": [(k + 1) % 3, (k + 2) % 3] for k in range(3)}
    with pytest.raises(InputError, match=r"no neighbour \(such as 1\) is a key") as error:
        topokit.as_schedule(neighbours)
    assert "directed" not in str(error.value)
    (path := tmp_path / "g.adjlist").write_text("".join(f"{key} {u} {v}\n" for key, (u, v) in neighbours.items()))
    for form in (neighbours, path):
        with pytest.raises(InputError, match="makes 6 nodes"):
            topokit.as_schedule(form)
        assert topokit.as_schedule(form, directed=False).nodes == 6


def site(i):
    return f"site-{chr(97 + i)}"


def with_ids(path, label=site):
    """Write the ring with ids and labels, and list its nodes in another order than that of the ids."""
    nodes = [u for u, _ in RING]
    if path.suffix == ".gml":
        text = "".join(f'node [\nid {u}\nlabel "{label(u)}"\n]\n' for u in nodes)
        path.write_text("graph [\n" + text + "".join(f"edge [\nsource {u}\ntarget {v}\n]\n" for u, v in RING) + "]\n")
    elif path.suffix == ".json":
        links = [{"source": u, "target": v} for u, v in RING]
        path.write_text(json.dumps({"nodes": [{"id": u, "name": label(u)} for u in nodes], "links": links}))
    else:
        nx.set_node_attributes(graph := ring(int), {u: label(u) for u in nodes}, "label")
        nx.write_graphml(graph, path)
    return path


@pytest.mark.parametrize("suffix", ["gml", "json", "graphml"])
@pytest.mark.parametrize("name", [site, str])
def test_ids_count_as_well_as_labels_also_in_a_saved_schedule(tmp_path, suffix, name):
    topokit.as_schedule(with_ids(tmp_path / f"ring.{suffix}")).save(saved := tmp_path / "saved.json")
    assert distance(saved, name) == pytest.approx(RIGHT, abs=5e-5)
    losses = pd.DataFrame([(name(u), name(v), u / 100) for u, v in RING], columns=["source", "target", "loss"])
    failing = topokit.with_failures(saved, link_failures=losses)
    ends = [failing.labels.index(site(i)) for i in (7, 8)]
    assert failing.rule.link_failures.rates(ends[:1], ends[1:]) == [0.07]


def test_ids_that_contradict_the_numbers_in_the_labels_are_refused(tmp_path):
    nx.write_gml(ring(client), tmp_path / "ring.gml")
    with pytest.raises(InputError, match="could be the graph's ids, or the numbers in its labels"):
        distance(tmp_path / "ring.gml", str)


def test_a_matrix_in_the_order_of_networkx_is_refused_and_both_remedies_work():
    graph = nx.Graph((u, v, {"rate": 0.3 + u / 100}) for u, v in RING)
    with pytest.raises(InputError, match=r"graph's own order .*to_pandas_adjacency.*DataFrame"):
        Request.of(graph, link_failures=nx.to_numpy_array(graph, weight="rate"))
    with pytest.raises(InputError, match="graph's own order"):
        topokit.with_failures(graph, link_failures=nx.to_numpy_array(graph, weight="rate"))
    in_order = nx.to_numpy_array(graph, range(N), weight="rate")
    for frame in (nx.to_pandas_adjacency(graph, weight="rate"), pd.DataFrame(in_order)):
        assert Request.of(graph, link_failures=frame).link_failures.rates([7], [8]) == pytest.approx([0.37])
    with pytest.warns(InputWarning, match="sorted nodes"):
        assert Request.of(graph, link_failures=in_order).link_failures.rates([7], [8]) == pytest.approx([0.37])


def hosts(names, *links):
    return Network(tuple(Host(name, (k,), 1e8, 1e8) for k, name in enumerate(names)), (Link(None, None, 1e8), *links))


def test_a_network_leaves_each_node_its_unnamed_row_and_rates():
    rates = np.zeros((4, 4))
    rates[[0, 1, 2], [1, 2, 3]] = 0.1, 0.2, 0.3
    with pytest.warns(InputWarning, match="0 is c, 1 is a"):
        request = Request.of(
            nx.path_graph("cadb"), label_counts=np.eye(4), link_failures=rates + rates.T, network=hosts("dcba")
        )
    assert request.names == list("dcba")
    assert request.label_counts.counts.argmax(axis=1).tolist() == [2, 0, 3, 1]
    assert request.link_failures.rates([1, 3, 0], [3, 0, 2]).tolist() == [0.1, 0.2, 0.3]


def test_hosts_are_matched_with_nodes_like_other_names():
    network = hosts("abc", Link("a", "b", 1e6))
    assert round_seconds(topokit.design(nx.path_graph("acb")), network, 1e6).seconds < 0.1
    assert round_seconds(topokit.design("path", 3), network, 1e6).seconds >= 1  # a topology fits any hosts
    with pytest.warns(InputWarning, match="hosts: matched by position.* a is 0"):
        round_seconds(topokit.design(nx.path_graph(3)), network, 1e6)
    with pytest.raises(InputError, match="no node is called a, b and c; the nodes are 10, 20 and 30"):
        round_seconds(topokit.design(nx.path_graph([10, 20, 30])), network, 1e6)


def measured(names, slow="1Mbit/s"):
    pairs = combinations(names, 2)
    rows = [f"{u},{v},{slow if (u, v) == (names[0], names[2]) else '1Gbit/s'}" for u, v in pairs]
    return Network.loads("\n".join(["from,to,bandwidth", *rows]))


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("nodes", "names", "cause"),
    [("abcd", "0123", "an edge list does not order its nodes"), ("0123", "wxyz", "links does not order its hosts")],
)
def test_the_order_of_lines_places_no_node_unless_it_has_no_effect(nodes, names, cause):
    schedule = topokit.as_schedule(list(pairwise(nodes)))
    with pytest.raises(InputError, match=f"{cause}.*use the same names"):
        round_seconds(schedule, measured(names), 1e6)
    assert round_seconds(schedule, measured(nodes), 1e6).seconds < 0.1
    assert round_seconds(schedule, measured(names, slow="1Gbit/s"), 1e6).seconds < 0.1
    assert round_seconds(topokit.design("path", 4), measured(names), 1e6).seconds < 0.1


@pytest.mark.filterwarnings("ignore:.*matched by position")
@pytest.mark.parametrize(("nodes", "names"), [("acbd", "0123"), ("0213", "wxyz")])
def test_a_search_may_place_nodes_that_have_no_order(nodes, names):
    request = Request.of(list(pairwise(nodes)), network=measured(names), message_bytes=1e6, place=True)
    assert round_seconds(answer(request).schedule, measured(names), 1e6).seconds < 0.1


@pytest.mark.parametrize(("what", "size"), [(4, 5), (nx.path_graph(5), 4)])
def test_a_network_of_another_size_is_refused(what, size):
    with pytest.raises(InputError, match=f"{9 - size} nodes and the network {size}"):
        topokit.recommend(what, goal="training", network=Network.uniform(size, 1e8), message_bytes=1e6, step_seconds=1)


def test_a_design_that_takes_its_names_from_the_counts_keeps_the_graphs_numbers(short_searches):
    with pytest.warns(InputWarning, match="x is 0, y is 1"):
        best = topokit.recommend(nx.path_graph(3), max_degree=1, label_counts={"x": [1, 0], "y": [0, 1], "z": [1, 1]})
    assert best.best.schedule.names.name_lists == [list("xyz"), list("012")]


def test_a_pinned_node_is_looked_up_by_name_before_number():
    assert pinned_nodes(Request.of(nx.path_graph(range(1, 7)), pin=["3"])) == [2]


@pytest.mark.integration
def test_a_learned_graph_remembers_the_given_links():
    assert answer(Request.of(nx.wheel_graph(5), learn=True, edges=5)).schedule.names.is_given


def test_removed_nodes_may_keep_their_rows():
    names = NodeNames(2, ["a", "c"], removed=["b"])
    assert names.match(list("cba"), "counts").rows == [2, 0]
    with pytest.raises(InputError, match="no row for a"):
        names.match(list("cb"), "counts")


def test_label_counts_serve_as_many_nodes_as_the_search():
    assert Request.of(nx.cycle_graph(2000), label_counts=np.ones((2000, 2))).label_counts.nodes == 2000


EDGES = [(0, 1), (1, 2), (2, 3), (3, 4), (4, 5), (0, 2), (2, 5)]
NAMINGS = [str, client, site, lambda i: str(10 * i + 10), lambda i: str(i + 1)]
orders = st.permutations(range(6))


def by_machine(request, name):
    """Return what a request knows of each machine and link, whatever their numbers are."""
    machine = {name(i): i for i in range(6)}
    own = [machine[str(each)] for each in request.node_names.name_lists[-1]]
    links = {frozenset((own[u], own[v])): request.link_failures.rates([u], [v])[0] for u, v in request.graph.edges}
    rates = {own[host.nodes[0]]: host.send for host in request.network.hosts} if request.network else None
    return dict(zip(own, request.label_counts.counts[:, 0], strict=True)), links, rates


@pytest.mark.integration
@settings(max_examples=80)
@given(st.lists(st.sampled_from(NAMINGS), min_size=4, max_size=4), st.booleans(), st.permutations(EDGES), st.data())
def test_shuffled_and_renamed_inputs_give_the_same_request_or_say_so(names, are_alike, edges, data):
    of_graph, of_counts, of_losses, of_hosts = names[:1] * 4 if are_alike else names
    graph = [(of_graph(u), of_graph(v)) for u, v in edges]
    counts = {of_counts(i): [i + 1, 9] for i in data.draw(orders)}
    rows = [(of_losses(v), of_losses(u), (u + v) / 20) for u, v in data.draw(st.permutations(EDGES))]
    cards = (Host(of_hosts(i), (k,), 1e6 * (i + 1), 1e9) for k, i in enumerate(data.draw(orders)))
    known = {"label_counts": counts, "link_failures": pd.DataFrame(rows, columns=["source", "target", "loss"])}
    if of_hosts in (client, site):  # a number is no name for a host
        known["network"] = Network(tuple(cards), (Link(None, None, 1e9),))
    try:
        with warnings.catch_warnings(action="error", category=InputWarning):
            request = Request.of(graph, **known)
    except (InputError, InputWarning):
        assert len({of_graph, of_counts, of_losses, of_hosts}) > 1
        return
    links = {frozenset(edge): sum(edge) / 20 for edge in EDGES}
    rates = {i: 1e6 * (i + 1) for i in range(6)} if "network" in known else None
    assert by_machine(request, of_graph) == ({i: i + 1 for i in range(6)}, links, rates)


@pytest.mark.integration
@settings(max_examples=4)
@given(st.sampled_from(NAMINGS), orders, st.permutations(EDGES))
def test_shuffled_rows_give_the_same_design(name, order, edges):
    def design(name, order, edges):
        graph = nx.Graph((name(u), name(v)) for u, v in EDGES)
        losses = pd.DataFrame([(name(u), name(v), u / 10) for u, v in edges], columns=["source", "target", "loss"])
        counts = {name(i): [i + 1, 9 - i] for i in order}
        return learn_rounds_for_request(Request.of(graph, label_counts=counts, link_failures=losses), 4, 60)

    assert design(name, order, edges) == design(str, range(6), EDGES)


@settings(max_examples=30)
@given(st.sampled_from(NAMINGS), orders, orders)
def test_sample_indices_are_matched_with_nodes_like_other_rows(name, nodes, rows):
    lists = SampleLists([np.array([float(i)]) for i in rows], [name(i) for i in rows])
    shares, note = lists.of_nodes(NodeNames(6, [name(i) for i in nodes]), 6)
    assert (np.concatenate(shares).tolist(), note) == (nodes, "")
