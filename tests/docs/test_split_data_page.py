"""Runs the advice of docs/split-data.md on dividing a dataset, and checks that it is still needed."""

from __future__ import annotations

from typing import Any

import pytest

from tests.harness.doc_pages import ROOT, fences

pytestmark = pytest.mark.long

WORLD_SIZE = 4


def find_example(library: str) -> str:
    [code] = (code for _, code in fences(ROOT / "docs/split-data.md") if library in code)
    return code


def run_on_each_machine(code: str, **variables: object) -> list[dict[str, Any]]:
    machines = [{"rank": rank, "world_size": WORLD_SIZE, **variables} for rank in range(WORLD_SIZE)]
    for namespace in machines:
        exec(code, namespace)
    return machines


def test_machines_train_on_no_validation_samples_of_a_stream() -> None:
    """In datasets 5.2.0, each node skips within its own shards (`SkipExamplesIterable`, iterable_dataset.py)."""
    datasets = pytest.importorskip("datasets")
    stream = datasets.Dataset.from_dict({"number": range(2000)}).to_iterable_dataset(num_shards=WORLD_SIZE)

    def list_trained(code: str) -> list[int]:
        machines = run_on_each_machine(code, stream=stream)
        assert [sample["number"] for sample in machines[0]["validation"]] == list(range(200))
        return sorted(sample["number"] for machine in machines for sample in machine["training"])

    code = find_example("datasets")
    assert list_trained(code) == list(range(200, 2000))
    assert sum(number < 200 for number in list_trained(code.replace(', strategy="examples"', ""))) == 150


def test_each_machine_gets_its_share_of_both_sources_of_a_mixture() -> None:
    """Grain 0.2.19 interleaves the sources of a mixture in a fixed pattern (transformations/mix.py)."""
    grain = pytest.importorskip("grain")
    web, books = grain.MapDataset.range(3000).shuffle(seed=1), grain.MapDataset.range(3000, 4000).shuffle(seed=2)

    def list_fractions_of_books(code: str) -> list[float]:
        parts = [machine["training"] for machine in run_on_each_machine(code, web=web, books=books)]
        samples = [[part[index] for index in range(len(part))] for part in parts]
        assert sorted(number for own in samples for number in own) == list(range(4000))
        return [sum(number >= 3000 for number in own) / len(own) for own in samples]

    code = find_example("grain")
    assert list_fractions_of_books(code) == pytest.approx(WORLD_SIZE * [0.25], abs=0.03)
    assert list_fractions_of_books(code.replace(".shuffle(seed=0)", "")) == [0, 0, 0, 1]
