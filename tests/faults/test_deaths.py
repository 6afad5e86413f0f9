"""Real runs of `topokit train --survive` whose ranks are killed or stopped: none hangs, and all reach the accuracy."""

import signal
import time
from statistics import median

import pytest

from topokit import design
from topokit_trainer.runner.folder.stored_run import read_metrics

from support.commands.words import with_options
from support.processes.launched import launched
from support.runner.async_workers import OPTIONS, TARGET, entries, last_step, snapshots, summary_of

pytestmark = [pytest.mark.dist, pytest.mark.slow, pytest.mark.timed, pytest.mark.timeout(240)]


@pytest.mark.parametrize("way", ["killed", "stopped"])
@pytest.mark.parametrize(("graph", "size", "victim"), [("complete", 4, 0), ("ring", 6, 3)])
def test_a_lost_rank_comes_back_and_catches_up(tmp_path, monkeypatch, way, graph, size, victim):
    design("pairwise", size, graph=graph).save(tmp_path / "pairs.json")
    words = (*with_options(OPTIONS, "--eval-every", 25), "--survive", "--steps", 700, "--lr-schedule", "cosine")
    words += ("--acid",) if graph == "ring" else ()
    words += ("--loss", "support.runner.async_workers:loss_that_delays_the_end")  # however fast the machine is
    monkeypatch.setenv("MAY_END", str(tmp_path / "may end"))
    with launched(tmp_path / "run", tmp_path / "pairs.json", size, *words) as run:
        run.until(lambda: last_step(run.folder) >= 300, timeout=120)
        before, begun = last_step(run.folder), time.time()
        if way == "killed":
            for times in (1, 2, 3):  # each time it stays away for longer
                run.until(lambda: victim in run.pids())
                run.send(victim, signal.SIGKILL)
                run.until(lambda times=times: run.kinds(victim).count("restarted") == times)
            run.until(lambda: entries(run.folder, "rejoined", victim), timeout=60)
        else:
            run.send(victim, signal.SIGSTOP)
            run.until(lambda: len(entries(run.folder, "lost", victim)) == size - 1, timeout=20)
            step = last_step(run.folder)
            run.until(lambda: last_step(run.folder) > step, timeout=30)
            run.send(victim, signal.SIGCONT)
            run.until(lambda: len(entries(run.folder, "back", victim)) == size - 1, timeout=20)
        assert last_step(run.folder) > before, "the others did not go on without it"
        assert min(saw["time"] for saw in entries(run.folder, "lost", victim)) - begun < 10
        (tmp_path / "may end").touch()
        status, errors = run.end(timeout=150)
        assert status == 0, errors
        summary, rows = summary_of(run.folder), read_metrics(run.folder)
    kinds = {event["kind"] for event in summary["events"] if event["rank"] == victim}
    assert kinds >= ({"lost", "rejoined"} if way == "killed" else {"lost", "back"})
    assert run.kinds(victim) == ["started", *(["lost", "restarted"] * 3 if way == "killed" else [])]
    assert all(run.kinds(rank) == ["started"] for rank in range(size) if rank != victim)
    assert summary["accuracy"] > TARGET
    assert rows[-1]["living"] == size
    own = {rank: snapshot["accuracy"] for rank, snapshot in snapshots(run.folder).items()}
    assert own[victim] > min(accuracy for rank, accuracy in own.items() if rank != victim) - 0.05
    usual = median(row["consensus_distance"] for row in rows if 200 <= row["step"] <= before)
    assert rows[-1]["consensus_distance"] < 2 * usual, "the one that came back keeps away from the others"
