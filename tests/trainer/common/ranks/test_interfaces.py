"""The network interface that ranks announce: one that others reach, or a sentence about it."""

import socket

import numpy as np
import pytest
import torch.distributed as dist

from topokit.errors import InputError
from topokit_trainer.common.ranks import interfaces

from support.gossip.workers import gossip_on_hosts, start_of
from support.processes.hosts import network_hosts

pytestmark = pytest.mark.integration


def test_an_unknown_interface_is_refused_with_a_list_of_usable_ones(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "eth7,lo")
    with pytest.raises(InputError, match=f"is eth7, but host {socket.gethostname()} has no .* interfaces are: .*lo"):
        interfaces.check_interface()
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    interfaces.check_interface()


def test_an_address_that_others_cannot_reach_is_refused(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    store = dist.HashStore()
    store.set("address 1", '"127.0.0.1"')
    interfaces.choose_interface(store, 0, 2)  # both are on this host
    store.set("address 1", '"192.0.2.1"')
    monkeypatch.setattr(interfaces, "_local_address_towards", lambda host: "192.0.2.2")
    with pytest.raises(InputError, match=r"rank 0 would announce the address 127.0.0.1, which other hosts cannot"):
        interfaces.choose_interface(store, 0, 2)


@pytest.mark.dist
@pytest.mark.namespaces
def test_hosts_with_unresolvable_names_connect():
    with network_hosts([1e9] * 2) as hosts:
        found = hosts.run(gossip_on_hosts, timeout=50.0)
    expected = (start_of(0) + start_of(1)) / 2
    np.testing.assert_allclose([x for x, _ in found], [expected] * 2, rtol=0, atol=1e-15)
    assert [interface for _, interface in found] == ["eth0"] * 2
