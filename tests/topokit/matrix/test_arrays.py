"""A round mixes the first axis of the user's arrays. `test_rounds_on_tensors` has those of PyTorch."""

import numpy as np
import pytest
from scipy import sparse

from topokit import InputError, design

W = design("one-peer-exponential", 5).round(1)


@pytest.mark.parametrize("shape", [(5,), (5, 3), (5, 5, 2), (5, 2, 1, 4), (5, 0, 2)])
@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64, np.longdouble, np.complex64])
def test_shape_and_floating_type_are_kept(shape, dtype):
    x = np.random.default_rng(0).normal(size=shape[::-1]).astype(dtype).T  # not contiguous
    mixed = W @ x
    assert (mixed.shape, mixed.dtype) == (shape, dtype)
    expected = np.tensordot(W.to_dense(), x, axes=1)
    np.testing.assert_allclose(mixed, expected, atol=max(4 * np.finfo(dtype).eps, 1e-15))


def test_equal_values_stay_equal_in_half_precision():
    x = np.full((7, 2), 0.1, dtype=np.float16)
    assert np.array_equal(design("complete", 7).round(0) @ x, x)


def test_integers_give_floats_and_sparse_values_stay_sparse():
    assert (W @ [0, 0, 1, 0, 0]).tolist() == W.to_dense()[:, 2].tolist()
    assert np.array_equal((W @ sparse.eye_array(5)).toarray(), W.to_dense())


@pytest.mark.parametrize("shape", [(), (10,), (3, 5)])
def test_a_first_axis_of_another_length_is_named(shape):
    with pytest.raises(InputError, match=r"mixes 5 rows.*got shape \("):
        W @ np.ones(shape)
