"""Fine-tunes SmolLM2-135M on a text file with LoRA. This is an ordinary Trainer script."""

import argparse
from pathlib import Path

from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M")
parser.add_argument("--text", type=Path, default=Path(__file__).parent / "../proto/SPEC.md")
parser.add_argument("--epochs", type=int, default=2)
args = parser.parse_args()

set_seed(0)
tokenizer = AutoTokenizer.from_pretrained(args.model)
tokenizer.pad_token = tokenizer.eos_token
model = AutoModelForCausalLM.from_pretrained(args.model, dtype="float32")  # bfloat16 is slow on most CPUs.
model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM"))

tokens = tokenizer(args.text.read_text(encoding="utf-8"), return_tensors="pt", verbose=False)["input_ids"][0]
blocks = tokens[: len(tokens) // 128 * 128].view(-1, 128)
samples = [{"input_ids": block, "labels": block} for block in blocks]

arguments = TrainingArguments(
    output_dir="trainer-output",
    num_train_epochs=args.epochs,
    per_device_train_batch_size=1,
    gradient_accumulation_steps=4,
    learning_rate=2e-3,
    eval_strategy="steps",
    eval_steps=15,
    save_strategy="no",
    disable_tqdm=True,
)
trainer = Trainer(model, arguments, train_dataset=samples[4:], eval_dataset=samples[:4], processing_class=tokenizer)
trainer.train()
trainer.save_model("adapter")
