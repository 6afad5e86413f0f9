"""The sockets at which processes listen, as Linux lists them."""

import os
import struct
import subprocess
import tempfile
import time
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from support.processes.launched import environment

LISTENING = {"tcp": "0A", "tcp6": "0A", "udp": "07", "udp6": "07"}  # the state of a socket that anybody can send to
ADDRESS = "10.77.0.1"
# As on most clusters, the host's name resolves to an address that is not on loopback.
NEW_MACHINE = f"""
ip link set lo up && ip link add outer type veth peer name other && ip address add {ADDRESS}/24 dev outer &&
ip link set outer up && ip link set other up && hostname {ADDRESS} && echo ready && exec "$@" >&2
"""


def listeners(process="self"):
    """Return the protocol, the address and the port of each listening socket in a process's network, by its inode."""
    found = {}
    for table, state in LISTENING.items():
        with suppress(OSError):  # the process has ended, or the machine has no IPv6
            for line in Path(f"/proc/{process}/net/{table}").read_text().splitlines()[1:]:
                columns = line.split()
                host, port = columns[1].split(":")
                words = [int(host[start : start + 8], 16) for start in range(0, len(host), 8)]
                address = ip_address(struct.pack(f"={len(words)}I", *words))
                if columns[3] == state:
                    found[columns[9]] = (table[:3], str(address), int(port, 16))
    return found


def own_listeners():
    """Return the protocol, the address and the port of each socket at which this process listens."""
    targets = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            targets.add(os.readlink(descriptor))
    return {listener for inode, listener in listeners().items() if f"socket:[{inode}]" in targets}


def listeners_of_command(*words, cwd, timeout=250):
    """Run a command on a machine of its own, and return the protocol and address of each listening socket."""
    variables = environment()
    del variables["GLOO_SOCKET_IFNAME"]
    command = ["unshare", "--net", "--uts", "sh", "-c", NEW_MACHINE, "sh", *map(str, words)]
    deadline = time.monotonic() + timeout
    seen = set()
    with (
        tempfile.TemporaryFile("w+") as output,
        subprocess.Popen(command, cwd=cwd, env=variables, stdout=subprocess.PIPE, stderr=output) as process,
    ):
        process.stdout.readline()  # until then, the process may still be in this machine's network
        while process.poll() is None and time.monotonic() < deadline:
            seen.update(listeners(process.pid).values())
            time.sleep(0.02)
        process.kill()
        output.seek(0)
        assert process.wait() == 0, output.read()
    return {(protocol, address) for protocol, address, _ in seen}
