"""Memory that ranks of one host share: who sees it, that it is reserved, and what limits it."""

import os

import numpy as np
import pytest

from topokit.system import free_memory as limits
from topokit_trainer.common.transport import shared_memory
from topokit_trainer.common.transport.shared_memory import (
    SharedBlock,
    _create_memory_file,
    _open_peer_file,
    _shared_file_bytes,
    _try_reserve_memory,
)

from support.gossip.workers import gossip_in_containers, start_of
from support.processes.ranks import run_ranks

SIZE = 100_000


@pytest.mark.dist
def test_ranks_that_do_not_see_one_another_send_messages():
    found = run_ranks(gossip_in_containers, 4, [3])
    assert [set(peers) for _, peers in found] == [{1, 2}, {0, 2}, {0, 1}, set()]
    expected = np.mean([start_of(rank) for rank in range(4)], axis=0)
    np.testing.assert_allclose([x for x, _ in found], [expected] * 4, rtol=0, atol=1e-15)


def test_anonymous_memory_is_opened_through_its_owners_descriptors(monkeypatch, tmp_path):
    file = _create_memory_file("topokit-test")
    assert _try_reserve_memory(file, _shared_file_bytes(SIZE))
    assert os.fstat(file).st_nlink == 0, "something would stay behind"
    assert os.fstat(file).st_blocks * 512 >= _shared_file_bytes(SIZE), "a write could end the process"
    own, place = SharedBlock(file, SIZE), f"{os.getpid()}/fd/{file}"
    other = SharedBlock(_open_peer_file(place, "topokit-test"), SIZE)
    own.slots[1][:] = 7
    assert (other.slots[1] == 7).all()
    with pytest.raises(OSError, match="fd"):  # another container has another process of that number
        _open_peer_file(place, "topokit-other")
    monkeypatch.setattr(shared_memory, "PROC_FOLDER", tmp_path)
    with pytest.raises(OSError, match="fd"):
        _open_peer_file(place, "topokit-test")


@pytest.mark.parametrize("version", [1, 2])
def test_memory_is_limited_by_every_control_group_above(monkeypatch, tmp_path, version):
    free, used, cache = 900, 700, 200
    root = tmp_path / "groups"
    inner = root / ("memory/a/b" if version == 1 else "a/b")
    inner.mkdir(parents=True)
    limit, use = ("limit_in_bytes", "usage_in_bytes") if version == 1 else ("max", "current")
    for folder, most in ((inner, "max" if version == 2 else str(1 << 60)), (inner.parent, str(used + 100))):
        (folder / f"memory.{limit}").write_text(most + "\n")
        (folder / f"memory.{use}").write_text(f"{used}\n")
        name = "total_inactive_file" if version == 1 else "inactive_file"
        (folder / "memory.stat").write_text(f"anon 5\n{name} {cache}\n")
    for name, text in {
        "MEMINFO": f"MemTotal:    5000 kB\nMemAvailable:    {free} kB\n",
        "OWN_CGROUPS_FILE": "5:cpu:/a\n4:memory:/a/b\n" if version == 1 else "0::/a/b\n",
    }.items():
        (tmp_path / name).write_text(text)
        monkeypatch.setattr(limits, name, tmp_path / name)
    monkeypatch.setattr(limits, "CGROUP_ROOT", tmp_path / "none")
    assert limits.free_memory() == free * 1024
    monkeypatch.setattr(limits, "CGROUP_ROOT", root)
    assert limits.free_memory() == 100 + cache
    monkeypatch.setattr(limits, "MEMINFO", tmp_path / "none")
    assert limits.free_memory() == 0
