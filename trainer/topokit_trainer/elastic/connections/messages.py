"""The control messages that precede the data on a connection. Each is a 4-byte length followed by JSON."""

from __future__ import annotations

from typing import Literal, NamedTuple

from pydantic import BaseModel, Field

from topokit_trainer.elastic.connections.addresses import HOST, LAST_PORT

LONGEST_GREETING = 1 << 12  # bytes; also the limit for a `Call`
LONGEST_REQUEST = 1 << 18  # bytes; a request for frozen tensors lists their indices
LONGEST_QUORUM = 1 << 24  # bytes; more than torchft accepts
GATEWAY_VERSION = 2  # of the messages between ranks and the gateway; sites of version 1 hold their own torchft clients
ACCEPTED = b"+"  # the reply with which the requested rank, or the gateway, accepts a greeting


class Greeting(BaseModel):
    """The first message on a connection, sent by the side that opened it.

    Attributes
    ----------
    purpose : str
        ``"fetch"``: the sender will request streams from the rank `name`. ``"ask"``: the sender will request streams
        from the rank that connects to this listener with the token `name`. ``"offer"``: the sender is the rank with the
        token `name`, and will answer those requests. ``"register"``: the sender is the rank `name`, and will send and
        receive `Call` messages. ``"quorum"``: the sender is the site's process `name`, and will send heartbeats and
        reports. ``"lighthouse"``: the sender has version 1, and the connection carries torchft's protocol. Only the
        gateway accepts the last three.
    name : str
        A name or a token, depending on `purpose`.
    """

    purpose: Literal["fetch", "ask", "offer", "register", "quorum", "lighthouse"]
    name: str = ""


class Call(BaseModel):
    """Asks the rank `callee` to connect to the listener at `host` and `port`, and to present `token` there.

    If `host` is empty, the listener is the gateway. If `callee` is empty, the message is only a keep-alive. The
    gateway's first keep-alive has its `version`.
    """

    callee: str = ""
    token: str = ""
    host: str = Field(default="", pattern=f"^({HOST})?$")
    port: int = Field(default=0, ge=0, le=LAST_PORT)
    version: int = 1


class QuorumRequest(BaseModel):
    """A site's report for the next quorum. `number` counts the requests on one connection."""

    number: int
    step: int
    report: str


class QuorumMember(NamedTuple):
    """A site's process in a quorum, and the text of its report."""

    replica: str
    report: str


class QuorumAnswer(BaseModel):
    """The quorum that answers the `QuorumRequest` with the same `number`, or an `error` that a retry cannot fix."""

    number: int
    members: list[QuorumMember]
    error: str = ""


class StreamRequest(BaseModel):
    """Requests the stream at `path`. The stream is split over all connections that send the same `transfer` ID."""

    transfer: str = Field(max_length=32)
    path: str
