"""What training is held to: exact gradients, and the optimum that they lead to."""

import numpy as np
import torch
from torch.nn.functional import one_hot

from topokit_trainer import Trainer

from support.cases.problems import CLASSES, FEATURES, Softmax, blobs


def exact_gradients(trainer: Trainer, decay: float) -> Trainer:
    """Have gradients of whole shares, regularized, computed in closed form."""
    nodes, split = trainer.nodes, CLASSES * FEATURES
    x, y = trainer.data.train.tensors
    shares = torch.from_numpy(np.stack([nodes.batches.shares[node] for node in nodes.keys]))
    x, truth = x[shares], one_hot(y[shares], CLASSES)

    def compute(step: int) -> None:
        (models,), (gradients,) = nodes.parameters, nodes.stacks.gradients
        weight, bias = models[:, :split].view(-1, CLASSES, FEATURES), models[:, None, split:]
        error = ((x @ weight.mT + bias).softmax(-1) - truth) / x.shape[1]
        gradients[:, :split].view_as(weight).copy_(error.mT @ x)
        gradients[:, split:] = error.sum(1)
        gradients.add_(models, alpha=decay)

    nodes.compute_gradients = compute  # type: ignore[method-assign]
    return trainer


def optimum(decay: float) -> np.ndarray:
    """Minimize the regularized mean loss over all samples, by Newton's method."""
    problem, x, h = Softmax(blobs()), np.zeros((FEATURES + 1) * CLASSES), 1e-6

    def gradient(x: np.ndarray) -> np.ndarray:
        return problem.gradient(x, np.arange(len(problem.y))) + decay * x

    for _ in range(20):
        hessian = np.stack([(gradient(x + h * e) - gradient(x - h * e)) / (2 * h) for e in np.eye(x.size)])
        x = x - np.linalg.solve(hessian, gradient(x))
    assert np.abs(gradient(x)).max() < 1e-15
    return x
