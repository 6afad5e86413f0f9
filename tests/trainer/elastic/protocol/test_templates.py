"""What a joining site checks before it allocates memory for a download."""

import io
import json
import re
import zlib
from unittest import mock

import pytest
import torch

from topokit_trainer.elastic.protocol import joining
from topokit_trainer.elastic.protocol.joining import Templates
from topokit_trainer.elastic.transfers import encoding

from support.elastic.threads import run_sites, two_layers

pytestmark = pytest.mark.integration

LARGE = torch.zeros(10_000)


def first_layer_frozen():
    model = two_layers()
    model[0].requires_grad_(False)
    return model


@pytest.fixture(scope="module")
def state():
    return run_sites("a", model=first_layer_frozen, outer="gossip-diloco")["a"].mixer._state


def read(encoded, like):
    file = io.BytesIO(b"".join(encoded.pieces()))
    return encoding.read(file.readinto, like=like)


def assert_refused(encoded, like, reason):
    refused = pytest.raises(encoding.UnexpectedItemError, match=re.escape(reason))
    with mock.patch.object(torch, "empty", wraps=torch.empty) as empty, refused:
        read(encoded, like)
    assert all(call.kwargs["device"] == "meta" for call in empty.call_args_list)


@pytest.mark.parametrize("unfrozen", [[], [0, 1]])
@pytest.mark.parametrize("name", ["slow", "kept", "errors", "under way", "unknown"])
def test_the_outer_state_of_a_snapshot_is_checked(state, name, unfrozen):
    like = Templates(state, unfrozen).snapshot()
    snapshot = joining._snapshot(state, "a", with_weights=True)
    read(encoding.encode(snapshot), like)
    snapshot["outer"][name] = [LARGE]
    assert_refused(encoding.encode(snapshot), like, repr(name))


@pytest.mark.parametrize("name", ["slow", "buffers", "history"])
def test_an_update_is_checked(state, name):
    like = Templates(state, []).update()
    update = joining._update(state, "a")
    read(encoding.encode(update), like)
    assert_refused(encoding.encode(update | {name: [LARGE]}), like, repr(name))


def test_the_result_of_a_round_is_limited_by_the_model(state):
    result = {"weights": [1.0, 1.0], "messages": {(0, 0): [LARGE]}}
    assert_refused(encoding.encode(result), Templates(state, []).result(2), "'messages'")


def test_tensors_outside_the_item_are_refused():
    header = zlib.compress(json.dumps([[["float32", [len(LARGE)]]], None]).encode())
    assert_refused(encoding.Encoded(header, [LARGE]), [], "not part of the item")
