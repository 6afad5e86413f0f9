"""What the two ends of a connection say before bytes flow. Each message is its length, in 4 bytes, and JSON."""

from __future__ import annotations

from typing import Literal

from pydantic import BaseModel, Field

from topokit_trainer.connections.addresses import HOST, LAST_PORT

LONGEST_GREETING = 1 << 12  # bytes, also of a call
LONGEST_REQUEST = 1 << 18  # bytes; a request for frozen tensors lists their indices
ACCEPTED = b"+"  # from the rank that was asked for, or from the gateway


class Greeting(BaseModel):
    """The first message of the end that has dialed.

    fetch: requests follow, for the rank `name`
    ask: as fetch, for the rank that comes to this listener with the token `name`
    offer: that rank, which will answer the requests
    register: calls follow, from and for the rank `name`; only at the gateway
    lighthouse: torchft's protocol follows; only at the gateway
    """

    purpose: Literal["fetch", "ask", "offer", "register", "lighthouse"]
    name: str = ""


class Call(BaseModel):
    """Tells the rank `callee` to dial a listener and offer a token. Without a host, the listener is the gateway.

    Without a callee, it is a sign of life.
    """

    callee: str = ""
    token: str = ""
    host: str = Field(default="", pattern=f"^({HOST})?$")
    port: int = Field(default=0, ge=0, le=LAST_PORT)


class Request(BaseModel):
    """Asks for a stream. All connections that send the same `transfer` share it."""

    transfer: str = Field(max_length=32)
    path: str
