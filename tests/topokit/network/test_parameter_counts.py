"""A number of parameters is never silently read as bytes."""

import pytest

import topokit
from topokit import InputError
from topokit.network import Network, parse_size, predict
from topokit.network.quantities import format_size, parse_window
from topokit.trees import pack_trees

SIZES = {"7B": "28GB", "1.3b": "5.2GB", "671 B": "2.684TB", "124M": "496MB", "124000000": "496MB", "7e9": "28GB"}


@pytest.mark.parametrize(("text", "size"), SIZES.items())
def test_the_error_converts_a_parameter_count_to_bytes(text, size):
    network = Network.uniform(4, "1Gbit/s")
    for call in (
        lambda: topokit.compare("ring", 4, network=network, message_bytes=text),
        lambda: predict(topokit.design("ring", 4), network, text),
        lambda: pack_trees(network, text),
    ):
        with pytest.raises(InputError, match=f"parameters are {size} in float32"):
            call()


def test_small_sizes_can_still_be_written():
    assert [parse_size(format_size(size)) for size in (0, 1 / 3, 7, 999, 4096)] == [0, 1 / 3, 7, 999, 4096]
    assert (parse_size(7), parse_size("4096B"), parse_window("512B")) == (7, 4096, 512)


@pytest.mark.parametrize("size", [8, 100, 512])
def test_a_message_may_have_a_few_values_but_a_model_may_not(size):
    network, ring = Network.uniform(4, "1Gbit/s"), topokit.design("ring", 4)
    with pytest.warns(UserWarning, match=f"parameters.*read as {size} bytes"):
        assert predict(ring, network, f"{size}B") == predict(ring, network, size)
    with pytest.raises(InputError, match="number of parameters"):
        topokit.plan(4, network=network, message_bytes=f"{size}B", step_seconds=1)
