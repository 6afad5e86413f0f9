"""Keep a rank's connections open until its last messages have reached their hosts.

gloo completes a send once the socket has taken the bytes. If the process then ends, and its peer posts another early
receive, the operating system answers that request by resetting the connection, and discards the bytes.
"""

from __future__ import annotations

import os
import time
from math import inf
from pathlib import Path

STALL_TIMEOUT_SECONDS = 5.0  # seconds without progress, after which a peer counts as lost
POLL_SECONDS = 0.01  # seconds


def wait_until_delivered() -> None:
    """Wait until the other ends of this process's TCP connections have acknowledged everything. Linux only."""
    fewest_bytes = inf
    deadline = inf
    while True:
        pending_bytes = _unacknowledged_bytes()
        if not pending_bytes or time.monotonic() >= deadline:
            return
        if pending_bytes < fewest_bytes:
            fewest_bytes = pending_bytes
            deadline = time.monotonic() + STALL_TIMEOUT_SECONDS
        time.sleep(POLL_SECONDS)


def _unacknowledged_bytes() -> int:
    open_files = {Path(os.path.realpath(file)).name for file in Path("/proc/self/fd").glob("*")}
    total = 0
    for table in Path("/proc/self/net").glob("tcp*"):
        for line in table.read_text().splitlines():
            columns = line.split()
            inode = columns[9]
            if f"socket:[{inode}]" in open_files:
                send_queue, _, _ = columns[4].partition(":")  # "tx_queue:rx_queue" in hexadecimal
                total += int(send_queue, 16)
    return total
