"""SIGTERM and Ctrl-C save the current step, in one process and on several ranks."""

import asyncio
import signal
import time
from dataclasses import replace
from functools import partial
from signal import SIGINT, SIGKILL, SIGTERM

import numpy as np
import pytest

from topokit import design
from topokit_trainer import TrainConfig, train
from topokit_trainer.runner.folder.stored_run import StoredRun

from support.processes.ranks import mortal_ranks, run_ranks
from support.runner.stopping import data_with_workers, end_a_forked_child, send, terminate_all_processes, train_with

RING = design("ring", 4)
ON_RANKS = [pytest.mark.integration, pytest.mark.dist]


def on_ranks(test):
    for mark in ON_RANKS:
        test = mark(test)
    return test


def settings(folder, **changes):
    return replace(TrainConfig(out=folder / "run", steps=60, batch_size=8, gradients="loop", device="cpu"), **changes)


def saved_steps(config):
    return [int(path.name.removeprefix("step-")) for path in StoredRun(config.out).checkpoints()]


def exit_codes(ranks):
    for process in ranks.processes.values():
        process.join(60)
    return [process.exitcode for process in ranks.processes.values()]


@pytest.mark.parametrize("number", [SIGINT, SIGTERM])
def test_a_handler_of_the_program_stays_in_charge(tmp_path, number):
    heard = []

    def handler(number, _):
        heard.append(number)

    before = signal.signal(number, handler)
    try:
        config = settings(tmp_path, steps=6)
        result = train(RING, config, on_step=lambda step: step == 3 and signal.raise_signal(number))
        assert signal.getsignal(number) is handler
    finally:
        signal.signal(number, before)
    assert heard == [number]
    assert result.final["step"] == 6


def test_ctrl_c_stops_and_saves_inside_asyncio(tmp_path):
    config = settings(tmp_path)

    async def main():
        assert signal.getsignal(SIGINT) is not signal.default_int_handler
        train(RING, config, on_step=lambda step: step == 3 and send(SIGINT))

    before = signal.signal(SIGINT, signal.default_int_handler)  # asyncio replaces only this one
    try:
        with pytest.raises(KeyboardInterrupt, match="after step 3: saved"):
            asyncio.run(main())
    finally:
        signal.signal(SIGINT, before)
    assert saved_steps(config) == [3]


def test_a_run_restores_the_handlers(tmp_path):
    before = signal.getsignal(SIGINT), signal.getsignal(SIGTERM)
    train(RING, settings(tmp_path, steps=2))
    assert (signal.getsignal(SIGINT), signal.getsignal(SIGTERM)) == before
    assert signal.set_wakeup_fd(-1) == -1


def test_a_second_ctrl_c_does_not_wait_for_the_step(tmp_path):
    config = settings(tmp_path)
    with pytest.raises(KeyboardInterrupt):
        train(RING, config, on_step=lambda step: send(SIGINT, SIGINT, pause=0.2))
    assert saved_steps(config) == []


@pytest.mark.parametrize("variable", ["TORCHELASTIC_RESTART_COUNT", "OMPI_COMM_WORLD_RANK", "PMI_RANK"])
def test_a_signal_that_a_launcher_forwards_is_not_a_second_one(tmp_path, monkeypatch, variable):
    monkeypatch.setenv(variable, "0")
    monkeypatch.setattr("topokit_trainer.runner.ranks.signals.FORWARDED_REPEAT_SECONDS", 600)  # for a busy machine
    config = settings(tmp_path)
    with pytest.raises(KeyboardInterrupt):
        train(RING, config, on_step=lambda step: send(SIGINT, SIGINT, pause=0.2))
    assert saved_steps(config) == [1]


@on_ranks
@pytest.mark.parametrize(
    ("schedule", "size", "signalled", "changes"),
    [
        (RING, 1, [0], {}),
        (RING, 4, [2], {"momentum": 0.9}),
        (RING, 2, [0, 1], {"order": "awc", "local_steps": 4}),
        (RING, 3, [0, 1, 2], {"on_failure": "reweight"}),
        (design("teleportation", 4, active=1), 4, [3], {}),
    ],
    ids=["one process", "one of four ranks", "in a round", "reweight", "idle ranks"],
)
def test_a_terminated_run_ends_like_one_without_a_break(tmp_path, schedule, size, signalled, changes):
    config = settings(tmp_path, **changes)
    actions = {(rank, 5): partial(send, SIGTERM) for rank in signalled}
    with mortal_ranks(train_with, size, schedule, config, actions, tmp_path / "log") as ranks:
        assert exit_codes(ranks) == [-SIGTERM] * size
    (step,) = saved_steps(config)
    assert step == 5 if size == 1 else 5 <= step < config.steps
    assert (
        tmp_path / "log"
    ).read_text() == f"note: terminated after step {step}: saved; repeat the command to resume\n"
    resumed = run_ranks(train_with, size, schedule, config, {})[0]
    unbroken = run_ranks(train_with, size, schedule, replace(config, out=None), {})[0]
    np.testing.assert_array_equal(resumed, unbroken)


@on_ranks
def test_ctrl_c_saves_on_several_ranks(tmp_path):
    config = settings(tmp_path)
    texts = run_ranks(train_with, 2, RING, config, {(1, 5): partial(send, SIGINT)})
    (step,) = saved_steps(config)
    assert texts == [f"after step {step}: saved; repeat the command to resume"] * 2


@on_ranks
def test_a_second_sigterm_does_not_wait_for_the_step(tmp_path):
    config = settings(tmp_path)
    actions = {(0, 5): partial(send, SIGTERM, SIGTERM, pause=0.5, then_sleep=600)}
    with mortal_ranks(train_with, 1, RING, config, actions) as ranks:
        assert exit_codes(ranks) == [128 + SIGTERM]
    assert saved_steps(config) == []


@on_ranks
def test_the_survivor_of_a_dead_rank_does_not_wait_for_its_step(tmp_path):
    config = settings(tmp_path, checkpoint_every=4)
    actions = {(0, 5): partial(send, SIGTERM, then_sleep=600), (1, 5): partial(send, SIGKILL)}
    with mortal_ranks(train_with, 2, RING, config, actions) as ranks:
        assert exit_codes(ranks) == [128 + SIGTERM, -SIGKILL]
    assert saved_steps(config) == [4]


@on_ranks
def test_with_reweight_the_others_continue_without_a_terminated_rank(tmp_path):
    config = settings(tmp_path, on_failure="reweight", lost_after=20)
    with mortal_ranks(train_with, 3, RING, config, {(1, 5): partial(send, SIGTERM)}) as ranks:
        ranks.results(0, 2)
        assert exit_codes(ranks)[1] in (128 + SIGTERM, -SIGTERM)
    assert [lost["ranks"] for lost in StoredRun(config.out).summary()["lost"]] == [[1]]


@on_ranks
def test_the_workers_of_a_loader_outlive_the_signal(tmp_path):
    config = settings(tmp_path, order="awc", local_steps=20)  # the round needs further batches
    with mortal_ranks(train_with, 1, RING, config, {(0, 2): terminate_all_processes}, None, data_with_workers) as ranks:
        assert exit_codes(ranks) == [-SIGTERM]
    assert saved_steps(config) == [20]


@on_ranks
def test_a_forked_child_can_be_terminated_without_stopping_the_run(tmp_path):
    config = settings(tmp_path, steps=6)
    run_ranks(train_with, 1, RING, config, {(0, 2): end_a_forked_child})
    assert StoredRun(config.out).is_finished


@on_ranks
def test_ranks_on_a_real_clock_save_and_end_as_terminated(tmp_path):
    config = settings(tmp_path, algorithm="async-gossip", steps=10**6, eval_every=20)
    with mortal_ranks(train, 2, design("pairwise", 2), config) as ranks:
        deadline = time.monotonic() + 120
        while len(StoredRun(config.out).metrics()) < 2 and time.monotonic() < deadline:
            time.sleep(0.05)
        for rank in range(2):
            ranks.signal(rank, SIGTERM)
        assert exit_codes(ranks) == [-SIGTERM] * 2
    assert len(list(config.out.glob("marks/stopped/rank-*.pt"))) == 2
