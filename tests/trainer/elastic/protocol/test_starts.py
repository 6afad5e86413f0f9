"""How a run begins, and how it resumes after all sites have stopped."""

import threading
import traceback
from functools import partial
from queue import SimpleQueue

import pytest
import torch
from numpy.testing import assert_array_equal

from topokit_cli.main import main
from topokit_trainer.elastic.protocol import joining
from topokit_trainer.elastic.quorum.log import read_notes

from support.elastic.threads import (
    EVERY,
    WAIT,
    Killed,
    are_equal,
    assert_replays,
    events,
    run_sites,
    two_layers,
    vector,
)

pytestmark = pytest.mark.integration

WIDE = partial(two_layers, 100)
WIDE_BYTES = 4 * 2 * (100 * 100 + 100)


def bytes_sent_at_the_start(own):
    sent = []

    def hook(site):
        if site.at("b", 0):
            sent.append(site.run.sites["a"].mixer.bytes_sent)

    sites = run_sites("ab", own, model=WIDE, hook=hook, outer="average", steps=EVERY)
    assert are_equal(sites.values(), EVERY)
    return sent[0], sites["a"].last


def test_a_founding_site_downloads_the_weights_only_if_its_own_differ():
    equal, result = bytes_sent_at_the_start({})
    different, same_result = bytes_sent_at_the_start({"b": {"model": partial(two_layers, 100, seed=1)}})
    assert equal < WIDE_BYTES / 10
    assert different > WIDE_BYTES / 2
    assert_array_equal(result, same_result)


def held_downloads(monkeypatch):
    """Make downloads of the state end only when the returned event is set. Also return the threads that download."""
    release = threading.Event()
    threads = SimpleQueue()
    fetch = joining.fetch

    def held(source, *options, **named):
        found = fetch(source, *options, **named)
        if source.path.endswith("/state"):
            threads.put(threading.current_thread())
            release.wait(WAIT)
        return found

    monkeypatch.setattr(joining, "fetch", held)
    monkeypatch.setattr(joining, "GRACE", 0)
    return release, threads


def test_the_first_round_waits_for_the_download_of_a_founding_site(monkeypatch, tmp_path):
    own = {"b": {"model": partial(two_layers, seed=1)}}
    undisturbed = run_sites("ab", own, min_sites=2)
    release, _ = held_downloads(monkeypatch)

    def hook(site):
        if site.at("a", EVERY - 1):  # a slow link: a has long been at the next quorum
            threading.Timer(0.3, release.set).start()

    sites = run_sites("ab", own, min_sites=2, hook=hook, log=tmp_path)
    assert_array_equal(sites["b"].last, undisturbed["b"].last)
    assert not any("left" in event for event in events(tmp_path))
    assert_replays(tmp_path, sites, own, min_sites=2)


def test_a_download_from_before_the_first_step_of_the_optimizer_is_used(monkeypatch):
    release, downloads = held_downloads(monkeypatch)
    first = []
    download = []

    def hook(site):
        if site.at("a", 1):
            site.run.start("b")
        if site.at("a", EVERY + 1):
            download.append(downloads.get(timeout=WAIT))
        if site.at("a", 3 * EVERY + 1):
            site.optimizer.param_groups[0]["lr"] = 0.125
            release.set()
            download[0].join(WAIT)
        if site.name == "b" and not first:
            first.append((site.optimizer.param_groups[0]["lr"], len(site.optimizer.state)))

    adam = {"model": WIDE, "optimizer": lambda model: torch.optim.Adam(model.parameters())}
    sites = run_sites("a", hook=hook, outer="average", steps=6 * EVERY, learns=range(EVERY, 100), **adam)
    assert downloads.empty()
    assert first == [(0.125, 2)]  # the biases' moments are small, and are sent again; the matrices' start anew
    assert are_equal(sites.values(), 6 * EVERY)


@pytest.fixture(scope="module")
def checkpoints():
    """Return the last checkpoints of a run in which a stopped after 4 steps, and b after 12."""
    saved = {}

    def hook(site):
        if site.at("a", EVERY) or site.at("b", 3 * EVERY):
            saved[site.name] = site.mixer.state_dict()
            raise Killed

    run_sites("ab", hook=hook, steps=100, min_sites=2)
    return saved


def loading(checkpoint):
    return lambda site: site.mixer.load_state_dict(checkpoint)


def test_a_resumed_run_waits_for_min_sites_and_takes_the_latest_checkpoint(checkpoints, capfd):
    def load_and_start_b_later(site):
        site.mixer.load_state_dict(checkpoints["a"])
        quorum = site.run.meeting.quorum
        reports = []

        def counted(report):
            reports.append(report)
            if len(reports) == 3:
                site.run.start("b")
            return quorum(report)

        site.run.meeting.quorum = counted

    own = {"a": {"before": load_and_start_b_later}, "b": {"before": loading(checkpoints["b"])}}
    sites = run_sites("a", own, steps=4 * EVERY, min_sites=2)
    assert [min(site.weights) for site in sites.values()] == [3 * EVERY + 1] * 2
    said = capfd.readouterr().err
    assert said.count("a waits for 2 sites, to resume") == 1
    assert "b resumes from its checkpoint of step" in said
    assert "gone for good, restart one of the others with a smaller min_sites" in said


def test_one_site_with_a_smaller_min_sites_lets_all_resume(checkpoints):
    own = {name: {"before": loading(saved)} for name, saved in checkpoints.items()}
    own["a"]["min_sites"] = 2
    sites = run_sites("ab", own, steps=4 * EVERY, min_sites=3)
    assert [site.mixer.sites for site in sites.values()] == [["a", "b"]] * 2


@pytest.mark.parametrize("window", [250, 1])
def test_a_site_is_told_when_the_run_went_on_from_an_older_checkpoint(checkpoints, monkeypatch, capfd, window):
    def hook(site):
        if site.at("a", 5 * EVERY):
            site.run.start("b")

    monkeypatch.setattr(joining, "RECENT_LINES", window)
    own = {name: {"before": loading(saved)} for name, saved in checkpoints.items()}
    if window == 1:
        run_sites("a", own, hook=hook, steps=7 * EVERY)
        assert "b replaces its state of step 12, which is too old to be compared" in capfd.readouterr().err
        return
    with pytest.warns(RuntimeWarning, match="the run lacks what b has trained from step 5 up to step 12"):
        run_sites("a", own, hook=hook, steps=7 * EVERY)


def test_the_mean_of_equal_models_has_their_bits():
    means = {}

    def after(site):
        with site.mixer.averaged():
            means[site.name] = vector(site.model.parameters())

    sites = run_sites("abc", outer="average", after=after, steps=EVERY)
    for name, site in sites.items():
        assert_array_equal(means[name], site.last)


def test_a_site_that_fetches_a_finished_run_gets_the_saved_model_and_not_the_slow_weights():
    """After gossip, the callbacks save the averaged model together with the site's own slow weights."""
    finished = run_sites("ab", steps=EVERY)["a"]
    with torch.no_grad():
        for parameter in finished.model.parameters():
            parameter.add_(1.0)
    own = {"a": {"before": loading(finished.mixer.state_dict())}}
    sites = run_sites("ac", own, steps=EVERY)
    assert_array_equal(sites["c"].last, finished.last)


def test_finished_sites_that_start_again_neither_wait_nor_refuse_each_other():
    """Site b comes to the quorum at which a leaves."""
    first = run_sites("ab", steps=EVERY, outer="average")

    def load(site):
        site.mixer.load_state_dict(first[site.name].mixer.state_dict())
        site.mixer._group.state.last_step = EVERY  # as the callbacks set it

    own = {"a": {"after": lambda site: site.run.start("b")}}
    again = run_sites("a", own, before=load, steps=EVERY, outer="average", min_sites=2)
    assert_array_equal(again["b"].last, first["b"].last)


def test_topokit_sites_finds_the_log_in_the_output_folder_of_a_trainer(tmp_path, capsys):
    run_sites("a", steps=EVERY, log=tmp_path / "sites")
    assert main(["sites", str(tmp_path)]) == 0
    assert "a began the run" in capsys.readouterr().out


def test_a_site_notes_what_it_waits_for_until_the_run_begins(tmp_path):
    seen = []

    def look_and_start_b(site):
        quorum = site.run.meeting.quorum

        def looking(report):
            if (notes := read_notes(tmp_path)) and not seen:
                seen.append(notes)
                site.run.start("b")
            return quorum(report)

        site.run.meeting.quorum = looking

    run_sites("a", {"a": {"before": look_and_start_b}}, steps=1, min_sites=2, log=tmp_path)
    assert seen == [{"a": ["a waits for 2 sites"]}]
    assert not list(tmp_path.glob("*.waiting"))


def test_a_refusal_shows_no_frames_of_the_protocol():
    def start_b(site):
        if site.at("a", 1):
            site.run.start("b")

    error = run_sites("a", {"b": {"every": 7}}, failing="b", hook=start_b, steps=EVERY)["b"]
    *_, last_frame, message = traceback.format_exception(error)
    assert "b cannot join" in message
    assert "in __enter__" in last_frame
    assert "".join(traceback.format_exception(error)).count("Traceback") == 1
