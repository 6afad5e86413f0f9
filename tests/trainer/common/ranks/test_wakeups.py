"""A sleeping rank looks up regularly, without calls to the store that expire."""

from datetime import timedelta

import pytest
import torch.distributed as dist

from topokit_trainer.common.ranks.run_store import Wakeups

pytestmark = pytest.mark.integration


@pytest.fixture(params=["tcp", "file"])
def store(request, tmp_path):
    if request.param == "file":
        return dist.FileStore(str(tmp_path / "store"))
    return dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=20))


def test_a_long_wait_is_quiet_and_ignores_other_runs(store, capfd):
    sleeper, waker, stranger = (Wakeups(dist.PrefixStore(run, store)) for run in "aab")
    stranger.notify("turn")
    checks = []

    def check():
        checks.append(None)
        if len(checks) == 5:
            waker.notify("turn")

    capfd.readouterr()
    sleeper.wait("turn", check, 0.01)
    assert len(checks) >= 5
    assert capfd.readouterr().err == ""


def test_an_error_of_the_check_ends_the_wait(store):
    with pytest.raises(ZeroDivisionError):
        Wakeups(store).wait("never", lambda: 1 / 0, 0.05)
