"""Cores that a process may use, and the limit on threads."""

import os
import sys
from unittest.mock import Mock

import pytest

from topokit.system import threads
from topokit.system.threads import let_idle_threads_sleep, limit_blas_threads, usable_cores

V1 = ("cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us")


@pytest.mark.parametrize(
    ("files", "cores"),
    [
        ({}, 8),
        ({"cpu.max": "max 100000"}, 8),
        ({"cpu.max": "150000 100000"}, 2),
        ({"cpu.max": "10000 100000"}, 1),
        (dict(zip(V1, ("250000", "100000"), strict=True)), 3),
        (dict(zip(V1, ("-1", "100000"), strict=True)), 8),
    ],
)
def test_usable_cores_respects_quotas_and_affinity(monkeypatch, tmp_path, files, cores):
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: set(range(8)), raising=False)
    monkeypatch.setattr(threads, "CGROUP_ROOT", tmp_path)
    (tmp_path / "cpu").mkdir()
    for name, content in files.items():
        (tmp_path / name).write_text(f"{content}\n")
    assert usable_cores() == cores


@pytest.mark.parametrize(("cpus", "cores"), [("3", 3), ("64", 8), ("", 8)])
def test_usable_cores_respects_the_cpus_of_a_slurm_task(monkeypatch, tmp_path, cpus, cores):
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: set(range(8)), raising=False)
    monkeypatch.setattr(threads, "CGROUP_ROOT", tmp_path)
    monkeypatch.setenv("SLURM_CPUS_PER_TASK", cpus)
    assert usable_cores() == cores


@pytest.mark.parametrize("own", [{}, {"OMP_WAIT_POLICY": "ACTIVE"}, {"GOMP_SPINCOUNT": "3000"}])
def test_idle_threads_sleep_unless_the_user_has_chosen(monkeypatch, own):
    monkeypatch.setattr(os, "environ", dict(own))
    let_idle_threads_sleep()
    assert os.environ == (own or {"OMP_WAIT_POLICY": "PASSIVE"})


def test_libraries_are_looked_for_again_only_after_an_import(monkeypatch):
    controller = Mock(wraps=threads.ThreadpoolController)
    with limit_blas_threads(1), limit_blas_threads(1):  # the first search may import modules itself
        monkeypatch.setattr(threads, "ThreadpoolController", controller)
        with limit_blas_threads(1):
            controller.assert_not_called()
        monkeypatch.setitem(sys.modules, "another_library", os)
        with limit_blas_threads(1):
            controller.assert_called_once()
