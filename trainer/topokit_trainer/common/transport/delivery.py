"""Keep a rank's connections open until its last messages have reached their hosts.

gloo completes a send once the socket has taken the bytes. If the process then ends, and its peer posts another early
receive, the operating system answers that request by resetting the connection, and discards the bytes.
"""

from __future__ import annotations

import os
import time
from math import inf
from pathlib import Path

PATIENCE = 5.0  # seconds without progress, after which a peer counts as lost
POLL = 0.01  # seconds


def wait_until_delivered() -> None:
    """Wait until the other ends of this process's TCP connections have acknowledged everything. Linux only."""
    least = deadline = inf
    while (left := _unacknowledged_bytes()) and time.monotonic() < deadline:
        if left < least:
            least = left
            deadline = time.monotonic() + PATIENCE
        time.sleep(POLL)


def _unacknowledged_bytes() -> int:
    own = {Path(os.path.realpath(file)).name for file in Path("/proc/self/fd").glob("*")}
    rows = [line.split() for table in Path("/proc/self/net").glob("tcp*") for line in table.read_text().splitlines()]
    # These columns are "tx_queue:rx_queue" in hexadecimal, and the socket's inode.
    return sum(int(row[4].partition(":")[0], 16) for row in rows if f"socket:[{row[9]}]" in own)
