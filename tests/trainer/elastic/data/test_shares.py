"""Shares of the data with prefetching, gradient accumulation and streams: every sample counts once per epoch."""

import random
from collections import Counter, deque
from contextlib import suppress
from itertools import islice
from unittest import mock

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler

from topokit.errors import InputError
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.data.loaders import StreamSource
from topokit_trainer.elastic.quorum.reports import SiteReport
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.elastic.site.shares import Shares
from topokit_trainer.mixer.sampling import IndexedLoader

from support.elastic import threads
from support.elastic.threads import Killed, run_sites, set_gradients

pytestmark = pytest.mark.integration

SAMPLES = 1000
STEPS = 24


class Stream(IterableDataset):
    def __init__(self, samples=SAMPLES, first=0):
        self.numbers = range(first, samples)

    def __iter__(self):
        return iter(self.numbers)


class Doubling(DataLoader):
    def __iter__(self):
        return (2 * batch for batch in super().__iter__())


def prefetching(batches, depth=7):
    """Stay ahead as the workers of a DataLoader do, by more than a round."""
    batches = iter(batches)
    ahead = deque(islice(batches, depth))
    while ahead:
        ahead.extend(islice(batches, 1))
        yield ahead.popleft()


def alone():
    return ElasticMixer(torch.nn.Linear(1, 1), "tree-packing", state=[], site="a", every=4)


def seen_alone(batches_of, accumulation=1):
    seen = []
    with alone() as mixer:
        for number, batch in enumerate(batches_of(mixer), 1):
            seen.append(torch.as_tensor(batch).tolist())
            if number % accumulation == 0:
                mixer.mix()
    assert mixer.step == 10
    return seen


@pytest.mark.filterwarnings("ignore:.*(fork|worker processes)")
def test_workers_change_no_batch():
    def sampled(mixer, **options):
        return DataLoader(range(30), batch_sampler=mixer.batches(30, 2, steps=10, accumulation=2), **options)

    def wrapped(mixer, **options):
        return mixer.loader(DataLoader(range(30), batch_size=2, shuffle=True, **options), steps=10)

    workers = {"num_workers": 2, "persistent_workers": True}
    plain = seen_alone(sampled, 2)
    assert sorted(np.ravel(plain[:15])) == list(range(30))
    assert seen_alone(lambda mixer: sampled(mixer, **workers), 2) == plain
    assert seen_alone(lambda mixer: wrapped(mixer, **workers), 2) == plain


@pytest.mark.parametrize("data", [range(8), Stream(8)])
def test_data_that_is_not_shuffled_keeps_its_order_and_begins_again(data):
    seen = seen_alone(lambda mixer: mixer.loader(DataLoader(data, batch_size=2), steps=10))
    assert np.ravel(seen).tolist() == [number % 8 for number in range(20)]


@pytest.mark.parametrize(("declared", "actual"), [(1, 2), (2, 1)])
def test_a_wrong_accumulation_is_refused(declared, actual):
    with pytest.raises(InputError, match=f"do not match accumulation={declared}"):
        seen_alone(lambda mixer: mixer.batches(30, 2, steps=10, accumulation=declared), actual)


@pytest.mark.parametrize(
    ("loader", "said"),
    [
        (DataLoader(range(4), sampler=WeightedRandomSampler([1] * 4, 4)), "sampler WeightedRandomSampler"),
        (DataLoader(range(4), batch_sampler=[[0, 1]]), "sampler list"),
        (DataLoader(range(4), batch_size=None), "batch_size=None"),
        (Doubling(range(4)), "__iter__ of Doubling"),
        (DataLoader(Stream(0)), "has no batch"),
        (DataLoader([]), "is empty"),
        ([1, 2], "not of a list"),
    ],
)
def test_what_cannot_be_shared_is_refused(loader, said):
    with pytest.raises(InputError, match=said):
        seen_alone(lambda mixer: mixer.loader(loader, steps=10))


@pytest.mark.parametrize("seed", range(5))
def test_prefetched_batches_stay_with_their_site(seed):
    generator = np.random.default_rng(seed)
    shares = Shares()
    prefetched = {}
    used = []
    for _ in range(40):
        reports = []
        for site in [site for site in "abcd" if site == "a" or generator.random() < 0.8]:
            if site not in shares.dealt:
                prefetched[site] = []
                reports.append(SiteReport(site=site, replica=site, head=site))
                continue
            count = int(generator.integers(0, 9))
            ahead = int(generator.integers(0, 12))
            queue = [shares.batch(site, place) for place in range(30)]
            assert queue[: len(prefetched[site])] == prefetched[site]
            used += queue[:count]
            prefetched[site] = queue[count : count + ahead]
            counts = {"used_batches": count, "prefetched_batches": ahead}
            heard = {"message": dict.fromkeys("abcd", True)}
            reports.append(SiteReport(site=site, replica=site, head="run", quorums=1, fetched=heard, **counts))
        shares.deal(Quorum(reports))
        shares.unshared.clear()  # every result has arrived
    waiting = [*shares.returned, *(batch for queue in shares.dealt.values() for batch in queue)]
    assert len(used) > 200
    assert sorted(used + waiting) == list(range(shares.fresh))


def train_on_batches(site):
    """Replace the loop of a test site: `batches` and `accumulation` are set by its `before`."""
    site._calls["before"](site)
    site.seen = {}
    with suppress(Killed), site.mixer:
        step = []
        for batch in site.batches(site.mixer):
            step.append(torch.as_tensor(batch).tolist())
            if len(step) == site.accumulation:
                site._calls["hook"](site)
                site.seen[site.step] = np.ravel(step).tolist()
                step = []
                set_gradients(site.model, site.name, site.step)
                site.optimizer.step()
                site.mixer.mix()


def run_on(batches, hook, names="ab", accumulation=None, **options):
    def before(site):
        site.accumulation = (accumulation or {}).get(site.name, 1)
        site.batches = lambda mixer: batches(mixer, site.accumulation)

    loader_of = IndexedLoader.of
    with (
        mock.patch.object(threads.Site, "train", train_on_batches),
        mock.patch.object(IndexedLoader, "of", lambda *given: prefetching(loader_of(*given))),
    ):
        return run_sites(names, before=before, hook=hook, topology="tree-packing", **options)


def by_indices(mixer, accumulation):
    return prefetching(mixer.batches(SAMPLES, 2, steps=STEPS, accumulation=accumulation))


def by_loader(mixer, _):
    return mixer.loader(DataLoader(range(SAMPLES), batch_size=2, shuffle=True), steps=STEPS)


def by_stream(mixer, _):
    return mixer.loader(DataLoader(Stream(), batch_size=2), steps=STEPS)


def assert_once_and_without_gap(sites, lost):
    """Check the samples of all steps but the `lost` ones, which must have been repeated."""
    kept = [x for name, site in sites.items() for step, xs in site.seen.items() if (name, step) not in lost for x in xs]
    assert max(Counter(kept).values()) == 1
    return set(kept)


@pytest.mark.parametrize("batches", [by_indices, by_loader, by_stream])
def test_each_sample_counts_once_while_sites_come_and_go(batches):
    def hook(site):
        if site.at("a", 2):
            site.run.start("c")
        if site.at("b", 10):
            raise Killed

    sites = run_on(batches, hook, accumulation={"a": 2})
    kept = assert_once_and_without_gap(sites, lost={("b", 8), ("b", 9)})
    assert {*sites["b"].seen[8], *sites["b"].seen[9]} <= kept
    order = range(SAMPLES) if batches is by_stream else np.random.RandomState(0).permutation(SAMPLES)
    assert set(order[: len(kept) // 2]) <= kept
    assert list(sites["c"].seen) == list(range(4, STEPS))
    np.testing.assert_array_equal(sites["a"].last, sites["c"].last)


def fall_behind(site):
    """Site b loses its second round, as if it had missed a quorum."""
    if site.at("b", 5):
        site.mixer._group.participant.head = "another"
        site.mixer._state.history = []


@pytest.mark.parametrize("batches", [by_loader, by_stream])
def test_a_site_that_rejoins_drops_what_it_has_prefetched(batches):
    sites = run_on(batches, fall_behind)
    kept = assert_once_and_without_gap(sites, lost={("b", step) for step in range(4, 8)})
    assert {x for step in range(4, 8) for x in sites["b"].seen[step]} <= kept


def test_a_batch_sampler_cannot_drop_them_and_says_so():
    with pytest.warns(RuntimeWarning, match="still holds 7 prefetched batches"):
        run_on(by_indices, fall_behind)


def test_batches_that_were_prefetched_beyond_the_end_change_nothing():
    sites = run_on(by_indices, lambda _: None, own={"b": {"seconds": 1e-9}})
    assert STEPS in sites["b"].seen
    assert sites["b"].step == STEPS
    np.testing.assert_array_equal(sites["a"].last, sites["b"].last)


def test_a_site_with_another_stream_is_refused():
    def batches(mixer, _):
        return mixer.loader(DataLoader(Stream(first=int(mixer.site == "c"))), steps=STEPS)

    sites = run_on(batches, lambda site: site.at("a", 2) and site.run.start("c"), failing="c")
    assert "first batch has the hash" in str(sites["c"])


@pytest.mark.parametrize("library", [random, np.random])
def test_the_order_of_a_stream_does_not_depend_on_the_scripts_random_numbers(library):
    class Sampled(IterableDataset):
        def __iter__(self):
            while True:
                yield library.random()

    def batches(mixer, seed):
        library.seed(0)
        for batch in mixer.loader(DataLoader(Sampled()), steps=10):
            library.seed(seed)  # as a Trainer does when it resumes
            yield batch

    first = seen_alone(lambda mixer: batches(mixer, 1))
    assert seen_alone(lambda mixer: batches(mixer, 2)) == first
    assert len(set(np.ravel(first))) == 10


def test_a_joiner_does_not_keep_the_stream_that_one_site_has_trained_alone():
    kept = []
    read_batch = StreamSource._batch

    def counting(source, *arguments):
        batch = read_batch(source, *arguments)
        kept.append(len(source._skipped))
        return batch

    with mock.patch.object(StreamSource, "_batch", counting):
        sites = run_on(by_stream, lambda site: site.at("a", 18) and site.run.start("b"), names="a")
    assert list(sites["b"].seen) == list(range(20, STEPS))
    assert max(kept) <= 2 * threads.EVERY
    assert assert_once_and_without_gap(sites, lost=set()) == set(range(2 * (STEPS + 4)))
