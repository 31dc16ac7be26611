"""Runs a few generated scripts, and tests their generator. `make test-extra NAME=scripts` runs many more."""

from __future__ import annotations

from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from tests.harness.paths import ROOT
from tests.harness.scripts.generated.combinations import AXES, PARTS, Combination, generate, pair_coverage
from tests.harness.scripts.generated.comparison import Verdict, compare_records, run_combination

VERDICTS = {
    "rare_length-dict-forked-moved-loss_inside-adamw-cosine-every_third-scaler-saliency-sizes": Verdict.TRAINED,
    "default_collate-namedtuple-persistent-norm_and_dropout-while-evaluation-late_reads-kept_batches": Verdict.TRAINED,
    "variable_lengths-prefetcher-two_optimizers-should_compute-gradient_penalty-saliency-tokens": Verdict.TRAINED,
    "rare_size-own_class-shuffled-whole_batch-distribution-longer_steps-metrics": Verdict.TRAINED,
    "dict_with_attribute-batch_sampler-adapter-closure-new_optimizer-some_values": Verdict.TRAINED,
    "plateau-masked": Verdict.TRAINED,
    "shuffled-infinite_loss-restored": Verdict.TRAINED,
    "lbfgs-closure": Verdict.REFUSED,
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "script_id", [pytest.param(name, marks=[pytest.mark.ci] * (index % 2 == 0)) for index, name in enumerate(VERDICTS)]
)
def test_two_workers_see_and_train_what_the_lone_script_does(script_id: str, tmp_path: Path) -> None:
    verdict, detail = run_combination(Combination.from_id(script_id), tmp_path)
    assert verdict is VERDICTS[script_id], detail


@pytest.mark.slow
@pytest.mark.ci
def test_ordinary_script_with_accumulation_repeats_neither_loading_nor_forward_passes(tmp_path: Path) -> None:
    verdict, detail = run_combination(Combination.from_id("variable_lengths-dict-shuffled-every_third"), tmp_path)
    assert verdict is Verdict.TRAINED, detail
    assert "every machine" not in detail


def test_default_sample_is_reproducible_and_covers_all_parts_and_most_pairs() -> None:
    sample = list(islice(generate(0), 200))
    assert sample[:5] == list(islice(generate(0), 5)) != list(islice(generate(1), 5))
    installed = {part for parts in AXES.values() for part in parts if part.is_installed}
    assert {part for combination in sample for part in combination.parts} == installed
    assert pair_coverage(sample) > 0.85
    for combination in sample:
        assert Combination.from_id(combination.id) == combination
        compile(combination.script, combination.id, "exec")


@pytest.mark.parametrize("script_id", ["unknown", "dict-list", "scaler-two_optimizers", "trainer-clipping", "lbfgs"])
def test_id_whose_parts_do_not_combine_is_rejected(script_id: str) -> None:
    with pytest.raises(ValueError, match="do not combine"):
        Combination.from_id(script_id)


def test_accepted_refusals_are_documented() -> None:
    guide = (ROOT / "docs/scripts.md").read_text(encoding="utf-8")
    section = guide.partition("## Supported and refused scripts")[2]
    assert [part.name for part in PARTS.values() if part.refusal and part.refusal["documented"] not in section] == []


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ({"seen": ["step 1"]}, "observation 1 is None"),
        ({"trained": [0]}, "has trained nothing"),
        ({"trained": [*range(10), -1]}, "are not the script's"),
        ({"trained": [*range(9)]}, "never trained"),
        ({"trained": [*range(20)]}, "trained twice"),
        ({"model": [2.0]}, "different models"),
        ({"accuracy": 0.4}, "the accuracy is"),
    ],
)
def test_comparison_detects_a_faulty_worker(fault: dict[str, Any], message: str) -> None:
    alone = {"seen": ["step 1", "step 2"], "trained": [*range(20)], "model": [1.0], "accuracy": 0.9}
    first, second = (alone | {"trained": [*range(start, start + 10)]} for start in (0, 10))
    compare_records(alone, first, second)
    with pytest.raises(AssertionError, match=message):
        compare_records(alone, first | fault, second)
