"""Measure the CPU time that LOSCAR adds to the training thread of a plain loop on two workers.

The model is a Llama with 30 layers of width 32, and LoRA on all linear layers. Its arithmetic is negligible, so its
time stands for that of launching kernels on a GPU. Each figure is the time outside the model and the update rule, as a
fraction of the model's forward and backward time in the same process, so the speed of the host does not matter.
Target: at most 2 % are added to a computed micro-batch.

    python benchmarks/speedup/host_time.py      one minute
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks import _bench

ACCUMULATION = 4
COMPUTED, SKIPPED, STEP = "Computed micro-batch", "Skipped micro-batch", "Optimizer step"


def train(steps: int) -> None:
    """Train, and write the relative overheads after the first quarter of the steps to a file."""
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 30, "num_attention_heads": 2}
    model = get_peft_model(
        LlamaForCausalLM(LlamaConfig(vocab_size=64, **sizes)), LoraConfig(target_modules="all-linear")
    )
    inner_s: list[float] = []
    times_s: dict[str, list[float]] = defaultdict(list)

    def timed(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            started_s = time.thread_time()
            result = function(*args, **kwargs)
            inner_s.append(time.thread_time() - started_s)
            return result

        return call

    def record(kind: str, started_s: float) -> float:
        times_s[kind].append(time.thread_time() - started_s - sum(inner_s))
        if kind == COMPUTED:
            times_s["model"].append(sum(inner_s))
        inner_s.clear()
        return time.thread_time()

    for owner, name in (type(model), "forward"), (torch.autograd, "_engine_run_backward"), (torch.optim.Adam, "step"):
        setattr(owner, name, timed(getattr(owner, name)))
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], fused=True)
    now_s = time.thread_time()
    for number, tokens in enumerate(torch.utils.data.DataLoader(torch.randint(64, (ACCUMULATION * steps, 8))), 1):
        (model(input_ids=tokens, labels=tokens).loss / ACCUMULATION).backward()
        now_s = record(COMPUTED if inner_s else SKIPPED, now_s)
        if number % ACCUMULATION == 0:
            optimizer.step()
            optimizer.zero_grad()
            now_s = record(STEP, now_s)
        if number == steps:
            times_s.clear()
    ratios = {kind: fmean(values) / fmean(times_s["model"]) for kind, values in times_s.items()}
    Path(f"result-{os.getpid()}.json").write_text(json.dumps(ratios), encoding="utf-8")


def measure(prefix: list[str], steps: int) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as directory:
        command = [*prefix, sys.executable, __file__, "--train", str(steps)]
        subprocess.run(command, cwd=directory, env=os.environ | {"OMP_NUM_THREADS": "1"}, check=True)
        results = [json.loads(file.read_bytes()) for file in Path(directory).glob("result-*.json")]
    return {kind: fmean(result.get(kind, 0.0) for result in results) for kind in (COMPUTED, SKIPPED, STEP)}


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--train", type=int, metavar="STEPS", help="internal: run the training script")
    arguments = parser.parse_args()
    if arguments.train:
        train(arguments.train)
        return 0
    launch = _bench.loscar(["launch", "--listen", "127.0.0.1:0", "--workers", "2", "--min-workers", "2", "--"])
    alone, shared = measure([], 24), measure(launch, 120)
    rows = [[kind, *(f"{x:.1%}" for x in (alone[kind], shared[kind], shared[kind] - alone[kind]))] for kind in alone]
    target = _bench.Target("added", round(shared[COMPUTED] - alone[COMPUTED], 4), "at most", 0.02)
    return _bench.finish("host_time", arguments, {}, ["Overhead", "Alone", "Two workers", "Added"], rows, [target])


if __name__ == "__main__":
    sys.exit(main())
