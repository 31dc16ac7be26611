"""Smoke tests of `benchmarks/speedup/language_model.py`."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.harness.paths import ROOT


def run_benchmark(out: Path, *flags: str) -> dict[str, Any]:
    """Run the benchmark for 20 steps with two workers on a short text, and return its result."""
    command = [sys.executable, str(ROOT / "benchmarks" / "speedup" / "language_model.py"), "--output", str(out)]
    command += ["--steps", "20", "--workers", "2", "--diloco-steps", "10", "--megabytes", "0.2", *flags]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    result: dict[str, Any] = json.loads(out.read_text(encoding="utf-8"))
    return result


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_all_three_methods_reduce_the_loss(tmp_path: Path) -> None:
    out = tmp_path / "language_model.json"
    result = run_benchmark(out, "--price", "3600", "--price-gb", "1000")
    ours, joint, diloco = result["ways"].values()
    for method in (ours, joint, diloco):
        assert method["loss"] < 6.5, "an untrained model has ln 1024 = 6.9"
        assert method["memory_bytes"] > 4 * result["parameters"]
        assert method["cost"] == pytest.approx(
            method["busy_s"] + 2 * method["waiting_s"] + method["traffic_bytes"] / 1e6
        )
    assert joint["tokens"] == diloco["tokens"] == 20 * 2 * 8 * 64
    assert ours["tokens"] >= 20 * 8 * 64, "the run ends when one worker has taken all steps"
    # In a ring of two, each worker sends half of the values twice. DiLoCo does so only at every tenth step.
    assert joint["traffic_bytes"] == 10 * diloco["traffic_bytes"] == 20 * 2 * 4 * result["parameters"]
    assert len(result["text"]) > 100


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_pretrained_model_improves(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers", reason="transformers is not installed")
    from tokenizers import ByteLevelBPETokenizer

    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator([], 256, special_tokens=["<end>"])
    fast_tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer._tokenizer, eos_token="<end>")
    fast_tokenizer.save_pretrained(tmp_path / "model")
    config = transformers.GPT2Config(vocab_size=len(fast_tokenizer), n_embd=16, n_layer=1, n_head=2, eos_token_id=0)
    transformers.GPT2LMHeadModel(config).save_pretrained(tmp_path / "model")
    result = run_benchmark(tmp_path / "out.json", "--from", str(tmp_path / "model"), "--lr", "0.01")
    before, *after = (float(row[2]) for row in result["table"]["rows"])
    assert len(after) == 3
    assert max(after) < before - 0.5
