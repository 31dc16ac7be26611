from __future__ import annotations

from itertools import pairwise

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from loscar_core.errors import ConfigError
from loscar_lab.tasks import ArrayDataset
from loscar_lab.tasks.augment import ImageTransform
from loscar_lab.tasks.partition import BatchIterator, partition, split_indices

SPECS = st.one_of(
    st.sampled_from(["iid", "by-label", "dirichlet:0.1", "dirichlet:1e-300", "dirichlet:1e300"]),
    st.floats(1e-3, 1e3).map(lambda alpha: f"dirichlet:{alpha!r}"),
)
LABELS = st.lists(st.integers(-3, 6), min_size=1, max_size=80).map(np.array)


@given(labels=LABELS, spec=SPECS, workers=st.integers(1, 12), seed=st.integers(0, 2**70))
@settings(max_examples=60, deadline=None)
def test_partitions_are_disjoint_non_empty_and_cover_the_dataset(
    labels: NDArray[np.int64], spec: str, workers: int, seed: int
) -> None:
    workers = min(workers, len(labels))
    partitions = [partition(labels, spec, workers, slot, seed) for slot in range(workers)]
    assert all(indices.dtype == np.int64 and len(indices) > 0 for indices in partitions)
    assert all(bool((np.diff(indices) > 0).all()) for indices in partitions)
    assert np.array_equal(np.sort(np.concatenate(partitions)), np.arange(len(labels)))
    if not spec.startswith("dirichlet"):
        sizes = [len(indices) for indices in partitions]
        assert max(sizes) - min(sizes) <= 1
    if spec == "by-label":
        for before, after in pairwise(partitions):
            assert labels[before].max() <= labels[after].min()


@pytest.mark.parametrize("spec", ["iid", "by-label", "dirichlet:0.1"])
def test_simulated_workers_may_outnumber_the_samples(spec: str) -> None:
    labels = np.arange(30) % 3
    partitions = split_indices(labels, spec, 70, 1)
    assert [len(indices) for indices in partitions] == [1] * 70
    counts = np.bincount(np.concatenate(partitions), minlength=30)
    assert (counts.min(), counts.max()) == (2, 3)
    for slot in 0, 29:  # With enough samples, the partitions equal those of a real run.
        assert np.array_equal(split_indices(labels, spec, 30, 1)[slot], partition(labels, spec, 30, slot, 1))


@pytest.mark.parametrize("spec", ["iid", "dirichlet:0.5"])
def test_partition_is_determined_by_the_seed(spec: str) -> None:
    labels = np.arange(1000) % 10
    first, again, other = (partition(labels, spec, 4, 2, seed) for seed in (3, 3, 4))
    assert np.array_equal(first, again)
    assert not np.array_equal(first, other)


def test_smaller_alpha_is_more_unequal() -> None:
    labels = np.arange(5000) % 10

    def mean_largest_class(spec: str) -> float:
        partitions = [partition(labels, spec, 5, slot, 0) for slot in range(5)]
        return float(np.mean([np.bincount(labels[indices]).max() / len(indices) for indices in partitions]))

    skews = [mean_largest_class(f"dirichlet:{alpha}") for alpha in (0.05, 0.5, 1000.0)]
    assert skews[0] > skews[1] > skews[2]
    assert skews[0] > 0.35
    assert skews[2] < 0.15
    assert mean_largest_class("iid") < 0.15
    assert mean_largest_class("by-label") == 0.5


def test_extreme_alphas_reach_their_limits() -> None:
    labels = np.zeros(100, np.int64)
    tiny = sorted(len(partition(labels, "dirichlet:1e-300", 4, slot, 1)) for slot in range(4))
    assert tiny == [1, 1, 1, 97]
    assert [len(partition(labels, "dirichlet:1e308", 4, slot, 1)) for slot in range(4)] == [25] * 4


def test_without_a_partition_count_every_worker_has_all_samples() -> None:
    labels = np.array([1.0, 0.0, 1.0], np.float32)
    for spec in ("iid", "by-label", "dirichlet:1"):
        assert partition(labels, spec, None, 17, 0).tolist() == [0, 1, 2]


@pytest.mark.parametrize(
    ("spec", "workers", "slot", "seed", "reason"),
    [
        ("", 2, 0, 0, "must be iid, by-label"),
        ("IID", 2, 0, 0, "'IID'"),
        ("dirichlet", 2, 0, 0, "dirichlet:ALPHA"),
        ("dirichlet:", 2, 0, 0, "dirichlet:ALPHA"),
        ("dirichlet:x", 2, 0, 0, "dirichlet:ALPHA"),
        ("dirichlet:0", 2, 0, 0, "above 0"),
        ("dirichlet:-1", 2, 0, 0, "above 0"),
        ("dirichlet:nan", 2, 0, 0, "finite"),
        ("dirichlet:inf", None, 0, 0, "finite"),
        ("iid:3", 2, 0, 0, "'iid:3'"),
        ("iid", 2, 2, 0, "no slot 2 of 2 workers"),
        ("iid", 2, -1, 0, "no slot -1"),
        ("iid", 0, 0, 0, "no slot 0 of 0 workers"),
        ("iid", 11, 0, 0, "10 samples cannot be shared by 11 workers"),
    ],
)
def test_invalid_arguments_are_rejected(spec: str, workers: int | None, slot: int, seed: int, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        partition(np.zeros(10, np.int64), spec, workers, slot, seed)


def numbers(n: int) -> ArrayDataset:
    """Return a dataset in which each sample equals its index."""
    return ArrayDataset(torch.arange(n), torch.arange(n))


@given(
    indices=st.sets(st.integers(0, 59), min_size=1, max_size=60),
    size=st.integers(1, 70),
    seed=st.integers(0, 2**40),
)
@settings(max_examples=100, deadline=None)
def test_every_sample_is_drawn_once_per_epoch(indices: set[int], size: int, seed: int) -> None:
    batches = BatchIterator(numbers(60), np.array(sorted(indices)), size, seed=seed)
    for _ in range(3):
        drawn = [next(batches)[0] for _ in range(-(-len(indices) // size))]
        assert all(len(batch) == size for batch in drawn[:-1])
        assert sorted(torch.cat(drawn).tolist()) == sorted(indices)


def test_augmentation_is_reproducible() -> None:
    images = torch.randint(0, 256, (20, 3, 8, 8), dtype=torch.uint8)
    transform = ImageTransform((0.5,) * 3, (0.2,) * 3, pad=2, flip=True)
    data = ArrayDataset(images, torch.arange(20), transform, has_random_transform=True)
    first, again = (BatchIterator(data, np.arange(20), 6, seed=1) for _ in range(2))
    before = torch.get_rng_state()
    drawn = [next(first) for _ in range(8)]
    torch.manual_seed(99)
    for inputs, targets in drawn:
        other = next(again)
        assert torch.equal(inputs, other[0])
        assert torch.equal(targets, other[1])
    torch.set_rng_state(before)
    # The same sample is cropped and mirrored differently in the two epochs.
    versions = {inputs[targets == 7].numpy().tobytes() for inputs, targets in drawn[:8] if 7 in targets}
    assert len(versions) == 2


def test_seed_slot_and_incarnation_each_matter() -> None:
    def order(seed: int, slot: int, incarnation: int) -> list[int]:
        batches = BatchIterator(numbers(40), np.arange(40), 40, seed=seed, slot=slot, incarnation=incarnation)
        partitions: list[int] = next(batches)[0].tolist()
        return partitions

    keys = [(0, 0, 0), (1, 0, 0), (0, 1, 0), (0, 0, 1), (1, 1, 0)]
    assert len({tuple(order(*key)) for key in keys}) == len(keys)
    assert order(1, 1, 0) == order(1, 1, 0)
    batches = BatchIterator(numbers(40), np.arange(40), 40, seed=0)
    assert next(batches)[0].tolist() != next(batches)[0].tolist()
