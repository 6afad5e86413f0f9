"""Requests that reach a site while it begins a quorum, and uploads from a device that only one thread may use."""

import threading
import weakref
from functools import partial

import pytest
import torch
from torch import nn

from topokit_trainer.elastic.site import ranks
from topokit_trainer.elastic.site.site_replica import SiteReplica
from topokit_trainer.elastic.transfers import encoding
from topokit_trainer.elastic.transfers import outbox as uploads
from topokit_trainer.elastic.transfers.outbox import Outbox

from support.elastic.threads import EVERY, run_sites, seeded

pytestmark = pytest.mark.integration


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


def with_embedding(token=0):
    model = seeded(nn.Sequential(nn.Embedding(64, 8), nn.Linear(8, 8), nn.Linear(8, 8)))
    model[:2].requires_grad_(False)
    model[0].weight[0] += token
    return model


@pytest.mark.parametrize("late", [False, True], ids=["at the start", "during the run"])
def test_on_mps_only_the_training_thread_uses_frozen_tensors(monkeypatch, late):
    """At the start, the donor waits at a quorum for the download, so it must also copy while it waits."""
    users = set()
    batches = []

    class Watched(torch.Tensor):
        @classmethod
        def __torch_function__(cls, function, types, args=(), kwargs=None):
            if function.__name__ != "__get__":  # a shape is not on the device
                users.add(threading.current_thread().name)
            return super().__torch_function__(function, types, args, kwargs)

    def watched(*arguments):
        return [tensor.as_subclass(Watched) for tensor in frozen_tensors(*arguments)]

    def counted(pieces):
        batches.append(next_pieces(pieces))
        return batches[-1]

    frozen_tensors = SiteReplica.frozen_tensors
    next_pieces = uploads._next_pieces
    monkeypatch.setattr(SiteReplica, "frozen_tensors", watched)
    monkeypatch.setattr(ranks, "THREAD_SAFE", ())
    monkeypatch.setattr(encoding, "PIECE", 128)
    monkeypatch.setattr(uploads, "COPIED_AT_ONCE", 256)
    monkeypatch.setattr(uploads, "_next_pieces", counted)

    def hook(site):
        if site.at("a", 1):
            site.run.start("b")

    def stay(site):  # until the download is complete, however many rounds it takes
        while "b" not in site.mixer.sites:
            site.mixer.mix()

    own = {"b": {"model": partial(with_embedding, token=1)}}
    sites = run_sites("a" if late else "ab", own, model=with_embedding, steps=EVERY, hook=hook, after=stay)
    assert torch.equal(sites["b"].model[0].weight, with_embedding()[0].weight)
    assert users == {"a", "b"}
    assert max(sum(map(len, batch)) for batch in batches) < 256 + 128
