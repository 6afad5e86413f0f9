"""A round of the core mixes PyTorch's tensors, although the core does not import PyTorch."""

import pytest
import torch

from topokit import design

W = design("one-peer-exponential", 5).round(1)
DENSE = torch.from_numpy(W.to_dense())


@pytest.mark.parametrize("shape", [(5,), (5, 3), (5, 5, 2), (5, 0)])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32, torch.float64])
def test_a_tensor_keeps_its_shape_and_type(shape, dtype):
    x = torch.randn(shape, generator=torch.Generator().manual_seed(0)).to(dtype)
    torch.testing.assert_close(W @ x, torch.tensordot(DENSE, x.double(), dims=1).to(dtype))


def test_gradients_flow_to_the_senders():
    x = torch.randn(5, 2, 2, dtype=torch.float64, generator=torch.Generator().manual_seed(0), requires_grad=True)
    assert torch.autograd.gradcheck(lambda x: W @ x, x)
    assert torch.autograd.gradgradcheck(lambda x: (W @ x) ** 2, x)


def test_autocast_does_not_round_the_parameters():
    x = torch.nn.Parameter(torch.linspace(1, 1.001, 10).reshape(5, 2))
    with torch.autocast("cpu"):
        mixed = W @ x
    assert torch.equal(mixed, W @ x)


def test_integers_give_floats_and_a_nan_reaches_only_neighbours():
    assert torch.equal(W @ torch.eye(5, dtype=torch.int64), DENSE.float())
    assert torch.equal((W @ torch.tensor([torch.nan, 0, 0, 0, 0])).isnan(), DENSE[:, 0] != 0)


@pytest.mark.gpu
def test_a_tensor_stays_on_the_gpu():
    x = torch.arange(10.0).reshape(5, 2)
    mixed = W @ x.cuda()
    assert mixed.is_cuda
    torch.testing.assert_close(mixed.cpu(), W @ x)
