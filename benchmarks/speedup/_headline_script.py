"""An ordinary `Trainer` script that fine-tunes a pretrained language model, for `headline.py`.

The script knows nothing about LOSCAR. It also runs under `torchrun`, with the same number of samples in a step. Besides
its checkpoints and its final model, it writes `timing.json`.
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import Any

from peft import LoraConfig, get_peft_model
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainerCallback, TrainingArguments, set_seed

from benchmarks.speedup._stopwatch import Stopwatch

CONTEXT = 64
MICRO_BATCHES_PER_STEP = 4
NUM_CHECKPOINTS = 4


stopwatch = Stopwatch()


class TimedSteps(TrainerCallback):
    def on_step_end(self, *_: Any, **__: Any) -> None:
        stopwatch.on_step()

    on_train_begin = on_step_end


class TimedTrainer(Trainer):
    def training_step(self, *args: Any, **kwargs: Any) -> Tensor:
        stopwatch.begin_pass()
        loss = super().training_step(*args, **kwargs)
        stopwatch.end_pass()
        return loss


def read_blocks(model_name: str, path: Path) -> Tensor:
    """Return the tokens of a text file as int64 of shape (blocks, CONTEXT)."""
    tokenizer = AutoTokenizer.from_pretrained(model_name)
    tokens = tokenizer(path.read_text(encoding="utf-8"), return_tensors="pt", verbose=False)["input_ids"][0]
    return tokens[: len(tokens) // CONTEXT * CONTEXT].view(-1, CONTEXT)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", required=True)
    parser.add_argument("--text", type=Path, required=True)
    parser.add_argument("--lora", action="store_true")
    parser.add_argument("--learning-rate", type=float, required=True)
    parser.add_argument("--batch-size", type=int, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--seed", type=int, required=True)
    args = parser.parse_args()

    set_seed(args.seed)
    model = AutoModelForCausalLM.from_pretrained(args.model, dtype="float32")
    if args.lora:
        model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM"))
    samples = [{"input_ids": block, "labels": block} for block in read_blocks(args.model, args.text)]
    arguments = TrainingArguments(
        output_dir="output",
        max_steps=args.steps,
        per_device_train_batch_size=args.batch_size,
        gradient_accumulation_steps=MICRO_BATCHES_PER_STEP // int(os.environ.get("WORLD_SIZE", "1")),
        learning_rate=args.learning_rate,
        save_steps=max(1, args.steps // NUM_CHECKPOINTS),
        save_only_model=True,
        seed=args.seed,
        use_cpu=True,
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
    )
    trainer = TimedTrainer(model, arguments, train_dataset=samples, callbacks=[TimedSteps()])
    try:
        trainer.train()
        trainer.save_model("final")
    finally:  # A trainer that is not the main worker exits when its training ends.
        stopwatch.write()


if __name__ == "__main__":
    main()
