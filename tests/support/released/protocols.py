"""Elastic logs and checkpoints of the protocols that no release of `runs.RELEASES` spoke. To store them:

git archive COMMIT | tar -x -C OLD
PYTHONPATH=OLD:OLD/trainer:OLD/cli:tests python -m support.released.protocols COMMIT
"""

import multiprocessing
import os
import sys
import tarfile
import tempfile
from pathlib import Path

from topokit_cli.main import main as topokit_command

from support.released import runs

PROTOCOLS = {"d91614f": 6, "63d21be": 7}  # by the commit that wrote the files
CASES = ["exact", "exact,sparse", "auto,int4,trees"]


def archive_of(commit):
    """Return the name of a commit's files, for `runs.unpack`."""
    return f"elastic-{commit}"


def store_case(name, folder, scratch):
    address = f"127.0.0.1:{runs.free_port()}"
    size = len(runs.ELASTIC[name][1])

    def site(number):
        os.environ.update(RANK=str(number), WORLD_SIZE=str(size))
        runs.store_site(name, folder, scratch, address)

    fork = multiprocessing.get_context("fork").Process
    command = ["-q", "lighthouse", "--heartbeat-timeout", "60", "--bind", address]
    lighthouse = fork(target=topokit_command, args=(command,))
    sites = [fork(target=site, args=(number,)) for number in range(size)]
    for process in (lighthouse, *sites):
        process.start()
    for process in sites:
        process.join()
    lighthouse.kill()
    assert not any(process.exitcode for process in sites), name


def without_owner(member):
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)


def main(commit):
    with tempfile.TemporaryDirectory() as top, tempfile.TemporaryDirectory() as scratch:
        folder = Path(top, "elastic")
        folder.mkdir()
        for name in CASES:
            store_case(name, folder, Path(scratch))
        with tarfile.open(runs.RELEASED / f"{archive_of(commit)}.tar.xz", "w:xz") as archive:
            archive.add(top, ".", filter=without_owner)


if __name__ == "__main__":
    main(sys.argv[1])
