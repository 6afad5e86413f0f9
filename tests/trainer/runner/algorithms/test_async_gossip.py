"""Asynchronous gossip with a simulated clock against plain NumPy, one event after the other, and exact decay rates."""

import numpy as np
import pytest
import torch

from topokit import design
from topokit.convergence.acid import acid_constants_of
from topokit_trainer import Trainer
from topokit_trainer.common.averaging.acid import acid_dynamics_of

from support.cases.problems import blobs, linear, settings
from support.oracles.event_by_event import run_by_hand
from support.oracles.second_moments import Lifted
from support.runner.workers import final_parameters

NODES, UNITS = 8, 12
VARIANTS = {
    "gossip": {"algorithm": "async-gossip"},
    "acid": {"algorithm": "async-gossip", "acid": True},
    "ad-psgd": {"algorithm": "ad-psgd"},
    "diloco": {"algorithm": "async-diloco", "acid": True, "local_steps": 3, "outer_step": "0.6,0.8"},
}


def made(graph="ring", seed=5, rate=1.0, nodes=NODES, **changes):
    config = settings(**({"steps": UNITS, "lr": 0.1, "perturb": 0.1} | changes))
    return Trainer(design("pairwise", nodes, graph=graph, seed=seed, rate=rate), config, model=linear, data=blobs())


def second_copies(trainer):
    lead = torch.cat(trainer.nodes.states["lead"].tensors, dim=1).numpy()
    return final_parameters(trainer) + np.array([pair.scale for pair in trainer.algorithm.pairs]) * lead


def by_hand(trainer, start):
    """Run the events in NumPy, with the paper's constants. A unit of time is one gradient, so local steps lower eta."""
    eta, alpha_tilde = 0.0, 0.5
    if trainer.config.acid:
        constants = acid_constants_of(trainer.schedule)
        eta = 1 / (2 * np.sqrt(constants.chi1 * constants.chi2)) / trainer.config.local_steps
        alpha_tilde = np.sqrt(constants.chi1 / constants.chi2) / 2
    late = trainer.config.algorithm == "ad-psgd"
    outer = (0.6, 0.8) if trainer.config.algorithm == "async-diloco" else None
    return run_by_hand(trainer, start, eta, alpha_tilde, late, outer)


OPTIONS = {
    "momentum": {"momentum": 0.9, "weight_decay": 0.01, "speeds": "1,2:0.2,5:3", "lr_schedule": "cosine"},
    "warm-up": {"lr_schedule": "cosine", "warmup": 4},
    "nesterov": {"momentum": 0.5, "nesterov": True, "clip": 0.2, "gradients": "vmap"},
}


@pytest.mark.parametrize(("graph", "options"), [("ring", "nesterov"), ("star", "momentum")])
@pytest.mark.parametrize("variant", VARIANTS)
def test_waves_match_processing_events_one_by_one(graph, variant, options):
    trainer = made(graph, **VARIANTS[variant], **OPTIONS[options])
    start = final_parameters(trainer).copy()
    final = trainer.run().final
    x, tilde = by_hand(trainer, start)
    found = final_parameters(trainer)
    assert np.abs(found - start).max() > 0.1
    assert np.abs(found - found.mean(axis=0)).max() > 1e-3
    assert np.abs(found - x).max() < 1e-10
    if trainer.config.acid:
        assert np.abs(second_copies(trainer) - tilde).max() < 1e-10
        assert np.abs(tilde - x).max() > 1e-3
    events = [trainer.algorithm.clocks.events(t) for t in range(UNITS)]
    averagings = sum(e.averagings for e in events)
    gradients = (sum(len(e.times) for e in events) - averagings) * trainer.config.local_steps
    assert final["gradients"] == gradients / NODES
    assert final["averagings_per_gradient"] == 2 * averagings / gradients
    assert final["round"] == averagings
    assert final["epoch"] == pytest.approx(UNITS * trainer.algorithm.clocks.speeds.mean() / 4)  # batches of an epoch
    size = trainer.nodes.stacks.bytes_per_node
    assert final["bytes_sent_per_node"] == round(2 * averagings * size / NODES)
    if variant == "ad-psgd":
        assert averagings == gradients


# Gossip alone


def drifts(trainer, units):
    """How far the sum of x + x~ and that of x alone move from where they start, at most."""
    trainer.algorithm._take_gradient_steps = lambda nodes, rows: None
    noise = torch.Generator().manual_seed(3)
    for stack in trainer.nodes.states["lead"].tensors:
        stack.add_(torch.randn(stack.shape, generator=noise, dtype=stack.dtype))
    both = (final_parameters(trainer) + second_copies(trainer)).sum(axis=0)
    alone = final_parameters(trainer).sum(axis=0)
    drift = [0.0, 0.0]
    for unit in range(units):
        trainer.algorithm.step(trainer.nodes, unit)
        drift[0] = max(drift[0], np.abs((final_parameters(trainer) + second_copies(trainer)).sum(0) - both).max())
        drift[1] = max(drift[1], np.abs(final_parameters(trainer).sum(axis=0) - alone).max())
    return drift


def test_the_sum_of_both_copies_is_kept_to_the_last_digits():
    trainer = made(lr=0.0, perturb=1.0, acid=True, algorithm="async-gossip", nodes=16, rate=2.0)
    both, alone = drifts(trainer, 100)
    assert trainer.algorithm.tally.sum() > 3000
    assert both < 1e-13
    assert alone > 0.01  # x alone is not kept


@pytest.mark.parametrize(
    ("nodes", "graph", "known", "repeats", "within"),
    [
        (8, "path", (0.076756, 0.194081), 200, 0.2),
        pytest.param(12, "ring", (0.130683, 0.255261), 4000, 0.06, marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("acid", [False, True])
def test_gossip_alone_decays_as_fast_as_the_lifted_operator_says(nodes, graph, known, acid, repeats, within):
    """From the slowest start, whose second moments decay at one rate from the first moment on: four standard errors."""
    schedule = design("pairwise", nodes, graph=graph, seed=1)
    dynamics, rule = acid_dynamics_of(schedule, acid), schedule.rule
    exact = Lifted(nodes, rule.edges, rule.rates, dynamics.eta, dynamics.alpha, dynamics.alpha_tilde)
    assert round(exact.rate, 6) == known[acid]
    config = settings(algorithm="async-gossip", acid=acid, steps=1, lr=0.0, speeds="1e-12", batch_size=2)
    width = exact.slowest.shape[1]
    trainer = Trainer(schedule, config, model=lambda: torch.nn.Linear(5, 5), data=blobs())
    units, left = 2, []
    for repeat in range(repeats):
        x, tilde = np.split(exact.slowest, 2) if acid else (exact.slowest, exact.slowest)
        trainer.nodes.parameters[0].zero_()[:, :width] = torch.from_numpy(x)
        if acid:
            for pair in trainer.algorithm.pairs:
                pair.scale[0] = 1.0
            trainer.nodes.states["lead"].tensors[0].zero_()[:, :width] = torch.from_numpy(tilde - x)
        for unit in range(units):
            trainer.algorithm.step(trainer.nodes, repeat * units + unit)
        left.append(
            np.square(final_parameters(trainer)).sum() + (np.square(second_copies(trainer)).sum() if acid else 0)
        )
    assert trainer.algorithm.tally[:, 0].sum() == 0
    mean, error = np.mean(left), np.std(left) / np.sqrt(repeats)
    measured, tolerance = -np.log(mean) / units, 4 * error / mean / units
    assert tolerance < within * exact.rate
    assert abs(measured - exact.rate) < tolerance
    assert abs(measured - known[not acid]) > 2 * tolerance, "it cannot tell them apart"
