"""A rank's persistent connection to the gateway. Peers that cannot reach the rank use it to request a call back."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from threading import Condition, Thread

from topokit.errors import InputError
from topokit_trainer.elastic.connections.clock import after, wait_for
from topokit_trainer.elastic.connections.connection import (
    GATEWAY_VERSION,
    Call,
    Connection,
    Greeting,
    describe_failure,
    dial,
    in_background,
)
from topokit_trainer.elastic.connections.gateway import SILENCE
from topokit_trainer.elastic.connections.host_port import Address, joined_address
from topokit_trainer.elastic.connections.invitation import Tls

DIAL_SECONDS = 5.0
RETRY_SECONDS = 0.2
SIGN_OF_LIFE = 4.0  # seconds between keep-alive messages
NO_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG")  # varies with OpenSSL's version


class _VersionError(ConnectionError):
    """The gateway's messages have another version than this rank's."""


class Registration:
    """Keeps a rank registered with the gateway, and reconnects whenever the connection breaks.

    Parameters
    ----------
    called : callable
        Called in a new thread with each `Call` that is addressed to this rank.

    Attributes
    ----------
    failure : str
        Why the last attempt to register failed. Empty while the rank is registered.
    """

    def __init__(self, gateway: Address, tls: Tls, name: str, called: Callable[[Call], None]) -> None:
        self.gateway = gateway
        self.failure = ""
        self._reached = gateway  # numeric while registered, so that further connections need no name server
        self._tls = tls
        self._name = name
        self._called = called
        self._changed = Condition()
        self._connection: Connection | None = None
        self._refusal = ""
        self._closed = False
        Thread(target=self._stay_registered, daemon=True).start()

    def dial(self, greeting: Greeting) -> Connection:
        """Make another connection to the gateway."""
        return dial(self._reached, self._tls, greeting, DIAL_SECONDS)

    def wait(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for the registration, and return whether it has succeeded.

        Raise `InputError` if the gateway has a different invitation or version, or does not use TLS.
        """
        with self._changed:
            wait_for(self._changed, lambda: self._connection or self._refusal, timeout)
            if self._refusal:
                raise InputError(f"the lighthouse at {joined_address(self.gateway)} {self._refusal}")
            return self._connection is not None

    def send(self, call: Call, timeout: float) -> None:
        """Send a `Call` to the gateway, which forwards it to the rank that it names."""
        with self._changed:
            wait_for(self._changed, lambda: self._connection or self._closed, timeout)
            if self._connection is None:
                raise ConnectionError("the lighthouse does not answer")
            self._connection.send(call)

    def _stay_registered(self) -> None:
        while not self._closed:
            refusal = ""
            try:
                with closing(self.dial(Greeting(purpose="register", name=self._name))) as connection:
                    connection.send(Call())  # a gateway of version 1 sends a keep-alive only as an answer
                    connection.await_acceptance(after(SILENCE))
                    if connection.receive(Call, after(SILENCE)).version != GATEWAY_VERSION:
                        raise _VersionError("it runs another version of topokit")
                    self._receive_calls(connection)
            except OSError as error:
                refusal = _refusal_in(error)
                self.failure = describe_failure(error)
            with self._changed:
                self._reached = self.gateway
                self._connection = None
                self._refusal = refusal
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._closed, RETRY_SECONDS)

    def _receive_calls(self, connection: Connection) -> None:
        with self._changed:
            self._reached = connection.peer()
            self.failure = ""
            self._connection = connection
            self._refusal = ""
            self._changed.notify_all()
        in_background(lambda: self._show_life(connection))
        while not self._closed:
            call = connection.receive(Call, after(SILENCE))
            if call.callee:
                in_background(partial(self._called, call))

    def _show_life(self, connection: Connection) -> None:
        with self._changed, suppress(OSError):
            while not self._changed.wait_for(lambda: self._connection is not connection, SIGN_OF_LIFE):
                connection.send(Call())

    def close(self) -> None:
        """End the registration."""
        with self._changed:
            self._closed = True
            if self._connection is not None:
                self._connection.close()
            self._changed.notify_all()


def _refusal_in(error: OSError) -> str:
    """Return an explanation if retrying cannot fix the error, and otherwise an empty string."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return "has another invitation than this site; set TOPOKIT_INVITE to the one that it printed when it started"
    if isinstance(error, _VersionError):
        return "runs another version of topokit than this site; install the same version on both, and restart them"
    if getattr(error, "reason", None) in NO_TLS:
        return "does not use TLS; start it with --invite HOST, or unset TOPOKIT_INVITE"
    return ""
