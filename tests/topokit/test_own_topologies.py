"""A user's matrices, as arrays, files and functions, become the schedule that they describe."""

import gzip
import io
import sys
import zipfile
from fractions import Fraction

import networkx as nx
import numpy as np
import pytest
from scipy import io as scipy_io
from scipy import sparse

import topokit
from topokit import InputError, Schedule, analyze, as_schedule, design_graph, read_graph
from topokit.schedule.export import export

EYE = np.eye(6)
PERIOD = [(EYE + np.roll(EYE, 1, 1)) / 2, (EYE + np.roll(EYE, 2, 1) + np.roll(EYE, 4, 1)) / 3]
ONE_WAY = 0.5 * EYE + 0.375 * np.roll(EYE, 1, 1) + 0.125 * np.roll(EYE, 2, 1)
MATLAB = [False, pytest.param(True, marks=pytest.mark.integration)]  # each MATLAB file starts a process


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


def dense(schedule):
    return np.array([W.to_dense() for W in schedule.rounds])


def text(matrix, separator=",", names=False):
    lines = [separator.join(map(str, row)) for row in matrix.tolist()]
    return "".join(f"{'abcdef'[k] + separator if names else ''}{line}\n" for k, line in enumerate(lines))


def write_all(folder):
    """Write `ONE_WAY` in every format, and return the files."""
    np.savetxt("default.txt", ONE_WAY)
    np.save("w.npy", ONE_WAY)
    np.savez("dense.npz", W=ONE_WAY, nodes=6)
    sparse.save_npz("sparse.npz", sparse.csr_array(ONE_WAY))
    scipy_io.mmwrite("dense.mtx", ONE_WAY)
    scipy_io.mmwrite("sparse.mtx", sparse.coo_array(ONE_WAY))
    scipy_io.savemat("dense.mat", {"W": ONE_WAY, "n": 6})
    scipy_io.savemat("sparse.mat", {"W": sparse.csc_array(ONE_WAY)})
    files = {
        "plain.csv": text(ONE_WAY).encode(),
        "packed.csv.gz": gzip.compress(text(ONE_WAY).encode()),
        "german.CSV": text(ONE_WAY, ";").replace(".", ",").replace("\n", "\r\n\r\n").encode("utf-16"),
        "pandas.csv": f"0,1,2,3,4,5\n{text(ONE_WAY)}".encode(),
        "header.tsv": ("a\tb\tc\td\te\tf\n" + text(ONE_WAY, "\t")).encode(),
        "title.csv": f"My weights\n,a,b,c,d,e,f\n{text(ONE_WAY, names=True)}".encode(),
        "r.dat": f"a b c d e f\n{text(ONE_WAY, ' ', names=True)}".encode(),
        "fractions.csv": text(ONE_WAY).replace("0.375", "3/8").encode(),
    }
    for name, content in files.items():
        (folder / name).write_bytes(content)
    return sorted(folder.iterdir())


@pytest.mark.parametrize("matlab", MATLAB)
def test_a_directed_matrix_is_the_same_in_every_format_as_a_schedule_and_as_a_graph(folder, matlab):
    files = [file for file in write_all(folder) if (file.suffix == ".mat") == matlab]
    for file in files:
        assert np.array_equal(dense(as_schedule(file.name)), [ONE_WAY]), file
        assert np.array_equal(dense(design_graph(read_graph(file), "given")), [ONE_WAY]), file
    assert as_schedule("title.csv").labels == tuple("abcdef")


def test_an_exported_matrix_is_read_back_unchanged():
    schedule = topokit.design("exponential", 7)
    (file,) = export(schedule, "npz", "exported.npz")
    assert as_schedule(file) == schedule
    assert np.array_equal(dense(design_graph(read_graph(file), "given")), dense(schedule))


@pytest.mark.parametrize("matlab", MATLAB)
def test_the_rounds_of_a_period_keep_their_order_in_every_format(matlab):
    rounds = [(EYE * k + np.roll(EYE, 1, 1)) / (k + 1) for k in range(1, 12)]
    cells = np.empty(len(rounds), dtype=object)
    cells[:] = rounds
    np.save("a.npy", rounds)
    np.savez("b.npz", *rounds)
    np.savetxt("c.txt", np.vstack(rounds))
    scipy_io.savemat("d.mat", {"W": np.dstack(rounds)})
    scipy_io.savemat("e.mat", {"W": cells})
    scipy_io.savemat("f.mat", {"W": np.array(rounds)})
    for file in ("d.mat", "e.mat", "f.mat") if matlab else ("a.npy", "b.npz", "c.txt"):
        np.testing.assert_allclose(dense(as_schedule(file)), rounds, atol=1e-15, err_msg=file)
    with pytest.raises(InputError, match="11 matrices, but a graph is one"):
        read_graph("a.npy")


def test_three_rows_of_three_numbers_are_read_as_a_matrix_or_edges_or_refused_as_ambiguous(folder):
    def read(content):
        (folder / "three.csv").write_text(content)
        return read_graph("three.csv")

    W = design_graph(read("0.6,0.2,0.2\n0.2,0.8,0\n0.2,0,0.8\n"), "given").round(0).to_dense()
    assert W.tolist() == [[0.6, 0.2, 0.2], [0.2, 0.8, 0], [0.2, 0, 0.8]]
    assert sorted(read("0,1,0.25\n1,2,0.25\n2,3,0.25\n").edges) == [(0, 1), (1, 2), (2, 3)]
    with pytest.raises(InputError, match=r"a 3 x 3 matrix or three edges; for edges, pass --header .* for a matrix"):
        read("0,1,0\n0,0,1\n1,0,0\n")
    with pytest.raises(InputError, match="line 2: the weight 'NaN' is not a finite number"):
        read("0.6,0.2,0.2\nNaN,0.8,0\n0.2,0,0.8\n")
    with pytest.raises(InputError, match="line 1: the weight 'NaN' is not a finite number"):
        read("NaN,0.3,0.1\n0.3,0.7,0\n0.1,0,0.9\n")
    with pytest.raises(InputError, match="must be square, but there are 2 rows of 3 numbers"):
        read("0.6,0.2,0.2\n0.2,0.8,0\n")


def test_edge_lists_with_a_count_decimal_commas_or_a_missing_weight(folder):
    (folder / "a.edges").write_text("3\n0 1\n1 0\n1 2\n2 1\n")
    assert sorted(read_graph("a.edges").edges) == [(0, 1), (1, 2)]
    (folder / "a.edges").write_text("4\n0 1\n1 2\n")
    with pytest.raises(InputError, match="line 1: 4 is not an edge, nor the number of nodes, which is 3"):
        read_graph("a.edges")
    (folder / "b.csv").write_text("source;target;weight\na;b;0,125\n")
    assert read_graph("b.csv").edges[0, 1]["weight"] == 1 / 8
    (folder / "c.csv").write_text("source,target,weight\na,b,\nb,c,0.25\n")
    with pytest.raises(InputError, match="the edge from a to b has no 'weight'"):
        design_graph(read_graph("c.csv"), "given")


@pytest.mark.parametrize(
    "convert",
    [
        lambda W: W,
        lambda W: W.astype(np.float32),
        lambda W: W.round(4).tolist(),
        sparse.csr_array,
        np.vectorize(lambda w: Fraction(w).limit_denominator(9)),
    ],
)
def test_a_list_of_matrices_is_a_period_with_a_proof(convert):
    rounds = [convert(W) for W in PERIOD]
    assert as_schedule(rounds).rounds[1].fractions() == [Fraction(1, 3)] * 18
    assert topokit.prove_exact_averaging(rounds).status == analyze(rounds).exact_averaging.status == "proved"
    assert topokit.compare({"ours": rounds}, columns=["gap"]).rows[0]["gap_per_round"] == 1
    assert (topokit.spectral_gap(rounds), topokit.worst_case_rounds(rounds)) == (1, 2)


def test_a_period_that_is_exact_up_to_rounding_has_the_gap_1_and_says_how_to_get_a_proof():
    report = analyze(Schedule.cyclic(PERIOD))
    assert (report.exact_averaging.status, report.gap_per_round) == ("numerical", 1)
    assert any("as_schedule" in note for note in report.notes)


@pytest.mark.parametrize("symmetric", [True, False])
@pytest.mark.parametrize("damage", ["float32", "decimals", "solver"])
def test_rounded_weights_are_repaired_without_new_messages_or_negative_weights(symmetric, damage):
    random = np.random.default_rng(1)
    W = sum(np.eye(12)[random.permutation(12)] for _ in range(4)) * random.uniform(1, 2, (12, 12))
    for _ in range(1000):  # Sinkhorn's scaling
        W = (W / W.sum(axis=0)).T
    W = (W + W.T) / 2 if symmetric else W
    noisy = W + 1e-6 * random.standard_normal(W.shape)
    given = {"float32": W.astype(np.float32), "decimals": W.round(4), "solver": noisy}[damage]
    for schedule in (Schedule.cyclic([given]), as_schedule(given), topokit.design_matrix(given)):
        (found,) = dense(schedule)
        np.testing.assert_allclose([found.sum(0), found.sum(1)], 1, atol=1e-11, rtol=0)
        np.testing.assert_allclose(found, W, atol=3e-4 if damage == "decimals" else 2e-5)
        assert np.array_equal((found + np.eye(12)) != 0, (W + np.eye(12)) != 0)
        assert (schedule.claims.nonnegative, schedule.claims.symmetric) == (True, symmetric)
        assert any("changed by at most" in note for note in analyze(Schedule.loads(schedule.dumps())).notes)


def test_sums_that_are_off_by_more_than_rounding_are_refused():
    with pytest.raises(InputError, match=r"row 0 sums to 0\.99"):
        as_schedule(0.99 * ONE_WAY)
    with pytest.raises(InputError, match="row 0 sums to 9999/10000"):
        as_schedule([[Fraction(3333, 10000)] * 3] * 3)


def pushes(*edges):
    matrix = np.eye(5)
    for sender, receiver in edges:
        matrix[receiver, sender] = 1
    return matrix / matrix.sum(axis=0)


def test_the_rate_and_weights_of_push_sum_match_a_simulation():
    rounds = [pushes((0, 1), (0, 3), (1, 2)), pushes((2, 4), (3, 4)), pushes((4, 0), (2, 1))]
    products = [np.eye(5)]
    for t in range(120):
        products.append(rounds[t % 3] @ products[-1])
    errors = np.array([np.linalg.norm(P / P.sum(axis=1, keepdims=True) - 1 / 5, 2) for P in products])
    report = analyze(rounds)
    assert report.mixing == "column-stochastic"
    assert report.gap_per_round == pytest.approx(1 - (errors[120] / errors[30]) ** (1 / 90), rel=0.03)
    assert report.worst_case_rounds == np.argmax(errors <= 1e-3)
    assert report.perron == pytest.approx((min(products[-1].sum(axis=1)), max(products[-1].sum(axis=1))))
    assert "0.164 per round" in str(report)
    assert topokit.spectral_gap([W.T for W in rounds[::-1]]) == pytest.approx(report.gap_per_round)


MODULE = """
import networkx as nx, numpy as np
def ladder(n): return nx.ladder_graph(n // 2)
def lazy(n, own=0.5): return [own * np.eye(n) + (1 - own) * np.roll(np.eye(n), 1, 1)]
def drawn(n, seed=0): return nx.random_labeled_tree(n, seed=seed)
def unseeded(n): return drawn(n, None)
def arrows(n): return nx.DiGraph((f"v{k}", f"v{(k + 1) % n}") for k in range(n))
"""


def test_a_function_names_a_topology(folder, monkeypatch):
    (folder / "own_shapes.py").write_text(MODULE)
    monkeypatch.delitem(sys.modules, "own_shapes", raising=False)
    assert topokit.design("own_shapes:ladder", 8) == design_graph(nx.ladder_graph(4))
    assert as_schedule("own_shapes:lazy:own=0.75", 4).round(0).to_dense()[0].tolist() == [0.75, 0.25, 0, 0]
    assert as_schedule("own_shapes:arrows", 4).round(0).to_dense()[1].tolist() == [0.5, 0.5, 0, 0]
    assert as_schedule("topokit.topologies:ring_graph", 5) == topokit.design("ring", 5)
    assert len(topokit.compare(["own_shapes:ladder", "own_shapes:lazy"], [6, 8]).rows) == 4
    assert topokit.design("own_shapes:ladder", 8).name == "own_shapes.ladder-8"
    assert len(topokit.compare(["own_shapes:ladder", "own_shapes:drawn"], 12, seeds=5).rows) == 1 + 5
    with pytest.raises(InputError, match=r"def unseeded\(nodes, seed=0\)"):
        topokit.compare("own_shapes:unseeded", 12, seeds=5)
    for name, message in {
        "own_shapes:ladder": "returned 6 nodes, but 7 were asked for",
        "own_shapes:absent": "cannot be imported",
        "own_shapes.py": "name its function, as in own_shapes:NAME",
    }.items():
        with pytest.raises(InputError, match=message):
            as_schedule(name, 7)


def test_pickles_ambiguous_archives_and_huge_matrices_are_refused(folder):
    np.save("pickled.npy", np.array([[Fraction(1)]]))
    np.savez("pickled.npz", np.array([[Fraction(1)]]))
    np.savez("two.npz", A=EYE, W=ONE_WAY)
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(header, {"descr": "<f8", "fortran_order": False, "shape": (10**5, 10**5)})
    (folder / "huge.npy").write_bytes(header.getvalue())
    with zipfile.ZipFile("huge.npz", "w") as archive:
        archive.writestr("W.npy", header.getvalue())
    (folder / "huge.mtx").write_text("%%MatrixMarket matrix array real general\n100000 100000\n")
    for name in sorted(file.name for file in folder.iterdir()):
        message = {"p": "pickled objects", "t": r"the variables \['A', 'W'\]", "h": "limited to 25,000,000"}[name[0]]
        with pytest.raises(InputError, match=message):
            as_schedule(name)


def test_a_matlab_file_that_crashes_scipy_is_refused(folder):
    scipy_io.savemat("w.mat", {"W": ONE_WAY})
    content = bytearray((folder / "w.mat").read_bytes())
    content[-ONE_WAY.nbytes - 8] = 0  # the type of the entries
    (folder / "w.mat").write_bytes(content)
    with pytest.raises(InputError, match="MATLAB file"):
        as_schedule("w.mat")


@pytest.mark.slow
def test_damaged_files_are_mixing_matrices_or_refused_in_one_sentence(folder):
    random = np.random.default_rng(0)
    for file in write_all(folder):
        content = file.read_bytes()
        for _ in range(1 if file.suffix == ".mat" else 25):  # each MATLAB file starts a process
            start = random.integers(len(content))
            noise = bytes(random.choice(list(b"019-,;/. \ne\0\xff"), random.integers(3)).tolist())
            file.write_bytes(content[:start] + noise + content[start + random.choice([len(noise), 1, 10**6]) :])
            try:
                said, rounds = "", dense(as_schedule(file))
            except InputError as error:
                said, rounds = str(error), None
            assert "\n" not in said
            assert file.name in said or any(np.allclose(rounds.sum(axis=axis), 1) for axis in (1, 2))


def test_a_typo_among_rounded_weights_is_blamed_on_its_own_row():
    W = 0.3333 * sum(np.roll(np.eye(6), shift, axis=1) for shift in (-1, 0, 1))
    W[2, 3] = 0.5
    with pytest.raises(InputError, match=r"row 2 sums to 1\.166"):
        as_schedule(W)
