"""What pandas, NumPy, networkx and R write gives the clean result, or an error whose advice leads to it.

R's files are imitated with the quoting of ``write.csv``, ``write.csv2`` and ``write.table``.
"""

import re
from collections import Counter
from itertools import combinations
from random import Random
from typing import NamedTuple

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import topokit
from topokit import InputError
from topokit.graphs.strays import node_labels_or_numbers
from topokit.network import Network
from topokit.network.losses import read_losses
from topokit.schedule.given import read_input
from topokit.skew import as_label_counts

CITIES = ["oslo", "lima", "pune", "kyiv", "bonn", "nara", "fez", "cork", "baku"]
NODE_HEADINGS = [("source", "target"), ("From", "To"), ("src_id", "dst_id"), ("u", "v"), ("node_a", "node_b")]
ROUND_HEADINGS = ["round", "comm_round", "round_idx", "iter", "Global Round", "roundNum", "round_counter", "phase"]
TOTAL_HEADINGS = ["total", "sample_count", "row_total", "Total Records", "numSamples", "patients", "patient_count"]
CLASS_HEADINGS = [
    ["cat", "dog", "fox"],
    ["Y", "N"],
    [-1, 1],
    [-1, 0, 1],
    [0, 1, 2, 3],
    ["class_0", "class_1", "class_2"],
    ["cat_count", "dog_count"],
    ["W", "N1", "N2", "N3", "REM"],
    list("NSVFQ"),
]


class Case(NamedTuple):
    """A file's reader, which takes the path and a header, what it must return, and the true roles of the columns."""

    read: object
    expected: object
    roles: list


def write_like_r(frame, path, separator=",", decimal=".", corner='""'):
    def quoted(cell):
        return f'"{cell}"' if isinstance(cell, str) else str(cell).replace(".", decimal)

    lines = [[*filter(None, [corner]), *(f'"{heading}"' for heading in frame.columns)]]
    lines += [[f'"{k}"', *map(quoted, row)] for k, row in enumerate(frame.itertuples(index=False), 1)]
    path.write_text("".join(separator.join(cells) + "\n" for cells in lines))


# Each writer, and whether it adds a column of row numbers.
WRITERS = [
    (lambda frame, path: frame.to_csv(path), True),
    (lambda frame, path: frame.to_csv(path, index=False), False),
    (lambda frame, path: frame.to_csv(path, sep="\t"), True),
    (lambda frame, path: frame.to_csv(path, sep=";", decimal=","), True),
    (lambda frame, path: frame.to_csv(path, sep=" ", decimal=",", index=False), False),
    (write_like_r, True),
    (lambda frame, path: write_like_r(frame, path, ";", ","), True),
    (lambda frame, path: write_like_r(frame, path, " ", corner=""), True),
]


def write_frame(random, frame, path, roles):
    write, has_index = random.choice(WRITERS)
    write(frame, path)
    return ["-"] * has_index + roles


def random_names(random):
    size = random.randint(5, 9)
    return random.choice([list(range(size)), list(range(1, size + 1)), CITIES[:size]])


def random_edges(random, names):
    """Return the edges of a connected graph, in no particular order."""
    edges = {frozenset((name, random.choice(names[:k]))) for k, name in enumerate(names) if k}
    edges |= set(map(frozenset, random.sample(list(combinations(names, 2)), random.randint(1, 4))))
    pairs = [tuple(random.sample(pair, 2)) for pair in sorted(map(sorted, edges))]
    return random.sample(pairs, len(pairs))


def link(u, v):
    return frozenset((str(u), str(v)))


def read_weights(path, header):
    graph = topokit.read_graph(path, header=header, directed=False)
    names = [graph.nodes[node].get("label", node) for node in graph]
    return {link(names[u], names[v]): weight for u, v, weight in graph.edges(data="weight")}


def read_rounds(path, header):
    links = read_input(path, header=header)
    names = node_labels_or_numbers(links)
    return [{link(names[u], names[v]) for u, v, _ in edges} for edges in links.rounds]


def graph_case(random, path):
    edges = random_edges(random, random_names(random))
    is_weighted = random.random() < 0.5
    rows = [(u, v, random.randint(1, 7) / 8)[: 2 + is_weighted] for u, v in edges]
    roles = ["source", "target", "weight"][: 2 + is_weighted]
    expected = {link(*row[:2]): row[2] if is_weighted else None for row in rows}
    frame = pd.DataFrame(rows)
    way = random.choice(["headings", "headings", "default", "no header", "networkx", "numpy", "signs"])
    if way == "headings":
        frame.columns = [*random.choice(NODE_HEADINGS), random.choice(["weight", "edge_weight"])][: len(roles)]
        roles = write_frame(random, frame, path, roles)
    elif way in ("default", "no header"):
        frame.to_csv(path, header=way == "default")
        roles = ["-", *roles]
    elif way == "networkx":
        graph = nx.Graph((*row[:2], {"weight": np.float64(row[2])} if is_weighted else {}) for row in rows)
        random.choice([nx.write_edgelist, nx.write_weighted_edgelist])(graph, path)
    elif way == "numpy":
        np.savetxt(path, np.array(rows), fmt="%s" if isinstance(rows[0][0], str) else "%.18e")
    else:
        sign = random.choice([" -> ", " - ", " -- ", " <-> "] + ["->", "--"] * (not is_weighted))
        path.write_text("".join(f"{u}{sign}{v} {' '.join(map(str, rest))}\n" for u, v, *rest in rows))
    return Case(read_weights, expected, roles)


def sequence_case(random, path):
    names = random_names(random)
    edges = random_edges(random, names)
    period = random.randint(2, 4)
    rows = sorted((k % period, u, v) for k, (u, v) in enumerate(edges))
    frame = pd.DataFrame(rows, columns=[random.choice(ROUND_HEADINGS), *random.choice(NODE_HEADINGS)])
    expected = [{link(u, v) for t, u, v in rows if t == each} for each in range(period)]
    return Case(read_rounds, expected, write_frame(random, frame, path, ["round", "source", "target"]))


def matrix_case(random, path):
    size = random.randint(2, 7)
    eye = np.eye(size)
    W = 0.5 * eye + 0.375 * np.roll(eye, 1, 1) + 0.125 * eye[random.sample(range(size), size)]
    names = CITIES[:size]
    way = random.choice(["R", "pandas", "numpy", "printed"])
    if way == "R":
        write_frame(
            random, pd.DataFrame(W, columns=random.choice([names, [f"V{k + 1}" for k in range(size)]])), path, []
        )
    elif way == "pandas":
        pd.DataFrame(W, random.choice([None, names]), random.choice([None, names])).to_csv(path)
    elif way == "numpy":
        np.savetxt(path, W)
    else:
        path.write_text(str(list(map(list, W))))
    return Case(
        lambda path, header: topokit.as_schedule(path, header=header).round(0).to_dense().tolist(), W.tolist(), []
    )


def label_counts_case(random, path):
    names = random_names(random)
    classes = random.choice(CLASS_HEADINGS)
    counts = [[random.randint(5, 400) for _ in classes] for _ in names]
    frame = pd.DataFrame(counts, names, classes)
    way = random.choice(["index", "column", "total", "total", "percent", "long"])
    roles = ["node"] + ["count"] * len(classes)
    if way == "percent":
        frame = (100 * frame.div(frame.sum(axis=1), axis=0)).round(1)
    expected = {str(name): sorted(row) for name, row in zip(names, frame.to_numpy().tolist(), strict=True)}
    if way in ("total", "percent"):
        frame[random.choice(TOTAL_HEADINGS)] = np.sum(counts, axis=1)
        roles.append("-")
    if way == "index":
        frame.to_csv(path)
    elif way == "long":
        frame = frame.stack().reset_index()
        frame.columns = random.choice(
            [("node", "label", "count"), ("clinic", "finding", "n"), ("Var1", "Var2", "Freq")]
        )
        roles = write_frame(random, frame, path, ["node", "label", "count"])
    else:
        roles = write_frame(random, frame.rename_axis(random.choice(["node", "client_id"])).reset_index(), path, roles)

    def read(path, header):
        found = as_label_counts(path, header=header)
        return {str(name): sorted(row) for name, row in zip(found.row_names, found.counts.tolist(), strict=True)}

    return Case(read, expected, roles)


def measured_frame(random, heading):
    """Return a frame of links of which one is down, and the value of each link that is up."""
    rows = [(u, v, random.randint(1, 7) / 8, True) for u, v in random_edges(random, random_names(random))]
    down = random.randrange(len(rows))
    rows[down] = (*rows[down][:3], False)
    state = random.choice(["connected", "is_connected", "alive"])
    frame = pd.DataFrame(rows, columns=[*random.choice(NODE_HEADINGS), heading, state])
    frame[state] = frame[state].astype(random.choice([bool, int]))
    return frame, {link(u, v): value for u, v, value, is_up in rows if is_up}


def links_case(random, path):
    frame, expected = measured_frame(random, random.choice(["latency_ms", "link_latency_ms", "Latency (ms)"]))

    def read(path, header):
        links = Network.load(path, header=header, bandwidth="1Gbit/s").links
        return {link(each.source, each.target): round(1000 * each.latency, 9) for each in links}

    return Case(read, expected, write_frame(random, frame, path, ["source", "target", "latency", "connected"]))


def losses_case(random, path):
    frame, expected = measured_frame(random, random.choice(["loss", "packet_loss"]))

    def read(path, header):
        return {link(u, v): loss for u, v, loss in read_losses(path, header).rows if loss < 1}

    return Case(read, expected, write_frame(random, frame, path, ["source", "target", "loss", "connected"]))


def follow_advice(case, path, message):
    """Return the result of each header in an error. If it only asks for the roles, the user knows them."""
    if "if it is an edge, add a header with the columns source and target" in message:
        path.write_text(f"{' '.join(case.roles)}\n{path.read_text()}")
        return [case.read(path, None)]
    assert "--header" in message
    headers = re.findall(r"--header[ =]([a-z_-]+(?:,[a-z_-]+)+)", message)
    return [case.read(path, header) for header in headers or [",".join(case.roles)]]


@pytest.mark.parametrize("seeds", [40, pytest.param(1000, marks=pytest.mark.slow)])
@pytest.mark.parametrize("make", [graph_case, sequence_case, matrix_case, label_counts_case, links_case, losses_case])
def test_a_written_table_gives_the_clean_result_or_advice_that_does(tmp_path, make, seeds):
    path = tmp_path / "table.csv"
    outcomes = Counter()
    for seed in range(seeds):
        case = make(Random(seed), path)
        try:
            results = [case.read(path, None)]
            outcomes["read"] += 1
        except InputError as error:
            results = follow_advice(case, path, str(error))
        assert case.expected in results, f"seed {seed}:\n{path.read_text()}"
    assert outcomes["read"] > seeds / 3
