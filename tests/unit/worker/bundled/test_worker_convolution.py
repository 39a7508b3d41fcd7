"""Tests convolution, pooling, dense layers and the loss against naive loops and finite differences."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import numpy.typing as npt
import pytest

from paramserver.worker.bundled.training.convolution import overlapped, pooled, unpooled, windows
from paramserver.worker.bundled.training.layers import (
    cross_entropy,
    dense,
    mean_cross_entropy,
    product,
    rectified,
    total,
)

Float = npt.NDArray[np.float64]


def plain_convolution(images: Float, weight: Float, margin: int) -> Float:
    """Compute a convolution naively, with a loop over every output and weight."""
    count, height, width, channels = images.shape
    side, filters = weight.shape[0], weight.shape[-1]
    result = np.zeros((count, height + 2 * margin - side + 1, width + 2 * margin - side + 1, filters))
    for image, row, column, output in np.ndindex(*result.shape):
        for top, left, channel in np.ndindex(side, side, channels):
            y, x = row + top - margin, column + left - margin
            if 0 <= y < height and 0 <= x < width:
                result[image, row, column, output] += images[image, y, x, channel] * weight[top, left, channel, output]
    return result


def differences(function: Callable[[], float], values: Float, step: float = 1e-6) -> Float:
    """Return the central differences of `function`, perturbing each element of `values` in place."""
    result = np.empty_like(values)
    for index in np.ndindex(values.shape):
        kept = values[index]
        values[index] = kept + step
        above = function()
        values[index] = kept - step
        below = function()
        values[index] = kept
        result[index] = (above - below) / (2 * step)
    return result


@pytest.mark.parametrize("margin", [0, 1])
@pytest.mark.parametrize("shape", [(2, 5, 4, 1), (1, 4, 6, 3)])
def test_im2col_convolution_matches_the_naive_loop(shape: tuple[int, int, int, int], margin: int) -> None:
    random = np.random.default_rng(1)
    images, weight = random.normal(size=shape), random.normal(size=(3, 3, shape[3], 2))
    expected = plain_convolution(images, weight, margin)
    rows = windows(np, images, 3, margin)
    assert rows.shape == (expected[..., 0].size, 9 * shape[3])
    np.testing.assert_allclose((rows @ weight.reshape(-1, 2)).reshape(expected.shape), expected, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("margin", [0, 1])
def test_convolution_input_gradient_matches_finite_differences(margin: int) -> None:
    random = np.random.default_rng(2)
    images, weight = random.normal(size=(2, 5, 4, 2)), random.normal(size=(18, 3))
    upstream = random.normal(size=(len(windows(np, images, 3, margin)), 3))
    by_images = overlapped(np, upstream @ weight.T, images.shape, 3, margin)
    numeric = differences(lambda: float((windows(np, images, 3, margin) @ weight * upstream).sum()), images)
    np.testing.assert_allclose(by_images, numeric, rtol=1e-5, atol=1e-7)


def test_max_pooling_drops_an_odd_last_row_and_column() -> None:
    images = np.random.default_rng(3).normal(size=(2, 5, 7, 3))
    output = pooled(np, images)
    assert output.shape == (2, 2, 3, 3)
    for image, row, column, channel in np.ndindex(*output.shape):
        pool = images[image, 2 * row : 2 * row + 2, 2 * column : 2 * column + 2, channel]
        assert output[image, row, column, channel] == pool.max()


def test_pooling_gradient_matches_finite_differences() -> None:
    random = np.random.default_rng(4)
    images = random.normal(size=(2, 5, 6, 2))
    upstream = random.normal(size=(2, 2, 3, 2))
    numeric = differences(lambda: float((pooled(np, images) * upstream).sum()), images)
    np.testing.assert_allclose(unpooled(np, upstream, images, pooled(np, images)), numeric, rtol=1e-5, atol=1e-8)


def test_pooling_gradient_goes_to_the_first_of_tied_values() -> None:
    images = np.ones((1, 2, 2, 1))
    by_images = unpooled(np, np.full((1, 1, 1, 1), 5.0), images, pooled(np, images))
    assert by_images.ravel().tolist() == [5, 0, 0, 0]


def test_dense_layer_gradients_match_finite_differences() -> None:
    """For a dense layer with ReLU, the weight, input and bias gradients match central differences."""
    random = np.random.default_rng(5)
    inputs, weight, bias = random.normal(size=(4, 3)), random.normal(size=(3, 5)), random.normal(size=5)
    upstream = random.normal(size=(4, 5))

    def loss() -> float:
        return float((rectified(np, dense(np, inputs, weight, bias)) * upstream).sum())

    opened = upstream * (dense(np, inputs, weight, bias) > 0)
    np.testing.assert_allclose(product(np, inputs.T, opened), differences(loss, weight), rtol=1e-5, atol=1e-8)
    np.testing.assert_allclose(product(np, opened, weight.T), differences(loss, inputs), rtol=1e-5, atol=1e-8)
    np.testing.assert_allclose(total(opened), differences(loss, bias), rtol=1e-5, atol=1e-8)


def test_cross_entropy_gradient_matches_finite_differences() -> None:
    """The loss also matches its formula, and a loss scale of 8 multiplies the gradient by 8."""
    random = np.random.default_rng(6)
    logits, labels = random.normal(size=(5, 4)), np.array([0, 3, 1, 3, 2])
    loss, gradient = mean_cross_entropy(np, logits, labels)
    expected = -np.log(np.exp(logits)[np.arange(5), labels] / np.exp(logits).sum(axis=1)).mean()
    assert loss == pytest.approx(expected)
    numeric = differences(lambda: float(mean_cross_entropy(np, logits, labels)[0]), logits)
    np.testing.assert_allclose(gradient, numeric, rtol=1e-5, atol=1e-9)
    np.testing.assert_allclose(mean_cross_entropy(np, logits, labels, 8.0)[1], 8 * gradient, rtol=1e-14)


def test_float16_sums_accumulate_in_float32() -> None:
    """4,096 ones add up exactly. A result beyond the float16 range still overflows, and the loss is float32."""
    ones = np.ones((4096, 1), np.float16)
    half = product(np, ones.T, ones)
    assert (half.dtype, half[0, 0]) == (np.float16, 4096)  # a sum in float16 stops at 2048
    assert total(ones).tolist() == [4096]
    with np.errstate(over="ignore"):
        assert product(np, np.full((1, 2), 60000, np.float16), np.ones((2, 1), np.float16))[0, 0] == np.inf
    losses, _ = cross_entropy(np, np.zeros((3, 1000), np.float16), np.zeros(3, np.int64))
    assert losses.dtype == np.float32
    assert losses == pytest.approx(np.log(1000))
