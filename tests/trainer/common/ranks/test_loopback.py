"""The table "What listens where" of docs/security.md: a run on one machine listens only on loopback."""

import os
import sys
from ipaddress import ip_address

import pytest
from torch.distributed import TCPStore

from topokit.errors import TopokitError
from topokit_trainer.common.ranks.loopback import groups_on_loopback, is_on_one_machine, open_listener
from topokit_trainer.common.ranks.run_store import host_store

from support.processes import tasks
from support.processes.launched import ROOT
from support.processes.listening import listeners_of_command, own_listeners

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

TOPOKIT = (sys.executable, "-m", "topokit_cli")
MIXERS = ROOT / "tests/support/processes/all_mixers.py"
TRAIN = "train --steps 100 --device cpu -n 2"
ON_TWO_RANKS = f"{TRAIN} --processes 2 --out run"


@pytest.fixture
def variables(monkeypatch):
    for name in (*tasks.TORCHRUN, "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
        monkeypatch.delenv(name, raising=False)
    return lambda **values: [monkeypatch.setenv(name, value) for name, value in values.items()]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"LOCAL_WORLD_SIZE": "4", "MASTER_ADDR": "node0"}, True),
        ({"LOCAL_WORLD_SIZE": "2", "MASTER_ADDR": "localhost"}, False),
        ({"MASTER_ADDR": "localhost"}, True),
        ({"MASTER_ADDR": "node0"}, False),
        ({}, False),
    ],
)
def test_groups_use_loopback_only_on_one_machine_and_leave_no_variables(variables, values, expected):
    variables(WORLD_SIZE="4", **values)
    before = dict(os.environ)
    assert is_on_one_machine() == expected
    with groups_on_loopback():
        assert os.environ.get("GLOO_SOCKET_IFNAME") == ("lo" if expected else None)
    assert os.environ == before


def test_the_users_interface_takes_precedence(variables):
    variables(WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", GLOO_SOCKET_IFNAME="ib0")
    with groups_on_loopback():
        assert os.environ["GLOO_SOCKET_IFNAME"] == "ib0"


def test_a_private_store_listens_on_loopback_and_is_shared_with_pytorch():
    before = own_listeners()
    store = host_store.__wrapped__("127.0.0.1", 0, is_private=True)
    host_store.__wrapped__("127.0.0.1", store.port, is_private=True).set("key", "ours")
    of_pytorch = TCPStore("127.0.0.1", store.port, is_master=True, wait_for_workers=False, multi_tenant=True)
    assert of_pytorch.get("key") == b"ours"
    assert own_listeners() - before == {("tcp", "127.0.0.1", store.port)}


def test_a_taken_port_is_named():
    with open_listener("127.0.0.1") as other, pytest.raises(TopokitError, match=r"cannot listen at .*already in use"):
        host_store("127.0.0.1", other.getsockname()[1], is_private=True)


def assert_on_loopback(seen):
    assert seen
    assert all(ip_address(address).is_loopback for _, address in seen), seen


@pytest.mark.integration
@pytest.mark.namespaces
@pytest.mark.parametrize(
    "command",
    [
        f"{ON_TWO_RANKS} ring",
        pytest.param(f"{ON_TWO_RANKS} ring --survive --on-failure reweight", marks=pytest.mark.slow),
        pytest.param(f"{ON_TWO_RANKS} pairwise --algorithm async-gossip --survive", marks=pytest.mark.slow),
    ],
)
def test_the_ranks_of_train_listen_only_on_loopback(tmp_path, command):
    assert_on_loopback(listeners_of_command(*TOPOKIT, *command.split(), cwd=tmp_path))


@pytest.mark.integration
@pytest.mark.namespaces
@pytest.mark.parametrize(
    "launcher", ["srun", *(pytest.param(name, marks=pytest.mark.slow) for name in ("spawn", "measure"))]
)
def test_the_mixers_and_measure_listen_only_on_loopback(tmp_path, launcher):
    assert_on_loopback(listeners_of_command(sys.executable, MIXERS, launcher, cwd=tmp_path))


@pytest.mark.slow
@pytest.mark.namespaces
def test_a_site_its_lighthouse_and_its_replay_listen_only_on_loopback(tmp_path):
    pytest.importorskip("torchft")
    assert_on_loopback(listeners_of_command(sys.executable, MIXERS, "site", cwd=tmp_path))
    assert_on_loopback(listeners_of_command(*TOPOKIT, "replay", "log", "--", MIXERS, "replay", cwd=tmp_path))


@pytest.mark.slow
@pytest.mark.namespaces
@pytest.mark.parametrize("command", [f"{TRAIN} ring", "design grid -n 6 --weights sdp", "plot ring -n 6 -o ring.png"])
def test_one_process_listens_nowhere(tmp_path, command):
    assert not listeners_of_command(*TOPOKIT, *command.split(), cwd=tmp_path)
