"""A round of the core mixes PyTorch's tensors, although the core does not import PyTorch."""

import pytest
import torch

from topokit import design
from topokit.matrix import MixingMatrix

W = design("one-peer-exponential", 5).round(1)
DENSE = torch.from_numpy(W.to_dense())


@pytest.mark.parametrize("shape", [(5,), (5, 3), (5, 5, 2), (5, 0)])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32, torch.float64])
def test_a_tensor_keeps_its_shape_and_type(shape, dtype):
    x = torch.randn(shape, generator=torch.Generator().manual_seed(0)).to(dtype)
    torch.testing.assert_close(W @ x, torch.tensordot(DENSE, x.double(), dims=1).to(dtype))


def test_a_sparse_tensor_gives_a_dense_product():
    x = torch.eye(5, dtype=torch.float64)
    torch.testing.assert_close(W @ x.to_sparse(), DENSE)


def test_gradients_flow_to_the_senders():
    x = torch.randn(5, 2, 2, dtype=torch.float64, generator=torch.Generator().manual_seed(0), requires_grad=True)
    assert torch.autograd.gradcheck(lambda x: W @ x, x)
    assert torch.autograd.gradgradcheck(lambda x: (W @ x) ** 2, x)


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:`torch.jit.script`")  # PyTorch calls it for forward derivatives
def test_function_transforms_work():
    x = torch.arange(30.0, dtype=torch.float64).reshape(5, 3, 2)
    expected = torch.tensordot(DENSE, x, dims=1)
    torch.testing.assert_close(torch.vmap(W.__matmul__, in_dims=2, out_dims=2)(x), expected)
    assert torch.autograd.gradcheck(W.__matmul__, x.clone().requires_grad_(), check_forward_ad=True)
    for jacobian in (torch.func.jacrev, torch.func.jacfwd):
        torch.testing.assert_close(jacobian(W.__matmul__)(x[:, 0, 0]), DENSE)


def test_a_round_that_was_used_in_inference_mode_still_has_gradients_and_its_result_can_be_changed():
    W = design("ring", 4).round(0)
    with torch.inference_mode():
        W @ torch.ones(4, 2)
    x = torch.ones(4, 2, requires_grad=True)
    (W @ x).mul_(2).sum().backward()
    torch.testing.assert_close(x.grad, torch.full((4, 2), 2.0))


def test_wide_and_complex_tensors_and_empty_rows(monkeypatch):
    monkeypatch.setattr("topokit.matrix.tensors.MAX_COLUMNS_AT_ONCE", 4)
    monkeypatch.setattr("topokit.matrix.tensors.COLUMNS_PER_BLOCK", 3)
    dense = torch.tensor([[0, 0, 0], [0.5, 0, 2], [0, 0, 0]])
    x = torch.arange(21.0).reshape(7, 3).T
    for values in (x, x[:, :2], x * (1 + 2j)):
        torch.testing.assert_close(MixingMatrix.from_matrix(dense) @ values, dense.to(values.dtype) @ values)


@pytest.mark.filterwarnings("ignore::torch.jit.TracerWarning", "ignore:`torch.jit")
def test_a_traced_product_can_be_saved(tmp_path):
    x = torch.arange(10.0, dtype=torch.float64).reshape(5, 2)
    torch.jit.trace(lambda values: W @ values, torch.ones_like(x)).save(str(tmp_path / "mix.pt"))
    torch.testing.assert_close(torch.jit.load(tmp_path / "mix.pt")(x), DENSE @ x)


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
