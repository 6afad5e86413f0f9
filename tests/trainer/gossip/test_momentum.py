"""`momentum_mixing` on real ranks against its equations and the runner, and what it refuses."""

from itertools import product

import numpy as np
import pytest
from torch import nn
from torch.optim import SGD, AdamW, RMSprop

from topokit.errors import InputError
from topokit_trainer.gossip import GossipMixer

from support.devices.gpus import needs_emulator
from support.gossip import momentum, overlapped
from support.gossip.momentum import RANKS, Case, by_equations, on_ranks, runner_of
from support.gossip.workers import run_all
from support.runner.workers import final_parameters

MIXINGS = ("mixed", "quasi-global")
WAYS = list(product(MIXINGS, (False, True)))
MAIN = [
    Case("mixed", False, every=2, nesterov=True, decay=0.1),
    Case("mixed", True, decay=0.1, special="resumed"),
    Case("quasi-global", False, nesterov=True, decay=0.1, special="hooks"),
    Case("quasi-global", True, every=3, special="resumed"),
]
SPECIAL = ("hooks", "resumed", "masters", "FSDP2", "unfrozen", "two optimizers")
MORE = [Case(*way, special=special) for way in WAYS for special in SPECIAL]
MORE += [Case(*way, dtype=dtype) for way in WAYS for dtype in ("int8", "bfloat16")]
MORE += [Case(mixing, False, every=3, special="callback") for mixing in MIXINGS]


@pytest.mark.dist
@pytest.mark.parametrize(
    ("cases", "device"),
    [
        pytest.param(MAIN, "cpu", id="main"),
        pytest.param(MORE, "cpu", id="more", marks=pytest.mark.integration),
        pytest.param([*MAIN, Case("mixed", True, dtype="int8")], "cuda", id="gpu", marks=pytest.mark.gpu),
    ],
)
def test_ranks_equal_the_equations_and_the_runner(cases, device):
    problem = momentum.start_and_batches()
    calls = {case: (on_ranks, case, case.schedule(), *problem, device) for case in cases}
    for case, found in run_all(RANKS, calls, gpus=RANKS if device == "cuda" else 0, timeout=300).items():
        np.testing.assert_allclose(found, by_equations(case, *problem), rtol=0, atol=1e-12, err_msg=str(case))
        if case.special not in ("FSDP2", "unfrozen"):
            runner = runner_of(case)
            runner.run()
            np.testing.assert_allclose(found, final_parameters(runner), rtol=0, atol=1e-12, err_msg=str(case))


@pytest.mark.dist
@pytest.mark.integration
class TestUnusualLoops:
    @pytest.fixture(scope="class")
    @classmethod
    def found(cls):
        calls = {way: (momentum.with_bad_batch, *way) for way in WAYS}
        for mixing, every in zip(MIXINGS, (1, 4), strict=True):
            options = {"momentum_mixing": mixing, "every": every, "message_dtype": "int8"}
            calls["resumed", mixing] = overlapped.interrupted, options
            calls["uneven", mixing] = overlapped.uneven, options, True
        calls |= {case: (momentum.with_low_rate, *case) for case in [(3, 1e-9), (0, 1e-9), (3, 0), (3, 0.01)]}
        return run_all(
            3, calls | {"load": (momentum.momentum_after_a_load,), "sparse": (momentum.with_sparse_gradients,)}
        )

    @pytest.mark.parametrize("way", WAYS, ids=str)
    def test_nan_reaches_no_peer_and_stays_in_no_momentum(self, found, way):
        told, values = zip(*found[way], strict=True)
        assert [len(each) for each in told] == [0, 1, 0]
        assert np.isfinite(values).all()

    @pytest.mark.parametrize("mixing", MIXINGS)
    def test_averaging_and_resuming_change_no_bit(self, found, mixing):
        for *_, (straight, *others) in found["resumed", mixing]:
            np.testing.assert_array_equal(others, [straight] * 3)

    @pytest.mark.parametrize(("mixing", "rounds"), [("mixed", 11), ("quasi-global", 3)])
    def test_ranks_without_data_take_part(self, found, mixing, rounds):
        assert [each[2] for each in found["uneven", mixing]] == [rounds] * 3

    def test_loaded_weights_are_no_step(self, found):
        np.testing.assert_allclose(found["load"], 0, atol=1e-4)

    def test_only_a_return_from_a_tiny_learning_rate_gets_a_warning(self, found):
        assert all("can diverge" in warning for (warning,) in found[3, 1e-9])
        assert found[0, 1e-9] == found[3, 0] == found[3, 0.01] == ([], [], [])

    def test_sparse_gradients_are_refused(self, found):
        assert all("sparse=False" in error for (error,) in found["sparse"])


@pytest.mark.gpu
@pytest.mark.dist
@needs_emulator
def test_a_step_neither_waits_for_the_gpu_nor_launches_a_kernel_per_tensor():
    found = run_all(2, {case: (momentum.cost_of_a_step, *case) for case in product(MIXINGS, (4, 64))}, gpus=2)
    for mixing, models in zip(MIXINGS, (2, 1), strict=True):
        launches, waits, sent = found[mixing, 64][0]
        assert launches <= found[mixing, 4][0][0] + 5
        assert (waits, sent) == (0, models * 64 * 8 * 24 * 4)


def mixer_with(topology="ring", optimizer=lambda parameters: SGD(parameters, momentum=0.9), **options):
    model = nn.Linear(2, 2)
    return GossipMixer(
        model, topology, optimizer=optimizer(model.parameters()), **{"momentum_mixing": "mixed"} | options
    )


@pytest.mark.parametrize(
    ("options", "way_out"),
    [
        ({"momentum_mixing": "quasi_global"}, "'mixed' or 'quasi-global'"),
        ({"optimizer": lambda _: None}, "pass optimizer="),
        ({"optimizer": AdamW}, "got AdamW.*Use SGD"),
        ({"optimizer": RMSprop, "momentum_mixing": "quasi-global"}, "got RMSprop.*Use SGD"),
        ({"optimizer": SGD}, "pass momentum=0.9"),
        ({"optimizer": lambda given: SGD([p.detach() for p in given], momentum=0.9)}, "master_weights="),
        ({"compressor": "sign"}, "message_dtype='int8'"),
        ({"trigger": "constant:1"}, "message_dtype='int8'"),
        ({"outer": "auto"}, "mix_momentum=True"),
        ({"split_batch": True}, "remove it"),
        ({"topology": "tree-packing"}, "one-peer-exponential"),
        ({"topology": "pairwise"}, "one-peer-exponential"),
        ({"topology": "teleportation:active=2"}, "one-peer-exponential"),
        ({"every": 2}, r"use mix\(\)"),
    ],
)
def test_unsupported_settings_are_refused(options, way_out):
    with pytest.raises(InputError, match=way_out):
        mixer_with(**options).start()


def test_a_run_resumes_with_another_momentum():
    with pytest.warns(RuntimeWarning, match="momentum_mixing was 'local' and is 'mixed'"):
        mixer_with().load_state_dict(mixer_with(momentum_mixing="local").state_dict())
