"""Runs that topokit 0.4 started with the name ``matcha`` resume with that name."""

from dataclasses import replace

import pytest

from topokit import design
from topokit.errors import InputWarning
from topokit_cli.main import main
from topokit_trainer import Trainer
from topokit_trainer.common.released_schedules import as_designed_by_old_release
from topokit_trainer.elastic.routing.schedules import schedule_of

from support.cases.problems import blobs, linear, settings
from support.gossip.released_workers import resume_by_name
from support.processes.ranks import run_ranks
from support.released.older import as_older_release, older_schedule

pytestmark = pytest.mark.integration

RELEASED = "sha256:1c0a38b725c11f4932495bedb90c8b379bbeb29e3131a22e52bf2bc7f7a986f6"  # of matcha on 6 nodes


def test_a_run_folder_keeps_its_matchings(tmp_path):
    schedule = design("matcha", 6)
    config = settings(steps=2, checkpoint_every=2, out=tmp_path)
    Trainer(older_schedule(as_designed_by_old_release(schedule)), config, model=linear, data=blobs()).run()
    as_older_release(tmp_path)
    with pytest.warns(InputWarning, match="older release"):
        resumed = Trainer(schedule, replace(config, steps=4), model=linear, data=blobs())
    assert resumed.progress.step == 2
    assert resumed.schedule.content_hash == RELEASED != schedule.content_hash


def test_a_sweep_recognizes_its_finished_runs(tmp_path, capsys):
    file = tmp_path / "matcha.json"
    older_schedule(as_designed_by_old_release(design("matcha", 6))).save(file)
    options = ["-n", "6", "--steps", "1", "--seed", "0,1", "--gradients", "loop", "--out", str(tmp_path / "runs")]
    assert main(["train", str(file), *options]) == 0
    as_older_release(tmp_path)
    assert main(["train", "matcha", *options]) == 0
    assert capsys.readouterr().err.count("skipped:") == 2


def test_sites_keep_their_matchings():
    assert schedule_of("matcha", 6).content_hash == RELEASED


@pytest.mark.dist
def test_a_mixer_keeps_its_matchings():
    assert run_ranks(resume_by_name, 6) == [{RELEASED}] * 6
