"""Sites and mixers that an earlier release started with the name ``matcha`` resume with that name."""

from unittest import mock

import numpy as np
import pytest

from topokit import design
from topokit_trainer.compat.released_schedules import as_designed_by_old_release
from topokit_trainer.elastic import site_group
from topokit_trainer.elastic.routing import schedules
from topokit_trainer.mixer.state_keys import unpacked

from support.elastic.threads import EVERY, assert_replays, run_sites
from support.gossip.released_workers import resume_by_name
from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration

RELEASED = "sha256:1c0a38b725c11f4932495bedb90c8b379bbeb29e3131a22e52bf2bc7f7a986f6"  # of matcha on 6 nodes


def as_topokit_0_17(*arguments, **options):
    def old_schedule_of(topology, sites):
        return as_designed_by_old_release(design(topology, sites))

    with mock.patch.object(schedules, "schedule_of", old_schedule_of), mock.patch.object(site_group, "PROTOCOL", 9):
        return run_sites(*arguments, topology="matcha", **options)


def checkpoint_of(site):
    return unpacked(site.mixer.state_dict(), "history")


def schedule_on_six_sites(site):
    return site.mixer._group._schedules._gossip_schedule(6).content_hash


def test_new_sites_use_the_matchings_of_today():
    site = run_sites("a", topology="matcha", steps=1)["a"]
    assert schedule_on_six_sites(site) == design("matcha", 6).content_hash != RELEASED
    assert checkpoint_of(site)["schedules"] == []


def test_sites_keep_their_matchings_and_pass_them_to_joiners_and_checkpoints():
    old = checkpoint_of(as_topokit_0_17("a", steps=EVERY)["a"]) | {"version": 1}
    del old["schedules"]
    resuming = {"a": {"before": lambda site: site.mixer.load_state_dict(old)}}
    sites = run_sites("abcdef", resuming, topology="matcha", steps=4 * EVERY)
    expected = as_topokit_0_17("abcdef", resuming, steps=4 * EVERY)
    for name, site in sites.items():
        assert schedule_on_six_sites(site) == RELEASED
        np.testing.assert_array_equal(site.last, expected[name].last)
    new = sites["f"].mixer.state_dict()
    again = run_sites("a", topology="matcha", before=lambda site: site.mixer.load_state_dict(new))
    assert schedule_on_six_sites(again["a"]) == RELEASED


@pytest.mark.slow
def test_an_old_log_replays_with_its_matchings(tmp_path):
    assert_replays(tmp_path, as_topokit_0_17("abcdef", log=tmp_path), topology="matcha")


@pytest.mark.dist
def test_a_mixer_keeps_its_matchings():
    assert run_ranks(resume_by_name, 6) == [{RELEASED}] * 6
