"""The format in which sites send states: values survive it, and malformed bytes count as a lost transfer."""

import io
import json
import random
import re
import zlib
from collections import Counter, OrderedDict
from contextlib import closing
from unittest import mock

import numpy as np
import pytest
import torch

from topokit_trainer.elastic.connections.endpoint import Endpoint
from topokit_trainer.elastic.connections.routes import Peer
from topokit_trainer.elastic.transfers import encoding
from topokit_trainer.elastic.transfers.fetching import Inflow, Source, fetch
from topokit_trainer.elastic.transfers.outbox import Outbox

pytestmark = pytest.mark.integration

VALUE = {
    "numbers": [1, -0.5, float("inf"), 2**70, True, None, 1j, "text", b"\x00\xff"],
    (1, 2): OrderedDict(a=Counter({3: 2}), b={4}, c=torch.Size([2, 3])),
    "kinds": (torch.bfloat16, torch.device("cpu")),
}
TENSORS = [
    torch.tensor(3),
    torch.ones(0, 3),
    torch.arange(24.0).view(1, 2, 3, 4).contiguous(memory_format=torch.channels_last),
    torch.arange(10.0)[2:8:2].bfloat16(),
    torch.ones(1).expand(3, 2),
    torch.tensor([1 + 2j]).conj(),
    torch.tensor([True, False]),
]


class Raw:
    """An item that consists of any bytes."""

    def __init__(self, data):
        self.data = data

    def pieces(self):
        yield self.data


@pytest.fixture(scope="module")
def fetched():
    """Return a function that serves bytes, and returns what `fetch` makes of them."""
    outbox = Outbox(lambda _: [], 100)
    with closing(Endpoint("a", ("127.0.0.1", 0), outbox.answer, 100)) as endpoint:
        outbox.begin("quorum")

        def serve_and_fetch(data):
            outbox.publish("item", Raw(data))
            return fetch(Source(endpoint, Peer("a", "a", endpoint.address), "/quorum/item"))

        yield serve_and_fetch


def as_bytes(value):
    return b"".join(encoding.encode(value).pieces())


def framed(text):
    header = zlib.compress(text.encode())
    return len(header).to_bytes(8, "little") + header + bytes(4096)


def test_values_arrive_as_they_were_sent(fetched):
    numpy = [np.float32(0.5), np.int64(3), np.arange(4, dtype=np.uint32)[::-1]]
    value, tensors, (half, three, array) = encoding.decode(fetched(as_bytes([VALUE, TENSORS, numpy])), {})
    assert repr(value) == repr(VALUE)
    torch.testing.assert_close(tensors, TENSORS, rtol=0, atol=0)
    assert tensors[2].is_contiguous(memory_format=torch.channels_last)
    assert (half, three, array.tolist(), array.dtype) == (0.5, 3, [3, 2, 1, 0], np.uint32)


def test_whoever_waits_for_a_message_hears_of_any_error(capsys):
    source = mock.Mock(peer=Peer("b", "b", ("127.0.0.1", 1)))
    source.open.side_effect = MemoryError
    with closing(Inflow(source)) as inflow:
        assert isinstance(inflow.expect(1).exception(60), OSError)
    assert "cannot receive from b: MemoryError" in capsys.readouterr().err


def test_a_view_is_sent_without_its_storage():
    assert len(as_bytes(torch.zeros(100_000)[:10])) < 200


@pytest.mark.parametrize("value", [object(), len, torch.eye(2).to_sparse(), np.array(["text"])], ids=type)
def test_other_values_are_refused(value):
    with pytest.raises(TypeError):
        encoding.encode([value])


MALFORMED = {
    "nothing": b"",
    "an endless header": b"\xff" * 64,
    "a long header that does not come": (1 << 29).to_bytes(8, "little"),
    "no zlib": b"\x04" + bytes(11),
    "cut off": as_bytes(torch.ones(8))[:-1],
    "no JSON": framed("[["),
    "no pair": framed("3"),
    "deep": framed("[[], " + '["list", [' * 100_000),
    "no dtype": framed('[[["load", [1]]], null]'),
    "quantized": framed('[[["qint8", [1]]], null]'),
    "a negative size": framed('[[["int8", [-1]]], null]'),
    "an enormous size": framed('[[["int8", [4611686018427387904]]], null]'),
    "no such tensor": framed('[[], ["tensor", [0, []]]]'),
    "no such kind": framed('[[], ["pickle", ""]]'),
    "a list as a key": framed('[[], ["dict", [[["list", []], 1]]]]'),
}


@pytest.mark.parametrize("name", MALFORMED)
def test_malformed_bytes_count_as_lost(fetched, name):
    assert fetched(MALFORMED[name]) is None


def test_a_header_cannot_expand_without_limit(fetched, monkeypatch):
    data = as_bytes("x" * 5000)
    assert fetched(data) is not None
    monkeypatch.setattr(encoding, "LONGEST_HEADER", 1000)
    assert fetched(data) is None


LIKE = {"model": [torch.ones(2, 3), torch.ones(4)], "state": [None]}
UNEXPECTED = {
    "item['model'][0] is not a tensor of shape (2, 3)": {"model": [torch.ones(1, 3), None], "state": [0]},
    "item['model'][1] is not a tensor of shape (4,)": {"model": [None, "text"], "state": [0]},
    "item['model'] is not a list of length 2": {"model": [torch.ones(2, 3)], "state": [0]},
    "item has no 'state'": {"model": None},
    "item has no 'model'": [],
}


def read_without_memory(data, like):
    with mock.patch.object(torch, "empty", wraps=torch.empty) as empty:
        try:
            read(data, like)
        finally:
            assert all(call.kwargs["device"] == "meta" for call in empty.call_args_list)


@pytest.mark.parametrize("reason", UNEXPECTED)
def test_names_and_shapes_are_checked_before_memory_is_taken(reason):
    with pytest.raises(encoding.UnexpectedItemError, match=re.escape(reason)):
        read_without_memory(as_bytes(UNEXPECTED[reason]), LIKE)


def test_sizes_are_checked_before_memory_is_taken(fetched, capsys):
    half = encoding.host_memory() // 2
    data = framed(json.dumps([[["int8", [half]]] * 3, None]))
    with pytest.raises(encoding.UnexpectedItemError):
        read_without_memory(data, None)
    assert fetched(data) is None
    assert f"refused a download from a: it has {3 * half} bytes" in capsys.readouterr().err


def test_an_item_with_the_expected_shapes_is_read():
    value = {"model": [torch.ones(3, 2).T, None], "state": [{"anything": np.ones(5)}], "more": 1}
    assert encoding.decode(read(as_bytes(value), LIKE), {})["model"][0].shape == (2, 3)


def mutated(tree, generator):
    """Replace one part of a JSON value by something else."""
    if isinstance(tree, list) and tree and generator.random() < 0.85:
        index = generator.randrange(len(tree))
        return [*tree[:index], mutated(tree[index], generator), *tree[index + 1 :]]
    kinds = ["tensor", "array", "shard", "size", "set", "Counter", "bytes", "device", "dtype", "bits8", "uint4"]
    return generator.choice([None, -1, 0, 7, 2**63, 0.5, "", [], {}, [[]], [0, 0], [tree], *kinds])


def read(data, like=None):
    file = io.BytesIO(data)

    def fill(buffer):
        if file.readinto(buffer) < len(buffer):
            raise OSError

    return encoding.read(fill, like=like)


@pytest.mark.parametrize("trials", [500, pytest.param(20_000, marks=pytest.mark.slow)])
def test_fuzzed_items_are_lost_or_can_be_decoded(trials):
    generator = random.Random(0)
    tree = json.loads(zlib.decompress(encoding.encode([VALUE, TENSORS, np.ones(2)]).header))
    outcomes = Counter()
    for trial in range(trials):
        data = bytearray(framed(json.dumps(mutated(tree, generator))))
        if trial % 5 == 0:
            data[generator.randrange(200)] ^= 1 << generator.randrange(8)
        try:
            encoded = read(data)
        except (OSError, ValueError):  # which `fetch` turns into None
            outcomes["lost"] += 1
        else:
            encoding.decode(encoded, None)
            outcomes["decoded"] += 1
    assert min(outcomes["lost"], outcomes["decoded"]) > trials / 20
