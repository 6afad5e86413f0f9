"""A private Slurm cluster for tests, with the nodes n1 and n2, on which Open MPI and MPICH work too.

The cluster has its own processes, mounts and network, and reaches nothing outside. Each node is a network namespace
with its own host name and loopback interface. The nodes pretend to have 16 CPUs and four GPUs. To use the cluster,
import the fixture `slurm` into a file of tests that are marked ``slow``.
"""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT
from tempfile import TemporaryDirectory

import pytest

from support.processes.hosts import namespaces_allowed
from support.processes.launched import environment

PROGRAMS = ("slurmctld", "slurmd", "srun", "sbatch", "munged", "mungekey", "unshare", "nsenter")
START_SECONDS = 90

HOSTS = """\
127.0.0.1 localhost
10.77.0.100 login
10.77.0.1 n1
10.77.0.2 n2
"""

SLURM_CONF = """\
ClusterName=tests
SlurmctldHost=login
SlurmUser=root
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/controller.pid
SlurmdPidFile={folder}/%n.pid
MailProg=/bin/true
# No cgroups, so that the cluster changes nothing outside its namespaces. Like cgroups, pgid kills the rest of a step
# when its task has ended.
ProctrackType=proctrack/pgid
TaskPlugin=task/none
# Jobs share the nodes, and start without delay.
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=batch_sched_delay=0,sched_interval=1
MessageTimeout=60
# Believe the following lines, and not the hardware.
SlurmdParameters=config_overrides
GresTypes=gpu
NodeName=n[1-2] CPUs=16 Gres=gpu:4
PartitionName=tests Nodes=n[1-2] Default=YES
"""

# The first process of the cluster. When its standard input closes, it exits, and Linux kills all the others.
BOOT = """\
set -e
hostname login
mount --bind hosts /etc/hosts
mkdir -p /run/netns state
mount -t tmpfs none /run/netns
ip link set lo up
ip link add switch up type bridge
ip address add 10.77.0.100/24 dev switch
mungekey --create --keyfile "$PWD/munge.key"
munged --force --socket "$PWD/munge.socket" --key-file "$PWD/munge.key" --pid-file "$PWD/munge.pid" \\
    --seed-file "$PWD/munge.seed" --log-file "$PWD/munge.log"
for number in 0 1 2 3; do mknod gpu$number c 1 3; done  # like /dev/null
slurmctld -D &
for number in 1 2; do
    node=n$number
    ip netns add $node
    ip link add $node up master switch type veth peer name eth0 netns $node
    ip -n $node address add 10.77.0.$number/24 dev eth0
    ip -n $node link set eth0 up
    ip -n $node link set lo up
    mkdir spool-$node
    nsenter --net=/run/netns/$node unshare --uts sh -c "hostname $node; exec slurmd -D" &
done
touch booted
read -r
"""


class Slurm:
    """Runs shell commands on the cluster's login node. There, ``python`` and ``torchrun`` use this checkout."""

    def __init__(self, folder: Path, first_process: int) -> None:
        self.folder = folder
        self._first_process = first_process

    def start(self, command: str, cwd: Path) -> subprocess.Popen[str]:
        """Start a command of bash. Its standard output includes its standard error."""
        enter = ["nsenter", f"--target={self._first_process}", "--net", "--mount", "--uts", "--pid"]
        words = [*enter, "env", f"--chdir={cwd}", "bash", "-c", command]
        return subprocess.Popen(
            words, env=_variables(self.folder), stdin=DEVNULL, stdout=PIPE, stderr=STDOUT, text=True
        )

    def run(self, command: str, cwd: Path, *, check: bool = True, timeout: float = 240) -> str:
        """Run a command of bash, and return all that it prints. `check` says whether it must succeed or fail."""
        with self.start(command, cwd) as process:
            try:
                output, _ = process.communicate(timeout=timeout)
            finally:
                process.kill()
        assert (process.returncode == 0) == check, f"`{command}` ended with {process.returncode}:\n{output}"
        return output


def _variables(folder: Path) -> dict[str, str]:
    """Return the cluster's environment, without the variables of a real cluster on which the tests may run."""
    foreign = ("SLURM", "SBATCH", "SRUN", "OMPI", "PMI", "GLOO_SOCKET_IFNAME")
    variables = {name: value for name, value in environment().items() if not name.startswith(foreign)}
    return variables | {
        "SLURM_CONF": str(folder / "slurm.conf"),
        "PATH": os.pathsep.join([str(folder / "bin"), os.environ["PATH"]]),
        "OMPI_ALLOW_RUN_AS_ROOT": "1",
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
        "OMPI_MCA_rmaps_base_oversubscribe": "1",
    }


def _write_configuration(folder: Path) -> None:
    folder.chmod(0o755)  # munged refuses a socket that not all users can reach
    (folder / "hosts").write_text(HOSTS)
    (folder / "slurm.conf").write_text(SLURM_CONF.format(folder=folder))
    (folder / "gres.conf").write_text(f"Name=gpu File={folder}/gpu[0-3]\n")
    (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # with version 2, slurmd would need systemd
    (folder / "bin").mkdir()
    for name, words in {"python": "", "torchrun": "-m torch.distributed.run", "topokit": "-m topokit_cli"}.items():
        program = folder / "bin" / name
        program.write_text(f'#!/bin/sh\nexec "{sys.executable}" {words} "$@"\n')
        program.chmod(0o755)


@contextmanager
def private_slurm() -> Iterator[Slurm]:
    """Start a cluster. No process of it outlives the block."""
    with TemporaryDirectory() as name, open(Path(name, "log"), "w") as log:
        folder = Path(name)
        _write_configuration(folder)
        isolate = ["unshare", "--net", "--uts", "--pid", "--mount-proc", "--fork", "--kill-child"]
        words = [*isolate, "bash", "-c", BOOT]
        with subprocess.Popen(words, cwd=folder, env=_variables(folder), stdin=PIPE, stdout=log, stderr=log) as boot:
            yield _wait_until_idle(folder, boot)


def _wait_until_idle(folder: Path, boot: subprocess.Popen[bytes]) -> Slurm:
    deadline = time.monotonic() + START_SECONDS
    while boot.poll() is None and time.monotonic() < deadline:
        time.sleep(0.5)
        if (folder / "booted").exists():
            cluster = Slurm(folder, int(Path(f"/proc/{boot.pid}/task/{boot.pid}/children").read_text()))
            if cluster.run("sinfo --noheader --format='%D %t' || true", folder).strip() == "2 idle":
                return cluster
    raise AssertionError(f"Slurm did not start:\n{(folder / 'log').read_text()}")


@pytest.fixture(scope="module")
def slurm() -> Iterator[Slurm]:
    """Give the tests of a file one cluster, or skip them."""
    if missing := [program for program in PROGRAMS if not shutil.which(program)]:
        pytest.skip(f"needs {', '.join(missing)}, from Debian's slurm-wlm and munge")
    if not namespaces_allowed():
        pytest.skip("this machine or user may not make network namespaces")
    with private_slurm() as cluster:
        yield cluster
