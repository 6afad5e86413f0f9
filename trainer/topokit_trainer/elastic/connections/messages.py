"""The control messages that precede the data on a connection. Each is a 4-byte length followed by JSON."""

from __future__ import annotations

from typing import Literal

from pydantic import BaseModel, Field

from topokit_trainer.elastic.connections.addresses import HOST, LAST_PORT

LONGEST_GREETING = 1 << 12  # bytes; also the limit for a `Call`
LONGEST_REQUEST = 1 << 18  # bytes; a request for frozen tensors lists their indices
ACCEPTED = b"+"  # the reply with which the requested rank, or the gateway, accepts a greeting


class Greeting(BaseModel):
    """The first message on a connection, sent by the side that opened it.

    Attributes
    ----------
    purpose : str
        ``"fetch"``: the sender will request streams from the rank `name`. ``"ask"``: the sender will request streams
        from the rank that connects to this listener with the token `name`. ``"offer"``: the sender is the rank with the
        token `name`, and will answer those requests. ``"register"``: the sender is the rank `name`, and will send and
        receive `Call` messages. ``"lighthouse"``: the connection carries torchft's protocol. Only the gateway accepts
        ``"register"`` and ``"lighthouse"``.
    name : str
        A rank's name or a token, depending on `purpose`.
    """

    purpose: Literal["fetch", "ask", "offer", "register", "lighthouse"]
    name: str = ""


class Call(BaseModel):
    """Asks the rank `callee` to connect to the listener at `host` and `port`, and to present `token` there.

    If `host` is empty, the listener is the gateway. If `callee` is empty, the message is only a keep-alive.
    """

    callee: str = ""
    token: str = ""
    host: str = Field(default="", pattern=f"^({HOST})?$")
    port: int = Field(default=0, ge=0, le=LAST_PORT)


class Request(BaseModel):
    """Requests the stream at `path`. The stream is split over all connections that send the same `transfer` ID."""

    transfer: str = Field(max_length=32)
    path: str
