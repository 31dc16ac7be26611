"""Short training scripts for libraries that have no command of their own. They know nothing about LOSCAR.

Usage: program_scripts.py LIBRARY INPUTS STEPS ACCUMULATION BATCH_SIZE
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_model


def read_texts(inputs: Path) -> list[str]:
    return [sample["text"] for sample in json.loads((inputs / "text" / "train.json").read_text())]


def trainer_arguments(steps: int, accumulation: int, batch_size: int) -> dict[str, Any]:
    sizes = {"max_steps": steps, "gradient_accumulation_steps": accumulation, "per_device_train_batch_size": batch_size}
    return {
        "output_dir": "out",
        "use_cpu": True,
        "report_to": "none",
        "logging_steps": 1,
        "disable_tqdm": True,
        **sizes,
    }


def transformers(inputs: Path, *sizes: int) -> None:
    import transformers as library

    tokenizer = library.AutoTokenizer.from_pretrained(inputs / "model")
    trainer = library.Trainer(
        library.AutoModelForCausalLM.from_pretrained(inputs / "model"),
        library.TrainingArguments(learning_rate=3e-3, **trainer_arguments(*sizes)),
        data_collator=library.DataCollatorForLanguageModeling(tokenizer, mlm=False),
        train_dataset=[tokenizer(text) for text in read_texts(inputs)],
    )
    trainer.train()
    trainer.save_model()


def sentence_transformers(inputs: Path, *sizes: int) -> None:
    import sentence_transformers as library
    from datasets import Dataset
    from sentence_transformers.losses import CachedMultipleNegativesRankingLoss

    texts = read_texts(inputs)
    model = library.SentenceTransformer(str(inputs / "model"), device="cpu")
    trainer = library.SentenceTransformerTrainer(
        model,
        library.SentenceTransformerTrainingArguments(**trainer_arguments(*sizes)),
        train_dataset=Dataset.from_dict({"query": [text[:20] for text in texts], "document": texts}),
        loss=CachedMultipleNegativesRankingLoss(model, mini_batch_size=1),
    )
    trainer.train()
    trainer.save_model()


def lightning(inputs: Path, steps: int, accumulation: int, batch_size: int) -> None:
    import lightning as library
    from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForLanguageModeling

    class Module(library.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = AutoModelForCausalLM.from_pretrained(inputs / "model").train()
            self.losses: list[float] = []

        def training_step(self, batch: Any) -> Any:
            return self.model(**batch).loss

        def on_train_batch_end(self, outputs: Any, *_: Any) -> None:
            self.losses.append(outputs["loss"].item())  # Lightning has divided it by the accumulation.
            if len(self.losses) % accumulation == 0:
                print({"loss": sum(self.losses[-accumulation:])})

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters(), 1e-3)

    library.seed_everything(0)
    tokenizer, module = AutoTokenizer.from_pretrained(inputs / "model"), Module()
    samples: Any = [tokenizer(text) for text in read_texts(inputs)]
    collate = DataCollatorForLanguageModeling(tokenizer, mlm=False)
    loader = torch.utils.data.DataLoader(samples, batch_size, shuffle=True, collate_fn=collate)
    options: dict[str, Any] = {"enable_progress_bar": False, "enable_checkpointing": False, "logger": False}
    library.Trainer(max_steps=steps, accumulate_grad_batches=accumulation, **options).fit(module, loader)
    Path("out").mkdir()
    save_model(module.model, "out/model.safetensors")


if __name__ == "__main__":
    globals()[sys.argv[1]](Path(sys.argv[2]), *map(int, sys.argv[3:]))
