"""Requests that reach a site while it begins a quorum."""

import threading
import weakref

import pytest
import torch

from topokit_trainer.elastic.transfers import encoding
from topokit_trainer.elastic.transfers.outbox import Outbox


@pytest.mark.parametrize("what", ["layers", "stream/gossip/b"])
def test_a_request_during_the_change_of_quorums_waits_instead_of_being_refused(what):
    """Freeing a tensor of the old quorum lets other threads run, in the middle of `begin`."""
    outbox = Outbox(lambda _: [], timeout=100)
    outbox.begin("old")
    first_pieces = []
    request = threading.Thread(target=lambda: first_pieces.append(next(outbox.answer(f"/new/{what}"), None)))

    def let_the_request_run():
        request.start()
        request.join(0.1)

    encoded = encoding.encode(torch.zeros(4))
    weakref.finalize(encoded.tensors[0], let_the_request_run)
    outbox.publish("model", encoded)
    del encoded
    outbox.end()
    outbox.begin("new")
    request.join()
    assert first_pieces == [b""]  # a sign of life; None is the end of the stream
