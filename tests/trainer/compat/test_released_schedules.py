"""Sites and mixers that topokit 0.4 started with the name ``matcha`` resume with that name."""

import pytest

from topokit_trainer.elastic.routing.schedules import schedule_of

from support.gossip.released_workers import resume_by_name
from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration

RELEASED = "sha256:1c0a38b725c11f4932495bedb90c8b379bbeb29e3131a22e52bf2bc7f7a986f6"  # of matcha on 6 nodes


def test_sites_keep_their_matchings():
    assert schedule_of("matcha", 6).content_hash == RELEASED


@pytest.mark.dist
def test_a_mixer_keeps_its_matchings():
    assert run_ranks(resume_by_name, 6) == [{RELEASED}] * 6
