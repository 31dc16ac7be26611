"""A `Trainer` with early stopping, rotating checkpoints, a moving average and a log of its own."""

import json
from pathlib import Path

import torch
from torch import Tensor, nn
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

from tests.harness.scripts.stateful.runtime import BATCH_SIZE, EPOCHS, INPUTS, LABELS, VALIDATION, make_model, reach


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = make_model()

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        logits = self.layers(inputs)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


class Recorder(TrainerCallback):
    def __init__(self) -> None:
        self.average = None
        self.losses = []

    def on_step_begin(self, args, state, control, **kwargs):
        reach("step", state.global_step)

    def on_step_end(self, args, state, control, model, **kwargs):
        weights = model.layers[0].weight.detach()
        self.average = weights.clone() if self.average is None else self.average.lerp_(weights, 0.1)

    def on_epoch_end(self, args, state, control, **kwargs):
        with Path(f"epochs-{args.process_index}.txt").open("a") as file:
            print(state.epoch, self.average.sum().item(), file=file)

    def on_evaluate(self, args, state, control, metrics, **kwargs):
        self.losses.append(metrics["eval_loss"])
        reach("epoch", len(self.losses))


def to_samples(pairs):
    return [{"inputs": inputs, "labels": labels} for inputs, labels in pairs]


def drop_durations(entry):
    return {key: value for key, value in entry.items() if not key.endswith(("_runtime", "_per_second"))}


arguments = TrainingArguments(
    "out",
    num_train_epochs=EPOCHS,
    per_device_train_batch_size=BATCH_SIZE // 2,
    gradient_accumulation_steps=2,
    learning_rate=0.02,
    warmup_steps=5,
    logging_steps=5,
    eval_strategy="epoch",
    save_strategy="epoch",
    save_total_limit=2,
    load_best_model_at_end=True,
    report_to="none",
    use_cpu=True,
)
recorder = Recorder()
trainer = Trainer(
    Model(),
    arguments,
    train_dataset=to_samples(zip(INPUTS, LABELS, strict=True)),
    eval_dataset=to_samples(VALIDATION.dataset),
    callbacks=[recorder, EarlyStoppingCallback(7)],
)
result = trainer.train()
reach("end", 0)
trainer.save_model("final")
if not trainer.is_world_process_zero():
    raise SystemExit
torch.save(recorder.average, "average.pt")
Path("results.json").write_text(json.dumps([result.training_loss, recorder.losses]))
for path in Path("out").glob("*/trainer_state.json"):
    path.write_text(json.dumps(json.loads(path.read_text(), object_hook=drop_durations)))
