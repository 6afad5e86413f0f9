"""Isotropic steps on a CUDA device, against NumPy's SVD in float64."""

import numpy as np
import pytest
import torch
from torch import nn

from topokit_trainer.common.outer.isotropy import isotropic, make_isotropic_, scaled_halfway_
from topokit_trainer.common.parameters.layout import Layout
from topokit_trainer.common.parameters.rows import ParameterRows

from support.mixer.isotropic import SPECTRA, with_spectrum
from support.oracles.compressors import normal
from support.oracles.equations import auto_direction, iso

pytestmark = [pytest.mark.integration, pytest.mark.gpu]


def error_of(found, expected):
    return np.linalg.norm(found.cpu().numpy() - expected) / np.linalg.norm(expected)


def test_a_gpu_is_within_a_third_of_a_percent_of_the_exact_step_even_with_tf32():
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("high")
    try:
        for name, values in SPECTRA.items():
            G = with_spectrum(values)
            assert error_of(isotropic(G.cuda()), iso(G.double().numpy())) < 0.003, name
    finally:
        torch.set_float32_matmul_precision(before)


def test_the_direction_of_auto_is_exact_in_small_columns_too():
    scales = torch.logspace(-5, 0, 20)
    G, V = normal(2, 3, 6, 20) * scales
    W = V / scales.sqrt()
    found = scaled_halfway_(G.float().cuda(), V.float().cuda(), W.float().cuda()).cpu()
    assert error_of(found / scales, auto_direction(G.numpy(), V.numpy(), W.numpy()) / scales.numpy()) < 0.003


def test_each_matrix_of_a_batch_returns_to_its_place():
    """Wide, tall, transposed and channels-last matrices of 6 x 20 share one call, and experts have their own."""
    tensors = [torch.ones(6, 20), torch.ones(20, 6), torch.ones(20, 6).T, torch.ones(5), torch.ones(3, 20, 17)]
    tensors.append(torch.ones(6, 5, 2, 2).to(memory_format=torch.channels_last))
    rows = ParameterRows(nn.Parameter(x.clone()) for x in tensors * 2)
    layout = Layout.of_rows(rows, None)
    before = normal(2, rows.stacks[0].shape[1])
    for device in ("cpu", "cuda"):
        after = before.to(device, copy=True)
        make_isotropic_([after], layout)
        for entry in layout.entries:
            shape = (2, *entry.local.shape)
            strides = (before.stride(0), *entry.local.stride())
            old, new = (x[:, entry.columns].as_strided(shape, strides) for x in (before, after.cpu()))
            if entry.matrices:
                matrices = old.flatten(0, 1) if entry.matrices > 1 else old.flatten(2)
                assert error_of(new, iso(matrices.numpy()).reshape(shape)) < 0.003
            else:
                assert torch.equal(new, old)
