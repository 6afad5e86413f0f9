"""Isotropic outer steps against NumPy's SVD, exact means in compressed messages, and Muon against PyTorch's."""

import copy
import threading
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn

from topokit import design
from topokit.errors import InputError
from topokit_trainer import TrainConfig
from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.averaging.interface import ExchangeBlock
from topokit_trainer.common.outer import isotropy
from topokit_trainer.common.outer.isotropy import (
    SINGULAR_VALUE_FLOOR,
    isotropic,
    polar_by_eigenvalues,
    polar_by_newton_schulz,
)
from topokit_trainer.common.parameters.layout import Fragment, Layout
from topokit_trainer.common.parameters.rows import ParameterRows
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport.exchange import Exchange
from topokit_trainer.gossip import OuterStep
from topokit_trainer.runner.local.optimizers import configured_optimizer

from support.cases.algorithms import case_of
from support.cases.grids import grid
from support.gossip.workers import run_all
from support.mixer.isotropic import EVERY, MATRICES, SPECTRA, STEPS, model_of, noise, take_steps, with_spectrum
from support.oracles.compressors import normal
from support.oracles.equations import auto_direction, iso

pytestmark = pytest.mark.integration

METHODS = ("isotropic", "isoloco", "gossip-isoloco")


@pytest.mark.parametrize(("polar", "tolerance"), [(polar_by_eigenvalues, 0.01), (polar_by_newton_schulz, 0.003)])
def test_singular_values_become_one_and_zeros_stay(polar, tolerance):
    U, _, Vt = np.linalg.svd(normal(20, 50).numpy(), full_matrices=False)
    S = np.append(np.geomspace(1, 0.01, 18), [0, 0])
    found = polar(torch.tensor(U * S @ Vt / np.linalg.norm(S), dtype=torch.float32)[None])[0].numpy()
    assert np.linalg.norm(found - U * (S > 0) @ Vt, 2) < tolerance


def test_newton_schulz_raises_every_singular_value_as_defined():
    values = torch.cat(
        [torch.logspace(-6, 0, 3000), SINGULAR_VALUE_FLOOR * torch.linspace(0.8, 1.2, 400), torch.tensor([1.001])]
    )
    found = polar_by_newton_schulz(values.view(-1, 1, 1)).flatten()
    torch.testing.assert_close(found, (values / SINGULAR_VALUE_FLOOR).clamp(max=1), rtol=0.003, atol=0)


def first_round(G):
    """Return an outer gradient, a momentum of zero, and weights without small rows or columns."""
    return G, 0 * G, 0 * G + 1


@pytest.mark.parametrize("halfway", [False, True])
@pytest.mark.parametrize("spectrum", SPECTRA)
def test_a_cpu_is_within_one_percent_of_the_exact_step(spectrum, halfway):
    G = with_spectrum(SPECTRA[spectrum])
    expected = auto_direction(*first_round(G.double().numpy())) if halfway else iso(G.double().numpy())
    found = isotropy.scaled_halfway_(*first_round(G.clone())) if halfway else isotropic(G)
    assert np.linalg.norm(found.numpy() - expected) < 0.01 * np.linalg.norm(expected)


BACKENDS = (
    [torch.backends.cuda.matmul, torch.backends.mkldnn.matmul] if hasattr(torch.backends, "fp32_precision") else []
)


@pytest.fixture
def precisions():
    """Yield a function that returns the precision of each backend's products, and restore the settings afterwards."""
    before = [backend.fp32_precision for backend in BACKENDS]
    yield lambda: [backend.fp32_precision for backend in BACKENDS]
    torch.set_float32_matmul_precision("highest")
    for backend, setting in zip(BACKENDS, before, strict=True):
        backend.fp32_precision = setting


@pytest.mark.parametrize("setting", ["high", "medium", *(["tf32"] if BACKENDS else [])])
def test_tf32_is_turned_off_during_the_step_only(setting, precisions):
    if setting == "tf32":
        torch.backends.cuda.matmul.fp32_precision = setting
    else:
        torch.set_float32_matmul_precision(setting)
    before = precisions()
    during = set()

    def polar(X):
        during.update([torch.get_float32_matmul_precision(), *precisions()])
        return X

    with mock.patch.object(isotropy, "polar_by_eigenvalues", polar):
        isotropic(torch.ones(1, 2, 2))
    assert during - {"ieee"} == {"highest"}
    assert precisions() == before
    assert setting == "tf32" or torch.get_float32_matmul_precision() == setting


def test_tf32_stays_off_if_another_thread_ends_its_step_first(precisions):
    torch.set_float32_matmul_precision("high")
    began = threading.Event()
    first_is_done = threading.Event()
    during = []
    second = threading.Thread(target=isotropic, args=(torch.ones(1, 2, 2),))

    def polar(X):
        if threading.current_thread() is second:
            began.set()
            first_is_done.wait(60)
        else:
            second.start()
            began.wait(0.2)  # the second thread gets this time to overlap with the first, if it can
        during.append(torch.get_float32_matmul_precision())
        return X

    with mock.patch.object(isotropy, "polar_by_eigenvalues", polar):
        isotropic(torch.ones(1, 2, 2))
        first_is_done.set()
        second.join()
    assert during == ["highest", "highest"]
    assert torch.get_float32_matmul_precision() == "high"


@pytest.mark.skipif(not BACKENDS, reason="needs the settings of PyTorch 2.9")
def test_tf32_can_still_be_turned_off_for_all_backends_after_a_step(precisions):
    for backend in BACKENDS:
        backend.fp32_precision = "none"
    try:
        torch.backends.fp32_precision = "tf32"
        isotropic(torch.ones(1, 2, 2))
        assert precisions() == ["tf32", "tf32"]
        torch.backends.fp32_precision = "ieee"
        assert precisions() == ["ieee", "ieee"]
    finally:
        torch.backends.fp32_precision = "none"


def test_zero_and_nan_matrices_do_not_affect_the_rest_of_the_batch():
    G = normal(3, 9, 4)
    G[0], G[1, 0, 0] = 0, torch.nan
    zero, broken, sound = isotropic(G)
    U, S, Vt = np.linalg.svd(G[2].numpy(), full_matrices=False)
    assert not zero.any()
    assert broken.isnan().all()
    np.testing.assert_allclose(sound, S.mean() * U @ Vt, atol=1e-12)


@pytest.mark.parametrize("rank", [0, 1, 4])
def test_halfway_keeps_the_norm_and_the_rank(rank):
    G = normal(9, 4)[:, :rank] @ normal(4, 4)[:rank]
    found = isotropy.scaled_halfway_(*first_round(G[None].mT.clone()))[0].T
    assert float(found.norm()) == pytest.approx(float(G.norm()))
    assert np.linalg.matrix_rank(found, tol=1e-8) == rank
    if rank:
        np.testing.assert_allclose(found, auto_direction(*first_round(G[None].numpy()))[0], atol=1e-8)


@pytest.mark.parametrize("alignment", [0, -0.5, 2])
def test_the_direction_of_auto_follows_its_equations(alignment):
    G, other = normal(2, 3, 17, 20) * torch.logspace(-4, 0, 20) * torch.logspace(0, 2, 17)[:, None]
    G[0, 2] = G[1, :, 5] = G[2, 3, 4] = 0
    V = alignment * (G + other)
    W = other * torch.logspace(0, -2, 20) * torch.logspace(-2, 0, 17)[:, None]
    W[2] = 0
    for stored in (G.clone(), G.mT.contiguous().mT):
        found = isotropy.scaled_halfway_(stored, V, W)
        np.testing.assert_allclose(found, auto_direction(G.numpy(), V.numpy(), W.numpy()), rtol=1e-7)


@pytest.mark.parametrize("scale", [0, 1e-40, 1e-25, 1e-20, 1e-10, 1e10])
def test_auto_keeps_the_size_of_a_small_column_and_of_a_matrix(scale):
    G = normal(2, 6, 12).float()
    G[0, :, 3] *= min(scale, 1)
    G[1] *= scale
    found = isotropy.scaled_halfway_(G.clone(), 0 * G, 0 * G)
    torch.testing.assert_close(found.double().norm(dim=1), G.double().norm(dim=1), rtol=0.4, atol=1e-18 * bool(scale))


def test_auto_does_not_turn_the_outer_gradient_of_an_input_whose_weights_are_small():
    G, W = normal(2, 1, 6, 12)
    W[..., 3] /= 1000
    change = (isotropy.scaled_halfway_(G.clone(), 0 * G, W) - G)[0].norm(dim=0)
    assert change[3] < 1e-4 * change.median()


def test_beside_a_huge_column_the_others_keep_their_order_of_magnitude():
    G = normal(1, 6, 12).float()
    G[0, :, 3] *= 1e10
    growth = isotropy.scaled_halfway_(G.clone(), 0 * G, 0 * G).norm(dim=1) / G.norm(dim=1)
    assert 0.9 < growth.min() <= growth.max() < 10


def test_a_rounding_error_in_the_momentum_of_auto_dies_out():
    """Ranks on different hardware get the same mean, but never average their momentum."""
    first, *gradients = normal(100, 8, 16)
    V = torch.stack([first, first + 1e-6])
    for G in gradients:
        V = 0.8 * V + isotropy.scaled_halfway_((G - 0.7 * V[0]).repeat(2, 1, 1), V, 0 * V)
    assert (V[0] - V[1]).abs().max() < 1e-9


def test_halfway_does_not_move_masked_weights():
    G = normal(1, 6, 6).tril()
    found = isotropy.scaled_halfway_(*first_round(G.clone()))
    assert torch.equal(found == 0, G == 0)
    assert torch.linalg.cond(found) < torch.linalg.cond(G)


NODES = {"one-peer-exponential": 16, "one-peer-hypercube": 8, "hyper-cuboid": 12, "complete": 5}


def take_mean(averaging, turn, values, errors, layout):
    shape = Fragment([slice(0, x.shape[1]) for x in values], layout, layout.size)
    block = ExchangeBlock(turn, 0, shape, [x.dtype for x in values], 1, values, errors)
    for _ in averaging.run(averaging.members.transport(values), block, 0):
        pass


# Along trees, int:4 drops the errors that exceed its next step; `test_four_bit_mean` has its equations.
LOSSLESS = [*grid(list(NODES), ["int:4,64", "top-k:0.2+sign", "bf16", "qsgd:7"]), ("hyper-cuboid", "int:4")]


@pytest.mark.parametrize(("name", "compressor"), LOSSLESS)
def test_all_nodes_get_the_same_mean_and_nothing_is_lost(name, compressor):
    n = NODES[name]
    schedule, layout = design(name, n), Layout.of_rows(ParameterRows([nn.Parameter(torch.zeros(320))]), None)
    step = OuterStep("diloco" if name == "complete" else "gossip-isoloco")
    means = step.means(schedule, RoundEngine(schedule, Exchange(World())), compressor)
    given, error, total = normal(5, n, 320, dtype=torch.float32), torch.zeros(n, 320), 0
    for number, x in enumerate(given.clone()):
        take_mean(means, number, [x, x[:, :0]], [error, error[:, :0]], layout)  # a stack may have no columns
        assert torch.equal(x, x[:1].expand_as(x))
        total += x[0]
    assert error.mean(0).norm() < given.sum(0).mean(0).norm()
    torch.testing.assert_close(total + error.mean(0), given.sum(0).mean(0))


def test_an_all_reduce_with_rand_k_gives_the_mean_at_the_places_drawn():
    schedule, x = design("complete", 4), normal(4, 400)
    means, mean = OuterStep("diloco").means(schedule, RoundEngine(schedule, Exchange(World())), "rand-k:0.1"), x.mean(0)
    take_mean(means, 0, [x], [torch.zeros_like(x)], Layout([]))
    assert int(torch.isclose(x[0], mean).sum()) == int(x[0].count_nonzero()) == 40


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (
            {"schedule": design("ring", 6), "outer_compressor": "none"},
            "bit-identical mean, but the rounds of ring-6 on 6 nodes do not",
        ),
        ({"schedule": design("base-2", 7)}, "on 7 nodes do not; use the topology 'hyper-cuboid'"),
        ({"fragments": 4, "outer_overlap": 0}, "the model has only 2; use at most 2 fragments, not 4"),
        ({"scale_beta2": True}, "only applies to adam, adamw and muon"),
    ],
)
def test_gossip_isoloco_refuses_unsupported_settings(changes, message):
    with pytest.raises(InputError, match=message):
        case_of("gossip-isoloco", **changes)


def by_hand(method, nodes, name, shape):
    step, schedule, phi, v = OuterStep(method), design("one-peer-exponential", nodes), 0, 0
    for turn in range(STEPS // EVERY):
        g = -np.array([sum(noise(i, turn * EVERY + t, shape) for t in range(EVERY)) for i in range(nodes)])
        if method != "isotropic":
            g[:] = g.mean(0)
        g = iso(g.reshape(nodes, shape[0], -1)).reshape(g.shape) if name in MATRICES else g
        v = step.momentum * v + g
        phi = np.tensordot(schedule.round(turn).to_dense(), phi - step.lr * (g + step.momentum * v), 1)
    return phi


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.parametrize("on_shards", ["gossip-isoloco", "isoloco"])
def test_mixers_with_shards_tied_embeddings_and_convolutions(on_shards):
    hidden = [(OuterStep(m, fragments=2, overlap=2), m == on_shards) for m in ("gossip-isoloco", "isoloco")]
    calls = {(method, sharded): (take_steps, method, None, sharded) for method in METHODS for sharded in (False, True)}
    cases = list(calls)
    calls |= {(o, s, t): (take_steps, o, "int:4", s, t) for o, s in hidden for t in (None, EVERY)}
    calls["apart"] = take_steps, "gossip-isoloco", "int:4", False, None, torch.bfloat16, True
    calls |= {(s, "all-reduce"): (take_steps, "isoloco", "int:16", s) for s in (False, True)}
    calls["packed"] = take_steps, "isotropic", "int:16"
    found = run_all(4, calls)
    for name, parameter in model_of().named_parameters():
        mean = by_hand("isotropic", 4, name, parameter.shape).mean(0)
        np.testing.assert_allclose(found["packed"][0][name], mean, atol=1e-2)
        for method, sharded in cases:
            expected = by_hand(method, 2 if sharded else 4, name, parameter.shape).repeat(1 + sharded, axis=0)
            np.testing.assert_allclose([rank[name] for rank in found[method, sharded]], expected, atol=1e-9)
        for outer, sharded in hidden:
            for whole, resumed in zip(found[outer, sharded, None], found[outer, sharded, EVERY], strict=True):
                assert np.array_equal(whole[name], resumed[name])  # saved in the first round of an exchange
            for whole, packed in zip(found["isoloco", sharded], found[sharded, "all-reduce"], strict=True):
                np.testing.assert_allclose(packed[name], whole[name], atol=0.02)
        assert all(np.array_equal(rank[name], found["apart"][0][name]) for rank in found["apart"])


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="needs PyTorch 2.9")
def test_muon_matches_pytorch_for_matrices_and_adamw_for_the_rest():
    make = configured_optimizer(TrainConfig(optimizer="muon", lr=0.1, beta2=0.81, scale_beta2=True), nodes=2)
    model, other = (model_of(sharded=True, dtype=torch.float32) for _ in range(2))
    matrices = [other.tall.weight, other.wide.weight, other.one.weight]
    muon = torch.optim.Muon(matrices, lr=0.1, weight_decay=0, adjust_lr_fn="match_rms_adamw")
    adam = torch.optim.Adam(list(set(other.parameters()) - set(matrices)), lr=0.1, betas=(0.9, 0.9))
    both = make(model)
    for step in range(3):
        for p in (*model.parameters(), *other.parameters()):
            p.grad = torch.from_numpy(noise(0, step, p.shape)).float()
        for optimizer in (both, muon, adam):
            optimizer.step()
        state, both = copy.deepcopy(both.state_dict()), make(model)
        both.load_state_dict(state)
    torch.testing.assert_close(model.state_dict(), other.state_dict())
    assert case_of("isotropic", optimizer="muon", momentum=0.0).nodes.optimizer.kind.endswith("for each node")
