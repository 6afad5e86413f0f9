"""Messages between sites: a rank publishes them over HTTP, and its peers fetch them.

There is no process group to rebuild when sites change. The time-out is for silence, not for a whole transfer, so a slow
link is told from a broken one.
"""

from __future__ import annotations

import socket
import time
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from threading import Condition, Thread

from topokit_trainer.elastic.lighthouse import PATIENCE

POLL = 0.1  # seconds after which a request is answered with "not yet"


class Outbox(ThreadingTCPServer):
    """What this rank has published since the last quorum."""

    daemon_threads, request_queue_size = True, 128

    def __init__(self, host: str) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, 0), _Handler)
        self.address: tuple[str, int] = (host, self.server_address[1])
        self.bytes_sent, self.digest, self.changed = 0, "", Condition()
        self.items: dict[str, bytes] = {}
        self.complete = False  # whether nothing more is published for this quorum
        Thread(target=self.serve_forever, args=(POLL,), daemon=True).start()

    def begin(self, digest: str) -> None:
        """Drop what belongs to the quorum before."""
        with self.changed:
            self.digest, self.items, self.complete = digest, {}, False

    def publish(self, what: str, data: bytes) -> None:
        """Offer something until the next quorum."""
        with self.changed:
            self.items[f"/{self.digest}/{what}"] = data
            self.changed.notify_all()


class _Handler(BaseHTTPRequestHandler):
    server: Outbox
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with suppress(OSError):  # the peer has gone
            super().handle()

    def do_GET(self) -> None:
        box = self.server
        with box.changed:
            data = box.changed.wait_for(lambda: box.items.get(self.path, b""), POLL)
            status = HTTPStatus.OK if data else HTTPStatus.GONE if box.complete else HTTPStatus.ACCEPTED
            known = self.path.startswith(f"/{box.digest}/")
            box.bytes_sent += len(data)
        self.send_response_only(status if known else HTTPStatus.NOT_FOUND)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)


def fetch(address: tuple[str, int], digest: str, what: str, timeout: float) -> bytes | None:
    """Return what a rank publishes for a quorum; None if it is silent, or does not learn of that quorum in time."""
    began, limits = time.monotonic(), {HTTPStatus.ACCEPTED.value: PATIENCE, HTTPStatus.NOT_FOUND.value: timeout}
    with suppress(OSError, HTTPException):
        while True:
            with closing(HTTPConnection(*address, timeout=timeout)) as connection:
                connection.request("GET", f"/{digest}/{what}")
                with connection.getresponse() as response:
                    if response.status == HTTPStatus.OK:
                        return response.read()
            if time.monotonic() - began >= limits.get(response.status, 0):
                break
    return None
