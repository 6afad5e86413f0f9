"""A new run does not place its nodes by the order of a file's lines, but a stored run keeps the order that it has."""

import pytest

import topokit
from topokit import InputError
from topokit.network import Network
from topokit_trainer import train

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:.*matched by position")]


@pytest.mark.parametrize(("nodes", "hosts"), [("abc", "012"), ("012", "xzy")])
def test_only_a_stored_run_accepts_the_order_of_lines(tmp_path, monkeypatch, nodes, hosts):
    a, b, c = nodes
    x, y, z = hosts
    schedule = topokit.as_schedule([(a, b), (b, c)])
    network = Network.loads(f"from,to,bandwidth\n{x},{y},1Gbit/s\n{y},{z},1Gbit/s\n{x},{z},1Mbit/s")
    options = {"problem": "quadratic", "links": network, "step_time": "1ms", "out": tmp_path / "run"}
    with pytest.raises(InputError, match="the order of the lines would decide"):
        train(schedule, steps=2, **options)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("topokit.network.names._refuse_order_of_lines", lambda *arguments: None)
        train(schedule, steps=2, **options)
    assert train(schedule, steps=4, **options).metrics[-1]["step"] == 4
