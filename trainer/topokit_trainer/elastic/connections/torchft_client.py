"""torchft's client of the lighthouse. With an invitation, only the lighthouse's machine uses it."""

from __future__ import annotations

import os
import platform
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from topokit.errors import TopokitError, how_to_install
from topokit_trainer.elastic.connections.addresses import Address, joined_address
from topokit_trainer.elastic.connections.connection import StallError
from topokit_trainer.elastic.connections.messages import QuorumMember

KEY = "topokit"  # the entry of torchft's `data` that holds a site's report
TOO_LONG = "message length too large"  # in torchft's error for a message of more than 4 MiB


def coordination(needed_by: str = "the lighthouse", otherwise: str = "") -> Any:
    """Import and return ``torchft.coordination``. torchft's telemetry is part of its manager, which is not used.

    If torchft is missing, the error says what it is `needed_by`, and ends with the advice `otherwise`.
    """
    os.environ.setdefault("RUST_LOG", "error")  # otherwise torchft logs every quorum
    try:
        import torchft.coordination
    except ImportError as error:
        machine = platform.machine()
        if (sys.platform, machine) == ("linux", "x86_64"):
            why = f" ({error}); {how_to_install('elastic')}"
        else:
            why = f", which runs only on Linux on x86-64, but this machine is {sys.platform} on {machine}"
        raise TopokitError(f"{needed_by} needs torchft{why}{otherwise}") from None
    return torchft.coordination


class TorchftClient:
    """A connection to torchft's lighthouse for the site whose process is `replica`.

    A failure raises OSError if a retry can help, and otherwise `TopokitError`.
    """

    def __init__(self, address: Address, replica: str, timeout: float) -> None:
        self._replica = replica
        self._timeout = timedelta(seconds=timeout)
        with _as_os_errors():
            self._client = coordination().LighthouseClient(f"http://{joined_address(address)}", self._timeout)

    def heartbeat(self) -> None:
        """Send a heartbeat, and wait for the answer."""
        with _as_os_errors():
            self._client.heartbeat(self._replica, self._timeout)

    def idle(self, seconds: float) -> None:
        """Wait between two heartbeats."""
        time.sleep(seconds)

    def quorum(self, step: int, report: str) -> list[QuorumMember]:
        """Send a report, and wait for the members of the next quorum that includes this site."""
        with _as_os_errors():
            quorum = self._client.quorum(self._replica, timedelta(days=1), step=step, data={KEY: report})
        reports = [(member.replica_id, (member.data or {}).get(KEY)) for member in quorum.participants]
        return [QuorumMember(replica, text if isinstance(text, str) else "") for replica, text in reports]

    def close(self) -> None:
        """Do nothing: torchft closes the connection when its client is deleted."""


@contextmanager
def _as_os_errors() -> Iterator[None]:
    """Convert torchft's errors: TimeoutError if it gets no answer, and otherwise RuntimeError."""
    try:
        yield
    except TimeoutError:
        raise StallError("the lighthouse is silent") from None
    except RuntimeError as error:
        if TOO_LONG in str(error):
            raise TopokitError(
                "the reports of all sites together exceed the 4 MiB that the lighthouse can send; use fewer sites, or "
                "start them in smaller groups, with the same version of topokit"
            ) from None
        raise ConnectionError("the connection broke") from None
