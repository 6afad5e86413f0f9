"""The exact mean among sites that come and go: its values, equal bits, repairs, and slow joiners."""

import threading
import tracemalloc
from functools import cache, partial
from itertools import product

import numpy as np
import pytest
import torch
from numpy.testing import assert_allclose, assert_array_equal
from torch import nn

from topokit.network import Host, Link, Network
from topokit_trainer.common.outer import slow_weights as outer_steps
from topokit_trainer.common.outer.methods import METHODS
from topokit_trainer.elastic.connections.downloads import AHEAD
from topokit_trainer.elastic.protocol import joining, participant, repair
from topokit_trainer.elastic.quorum.log import read_log
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.elastic.transfers.encoding import PIECE
from topokit_trainer.elastic.transfers.outbox import Outbox
from topokit_trainer.gossip import OuterStep

from support.elastic.threads import (
    DECAY,
    EVERY,
    LR,
    WAIT,
    Killed,
    are_equal,
    assert_replays,
    cut_stream,
    events,
    noise,
    on_send,
    run_sites,
    two_layers,
    with_fixed_ranks,
)
from support.gossip.workers import run_all
from support.oracles.equations import auto_direction
from support.oracles.sparse import sparse_round

pytestmark = pytest.mark.integration

COMPRESSORS = (None, "bf16", "fp16", "int:4", "qsgd:16", "sign", "top-k:0.25", "rand-k:0.25", "low-rank:2")
DIAGONAL = (("isoloco", "int:4"), ("gasloc", "low-rank:2"), ("isotropic", "rand-k:0.25"))
DENSE = tuple(name for name in METHODS if not OuterStep(name).is_sparse)
SPARSE = (("sparseloco", None), ("sparse-isoloco", "sparse:0.25,3"))
OTHERS = (*(case for case in product(DENSE, COMPRESSORS) if case not in DIAGONAL), *SPARSE)
STREAMED = {"fragments": 2, "overlap": 1}


def slow(*values, **options):
    return pytest.param(*values, marks=pytest.mark.slow, **options)


def isotropic(G):
    if G.ndim == 1:
        return G
    U, S, Vt = np.linalg.svd(G, full_matrices=False)
    return S.mean() * U @ Vt


def by_equations(method, number, slow_weights, quorums):
    """Return one parameter after three rounds in which the weights of the mean are 1 / n."""
    kept = slow_weights if method == "gasloc" else np.zeros_like(slow_weights)
    for first, sites in zip(range(0, 3 * EVERY, EVERY), quorums, strict=True):
        momentum = (1 - len(sites) ** -0.5) * first / (first + 2 * EVERY) * EVERY / 15
        step = OuterStep("diloco", 1.0, momentum) if method == "auto" else OuterStep(method)
        gradients = []
        for site in sites:
            fast = slow_weights
            for t in range(first, first + EVERY):
                fast = fast - LR * (DECAY * fast + noise(site, t, number, fast.shape))
            gradients.append(isotropic(slow_weights - fast) if method == "isotropic" else slow_weights - fast)
        mean = np.mean(gradients, axis=0)
        if method.endswith("isoloco"):
            mean = isotropic(mean)
        elif method == "auto" and len(sites) > 1 and mean.ndim == 2:
            mean = auto_direction(mean[None], kept[None], slow_weights[None])[0]
        if method == "gasloc":
            sent = slow_weights - step.lr * mean
            slow_weights = sent + step.momentum * (sent - kept)
            kept = sent
        elif method == "noloco":
            kept = step.momentum * kept - step.lr * mean
            slow_weights = slow_weights + kept
        else:
            kept = step.momentum * kept + mean
            slow_weights = slow_weights - step.lr * (mean + step.momentum * kept)
    return slow_weights


def assert_equations(method, sites, model, quorums=None):
    quorums = quorums or [sites] * 3
    for number, (start, end) in enumerate(zip(model().parameters(), sites["a"].model.parameters(), strict=True)):
        assert_allclose(end.detach(), by_equations(method, number, start.detach().numpy(), quorums), atol=1e-9)


def tall():
    """Return matrices whose singular values are far from zero."""
    model = nn.Linear(4, 32, dtype=torch.float64)
    nn.init.ones_(model.weight)
    nn.init.ones_(model.bias)
    return model


@pytest.mark.parametrize("method", [name if name == "auto" else slow(name) for name in DENSE])
def test_the_exact_mean_follows_the_equations(method):
    sites = run_sites("abc", model=tall, topology="tree-packing", outer=method)
    assert_equations(method, sites, tall)
    assert all(are_equal(sites.values(), step) for step in (4, 8, 12))


def test_the_momentum_of_auto_follows_the_size_of_the_quorum():
    def hook(site):
        if site.at("c", 2 * EVERY + 1):
            raise Killed

    sites = run_sites("abc", model=tall, outer="auto", hook=hook)
    assert_equations("auto", sites, tall, quorums=["abc", "abc", "ab"])


def test_auto_leaves_the_steps_of_a_single_site_unchanged():
    assert_equations("average", run_sites("a", model=tall, outer="auto"), tall)


@cache
def on_fixed_ranks(cases):
    return run_all(3, {case: (with_fixed_ranks, *case) for case in cases}, timeout=110)


@pytest.mark.dist
@pytest.mark.parametrize(("method", "compressor"), [*DIAGONAL, *(slow(*case) for case in OTHERS)])
def test_every_method_and_compressor_gives_the_bits_of_fixed_ranks(method, compressor):
    is_gossip = METHODS[method].averaging == "round" and compressor in (None, "bf16")
    topology = "tree-packing" if is_gossip else "ring"
    sites = run_sites("abc", model=partial(two_layers, 16), topology=topology, outer=method, compressor=compressor)
    assert all(are_equal(sites.values(), step) for step in (4, 8, 12))
    expected = on_fixed_ranks(DIAGONAL if (method, compressor) in DIAGONAL else OTHERS)[method, compressor]
    assert_allclose(sites["a"].last, expected[0], atol=1e-5)


def test_a_site_counts_as_much_as_it_has_trained():
    sites = run_sites("ab", {"b": {"seconds": 1e-9}}, model=tall, outer="average", steps=EVERY)
    ends = []
    for site, steps in (("a", EVERY), ("b", 1)):
        fast = np.ones((32, 4))
        for step in range(steps):
            fast = fast - LR * (DECAY * fast + noise(site, step, 0, fast.shape))
        ends.append(fast)
    assert_allclose(sites["b"].model.weight.detach(), np.average(ends, axis=0, weights=[EVERY, 1]), atol=1e-12)


def test_the_senders_of_a_sparse_entry_count_as_much_as_they_have_trained():
    options = {"outer": "sparseloco", "compressor": "sparse:0.5", "steps": EVERY}
    sites = run_sites("ab", {"b": {"seconds": 1e-9}}, model=tall, **options)
    gradients = []
    for site, steps in (("a", EVERY), ("b", 1)):
        fast = np.ones((32, 4))
        for step in range(steps):
            fast = fast - LR * (DECAY * fast + noise(site, step, 0, fast.shape))
        gradients.append(1 - fast)
    mean, _ = sparse_round(np.array(gradients), 0, density=0.5, weights=[EVERY, 1])
    assert_allclose(sites["b"].model.weight.detach(), 1 - mean, atol=1e-12)
    assert are_equal(sites.values(), EVERY)


def test_two_sparse_entries_keep_their_values_and_replay(tmp_path):
    options = {"model": tall, "outer": "sparseloco", "compressor": "sparse:0.05", "steps": EVERY}  # 2 of 32 biases
    sites = run_sites("a", log=tmp_path, **options)
    assert_replays(tmp_path, sites, **options)
    changed = sites["a"].model.bias[sites["a"].model.bias != 1]
    assert (len(changed), len(changed.unique())) == (2, 2)


# Faults

FAULTY = [
    pytest.param({"outer": "isoloco", "compressor": "int:4"}, id="isoloco"),
    slow({"outer": "diloco"}, id="diloco"),
    slow({"outer": "gasloc", "compressor": "low-rank:2"}, id="gasloc"),
    slow({"outer": "diloco", "compressor": "sign", "model": partial(two_layers, dtype=torch.bfloat16)}, id="bfloat16"),
    slow({"outer": OuterStep("diloco", overlap=2), "compressor": "int:4"}, id="overlap"),
    slow({"outer": OuterStep("isoloco", **STREAMED), "compressor": "int:4"}, id="streamed"),
    slow({"outer": "sparseloco"}, id="sparse"),
    slow({"outer": OuterStep("sparse-isoloco", **STREAMED), "compressor": "sparse:0.25"}, id="streamed sparse"),
]


def assert_same_outer_state(log, sites):
    """With fragments and an overlap, parameters differ by local steps; the log tells of slow weights and momentum."""
    last = [report for report in read_log(log)[-1].reports if report.site in sites]
    assert len(last) == len(sites)
    assert len({report.segments for report in last}) == 1


def disagreements(log):
    quorums = [Quorum(entry.reports) for entry in read_log(log)]
    return sum(len({report.segments for report in quorum.current.values()}) > 1 for quorum in quorums)


@pytest.mark.parametrize("options", FAULTY)
@pytest.mark.parametrize("after", [slow(0), 1])
def test_a_lost_message_is_repaired_and_replayed(tmp_path, options, after):
    """Low-rank blocks travel along one tree at a time, and in round 3 that of site c has one message for site a.

    A sparse round, too, has one message for each site.
    """
    if options.get("compressor") == "low-rank:2" or "sparse" in str(options["outer"]):
        after = 0

    def hook(site):
        if site.at("c", 9):
            cut_stream(site, "a", after)

    sites = run_sites("abc", steps=20, hook=hook, log=tmp_path, **options)
    assert sum("a got no message from c" in event for event in events(tmp_path)) == 1
    assert disagreements(tmp_path) == 1
    assert_same_outer_state(tmp_path, sites)
    if isinstance(options["outer"], str):
        assert [are_equal(sites.values(), step) for step in (8, 12, 16, 20)] == [True, False, True, True]
    assert_replays(tmp_path, sites, steps=20, **options)


@pytest.mark.parametrize("options", FAULTY)
@pytest.mark.parametrize("sent", [slow(0), slow(1), 3])
def test_a_site_that_is_killed_during_an_exchange_is_repaired_and_replayed(tmp_path, options, sent):
    if "sparse" in str(options["outer"]):
        sent = min(sent, 1)  # of two messages

    def die():
        raise Killed

    def hook(site):
        if site.at("c", 5):
            on_send(site.mixer, sent, die)

    sites = run_sites("abc", steps=24, hook=hook, log=tmp_path, **options)
    del sites["c"]
    assert any("c left: no answer" in event for event in events(tmp_path))
    assert disagreements(tmp_path) <= 1
    assert_same_outer_state(tmp_path, sites)
    assert_replays(tmp_path, sites, steps=24, **options)


def distances_with_other_rounding(monkeypatch, rounds):
    """Return the relative distance of two sites after each round if one rounds differently, and all bytes."""
    make_isotropic_ = outer_steps.make_isotropic_
    generator = torch.Generator().manual_seed(0)

    def differently(gradients, *arguments, **options):
        make_isotropic_(gradients, *arguments, **options)
        if threading.current_thread().name == "b":
            for x in gradients:
                x.mul_(1 + 1e-6 * torch.randn(x.shape, generator=generator))

    with monkeypatch.context() as patch:
        patch.setattr(outer_steps, "make_isotropic_", differently)
        options = {"outer": "isoloco", "compressor": "int:4", "every": 1}
        a, b = run_sites("ab", model=partial(two_layers, 96), steps=rounds, **options).values()
    distances = [np.linalg.norm(a.weights[k] - b.weights[k]) / np.linalg.norm(a.weights[k]) for k in a.weights]
    return np.array(distances), a.mixer.bytes_sent + b.mixer.bytes_sent


@pytest.mark.parametrize(("segments", "rounds"), [(2, 16), slow(repair.SEGMENTS, 200)])
def test_a_site_that_rounds_differently_does_not_drift(monkeypatch, segments, rounds):
    monkeypatch.setattr(repair, "SEGMENTS", segments)
    repaired, all_bytes = distances_with_other_rounding(monkeypatch, rounds)
    monkeypatch.setattr(participant, "repair", lambda *_: None)
    drifting, message_bytes = distances_with_other_rounding(monkeypatch, rounds)
    model_bytes = 4 * 2 * 96 * 97
    extra = (all_bytes - message_bytes) / rounds / model_bytes
    print(
        f"distances at half time and at the end: {repaired[[rounds // 2, -1]]}, {drifting[[rounds // 2, -1]]} without"
    )
    print(f"repair: {extra:.4f} models per round, {all_bytes / message_bytes - 1:.1%} more bytes")
    assert 0 < repaired[-1] < 0.6 * drifting[-1]
    assert extra < 2.3 / segments
    if rounds >= 200:  # the model itself has stopped shrinking by then
        assert repaired[-1] < 1.1 * repaired[rounds // 2]


# Joiners


def slow_download(monkeypatch, began, ends):
    """Return a hook by which site a starts site c at one step, and lets its download end at another."""
    arrived = threading.Event()
    release = threading.Event()
    downloads = []
    fetch = joining.fetch

    def held(source, *options, **named):
        found = fetch(source, *options, **named)
        if source.path.endswith("/state"):
            downloads.append(threading.current_thread())
            arrived.set()
            release.wait(WAIT)
        return found

    def hook(site):
        if site.at("a", began):
            monkeypatch.setattr(joining, "GRACE", 0)
            monkeypatch.setattr(joining, "fetch", held)
            site.run.start("c")
        if site.at("a", began + 1):
            assert arrived.wait(WAIT)
        if site.at("a", ends):
            release.set()
            downloads[0].join(WAIT)

    return hook


def with_momentum(model):
    return torch.optim.SGD(model.parameters(), lr=LR, momentum=0.5)


@pytest.mark.parametrize(
    "options",
    [
        slow({"outer": OuterStep("isoloco", **STREAMED), "compressor": "int:4"}, id="streamed mean"),
        slow({"outer": "gasloc"}, id="gossip"),
        pytest.param({"outer": "isoloco", "compressor": "int:4"}, id="mean"),
        slow({"outer": "diloco"}, id="uncompressed mean"),
        slow({"outer": "noloco", "compressor": "low-rank:2"}, id="low-rank mean"),
        slow({"outer": OuterStep("diloco", overlap=3), "compressor": "rand-k:0.25"}, id="overlapped mean"),
        slow({"outer": OuterStep(**STREAMED)}, id="streamed gossip"),
        slow({"outer": "sparseloco"}, id="sparse"),
        slow({"outer": OuterStep("sparse-isoloco", **STREAMED)}, id="streamed sparse"),
    ],
)
@pytest.mark.parametrize("first", ["ab", slow("a")])
@pytest.mark.slow
def test_a_slow_joiner_downloads_while_the_others_train(tmp_path, monkeypatch, options, first):
    options = {"model": partial(two_layers, 40), "optimizer": with_momentum, "steps": 32, **options}
    sites = run_sites(first, hook=slow_download(monkeypatch, 7, 17), log=tmp_path, **options)
    quorums = [Quorum(entry.reports) for entry in read_log(tmp_path)]
    assert sum("c" in quorum.followers and quorum.steps > 0 for quorum in quorums) >= 2
    assert 17 < min(sites["c"].weights) <= 25
    assert not any("got no" in event for event in events(tmp_path))
    assert disagreements(tmp_path) == 0  # it has caught up exactly, and needed no repair
    assert set(quorums[-2].current) == set(sites)
    assert_replays(tmp_path, sites, **options)


@pytest.mark.parametrize("method", ["gasloc", slow("gossip-diloco")])
def test_after_a_slow_download_the_outer_momentum_does_not_count_the_missed_rounds(monkeypatch, method):
    """Without gradients after the join, gossip must not move the joiner by what the run has learned meanwhile."""
    options = {"outer": OuterStep(method, momentum=0.1), "steps": 40, "learns": range(12)}
    sites = run_sites("a", hook=slow_download(monkeypatch, 7, 29), **options)
    learned = np.linalg.norm(sites["a"].weights[28] - sites["a"].weights[8])
    assert np.linalg.norm(sites["c"].last - sites["a"].weights[28]) < 1e-3 * learned


@pytest.mark.slow
@pytest.mark.parametrize("outer", ["isotropic", "diloco"])
def test_no_python_object_holds_a_copy_of_a_large_tensor(monkeypatch, outer):
    """Such copies are made with the GIL, and would stop the heartbeats for longer the larger the model is."""

    def large(value=0.0):
        return nn.ParameterList([torch.full([1 << 25], value)])

    options = {"outer": outer, "every": 1, "steps": 2, "learns": ()}
    monkeypatch.setattr("support.elastic.threads.Site.last", None)  # the test's own copies
    run_sites("ab", **options)  # loads modules
    tracemalloc.start()
    try:
        sites = run_sites("ab", {"b": {"model": lambda: large(1.0)}}, model=large, **options)  # so b downloads
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert sites["a"].mixer.bytes_sent > 3 * (1 << 27)
    # Each of the two sites buffers a bounded number of small frames, and copies the piece that it sends.
    assert peak < 2 * (AHEAD + 2 * PIECE) < 1 << 27


# Links


@pytest.mark.parametrize("options", [slow({"topology": "tree-packing"}), {"outer": "diloco"}], ids=str)
def test_trees_are_designed_for_the_links_of_each_quorum(tmp_path, monkeypatch, options):
    hosts = tuple(Host(name, (k,)) for k, name in enumerate("dcba"))
    links = Network(hosts, (Link(None, None, 1e9), Link("a", "b", 1e3), Link("b", "a", 1e3)))
    sent = {}
    send = Outbox.send

    def counted(self, peer, message):
        pair = (threading.current_thread().name, peer)
        sent[pair] = sent.get(pair, 0) + message.numel()
        send(self, peer, message)

    monkeypatch.setattr(Outbox, "send", counted)
    options = {"model": tall, "links": links, **options}
    sites = run_sites("abcd", **options)
    assert_equations(options.get("outer", "gossip-diloco"), sites, tall)
    own = {"d": {"steps": EVERY}}
    sites = run_sites("abcd", own, log=tmp_path, **options)
    del sites["d"]
    assert are_equal(sites.values(), 12)
    assert sent.get(("a", "b"), 0) + sent.get(("b", "a"), 0) < 0.05 * sum(sent.values())
    assert_replays(tmp_path, sites, own, **options)


@pytest.mark.slow
def test_sparse_messages_avoid_a_slow_link_and_give_the_same_bits(tmp_path, monkeypatch):
    hosts = tuple(Host(name, (k,)) for k, name in enumerate("dcba"))
    links = Network(hosts, (Link(None, None, 1e9), Link("a", "b", 1.0), Link("b", "a", 1.0)))
    options = {"model": partial(two_layers, 96), "outer": "sparseloco"}
    direct = run_sites("abcd", **options)
    pairs = set()
    send = Outbox.send

    def noted(self, peer, message):
        pairs.add(threading.current_thread().name + peer)
        send(self, peer, message)

    monkeypatch.setattr(Outbox, "send", noted)
    sites = run_sites("abcd", links=links, log=tmp_path, **options)
    assert len(pairs) >= 6
    assert not pairs & {"ab", "ba"}
    assert are_equal([*sites.values(), *direct.values()], 12)
    assert_replays(tmp_path, sites, links=links, **options)


def test_sites_with_different_trees_get_no_messages_instead_of_waiting(tmp_path):
    def hook(site):
        if site.at("b", 3):
            averagings = site.mixer._group.participant._averagings
            trees = averagings._trees
            averagings._trees = lambda members: trees(members)[::-1]
        if site.at("b", 4):
            del site.mixer._group.participant._averagings._trees

    sites = run_sites("ab", outer="diloco", hook=hook, log=tmp_path)
    assert {"round 2: a got no message from b", "round 2: b got no message from a"} < set(events(tmp_path))
    assert_array_equal(sites["a"].last, sites["b"].last)
