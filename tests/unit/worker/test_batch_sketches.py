"""Tests that the sketches of batches differ for other data, and not for other rounding."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from loscar._sync.splitting.batch_fingerprint import has_same_samples, sketch_batch
from loscar_core.errors import MalformedMessageError
from loscar_core.split_work.micro_batches import StepFingerprint
from loscar_core.split_work.sketches import find_different_tensors

NUM_BATCHES = 100


def features() -> Tensor:
    return torch.randn(32, 33)


def mixed_scales() -> Tensor:
    return features() * torch.tensor([1e6] + [1.0] * 32)


def at_rounding_boundaries() -> Tensor:
    """Return float32 values that lie halfway between two values of bfloat16."""
    return (features().bfloat16().float().view(torch.int32) + 0x8000).view(torch.float32)


def images() -> Tensor:
    return torch.randint(1, 255, (8, 3, 32, 32), dtype=torch.uint8)


def add_ulps(values: Tensor) -> Tensor:
    return (values.view(torch.int32) + torch.randint(-4, 5, values.shape, dtype=torch.int32)).view(torch.float32)


def count_differences(make: Callable[[], Tensor], change: Callable[[Tensor], Tensor]) -> int:
    torch.manual_seed(0)
    batches = (make() for _ in range(NUM_BATCHES))
    return sum(bool(find_different_tensors(sketch_batch(batch), sketch_batch(change(batch)))) for batch in batches)


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (mixed_scales, add_ulps),
        (at_rounding_boundaries, lambda x: add_ulps(x).bfloat16()),
        (features, lambda x: x.half()),
        (features, lambda x: x.double()),
        (lambda: torch.full((4,), 0.1), add_ulps),
        (lambda: torch.zeros(4), lambda x: x + 1e-8 * torch.randn(4)),
        (lambda: features().log(), lambda x: x * (1 + 1e-6)),
        (images, lambda x: x + (torch.rand(x.shape) < 0.2)),
    ],
    ids=["ulps", "boundaries", "float16", "float64", "constant", "cancellation", "nan", "image decoder"],
)
def test_other_rounding_is_no_difference(make: Callable[[], Tensor], change: Callable[[Tensor], Tensor]) -> None:
    assert count_differences(make, change) == 0


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (features, lambda x: x.flip(1)),
        (features, lambda x: x * 1.1),
        (features, lambda x: x + 0.1),
        (features, lambda x: x.index_fill(0, torch.tensor(5), 0)),
        (mixed_scales, lambda x: torch.cat([x[:, :1], x[:, 1:].flip(1)], 1)),
        (lambda: torch.randn(90, 33), lambda x: x.index_fill(1, torch.tensor(1), 2)),
        (lambda: 100 + features(), lambda x: x.flip(1)),
        (lambda: 1e-4 * features(), lambda x: x.flip(1)),
        (images, lambda x: x.flip(1)),
        (lambda: torch.randint(50_000, (4, 128)), lambda x: x.roll(1, 1)),
    ],
    ids=["columns", "scale", "shift", "one sample", "mixed", "one column", "offset", "small", "channels", "tokens"],
)
def test_other_data_differ_in_most_batches(make: Callable[[], Tensor], change: Callable[[Tensor], Tensor]) -> None:
    """A sketch has few numbers, so a small change can cancel out in one batch. A probe has at least 16."""
    assert count_differences(make, change) >= 0.8 * NUM_BATCHES


def test_sketch_of_a_wrong_length_is_rejected() -> None:
    with pytest.raises(MalformedMessageError, match="cannot have 11 bytes"):
        StepFingerprint(0, bytes(11), 1, 1)


@pytest.mark.parametrize("num_views", [1, 7, 10])
def test_labels_identify_reloaded_samples_after_any_number_of_augmented_views(num_views: int) -> None:
    def load(first_label: int) -> list[Tensor]:
        return [*(features() for _ in range(num_views)), first_label + torch.arange(32), features()]

    assert has_same_samples(load(0), reloaded=load(0), other_batch=load(100))
    assert not has_same_samples(load(0), reloaded=load(200), other_batch=load(100))
