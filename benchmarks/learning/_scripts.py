"""Ordinary training scripts for `quality.py`. They do not call LOSCAR, and take only two small models from it.

    python _scripts.py NAME DATA_DIR SEED RATE LENGTH SECONDS

NAME may add an optimizer and a schedule to the script's name, as in `teacher+adam+one_cycle`.
RATE multiplies the learning rate. LENGTH multiplies the number of steps, and the schedule follows it.

A script sleeps in its forward passes, for SECONDS in total if it skips none. It appends the completed fraction
of its loop to the file `progress`, waits at the fraction in `limit`, and writes `result.json`.
"""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn, optim
from torch.nn import functional
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from loscar_lab.tasks.models import Gpt, ResNet

VOCABULARY = 1024
NUM_SECTIONS = 4

Batch = tuple[Tensor, Tensor]


def constant(_: float) -> float:
    return 1.0


def linear(progress: float) -> float:
    return 1 - progress


def warm_cosine(progress: float) -> float:
    return min(1.0, 0.05 + 20 * progress) * (0.5 + 0.5 * math.cos(math.pi * progress))


def step_decay(progress: float) -> float:
    return 0.2 ** ((progress >= 0.6) + (progress >= 0.85))


def one_cycle(progress: float) -> float:
    """Return the factor of `OneCycleLR` with its default settings."""
    if progress < 0.3:
        return 0.52 - 0.48 * math.cos(math.pi * progress / 0.3)
    return 0.5 + 0.5 * math.cos(math.pi * (progress - 0.3) / 0.7)


def cross_entropy(output: Any, targets: Tensor) -> Tensor:
    return functional.cross_entropy(getattr(output, "logits", output).flatten(0, -2), targets.flatten())


@dataclass
class Recipe:
    """A model and how it is trained.

    Attributes:
        draw: Returns random inputs and targets, given "train" or "validation", their number and a generator.
        schedule: Returns the factor for the learning rate, given the completed fraction of the steps.
        ema_decay: If it is not 0, the script evaluates a moving average of the weights.
    """

    model: nn.Module
    optimizers: list[optim.Optimizer]
    draw: Callable[[str, int, torch.Generator], Batch]
    steps: int
    batch_size: int
    schedule: Callable[[float], float]
    loss: Callable[[Any, Tensor], Tensor] = cross_entropy
    accumulation: int = 1
    max_grad_norm: float = 0.0
    ema_decay: float = 0.0
    validation_size: int = 2000

    def with_length(self, factor: float) -> Recipe:
        # With the same decay, a shorter run would average over its untrained weights.
        return replace(self, steps=round(self.steps * factor), ema_decay=self.ema_decay ** (1 / factor))

    def make_average(self) -> AveragedModel | None:
        return AveragedModel(self.model, multi_avg_fn=get_ema_multi_avg_fn(self.ema_decay)) if self.ema_decay else None

    @torch.no_grad()
    def validate(self, model: nn.Module) -> float:
        inputs, targets = self.draw("validation", self.validation_size, torch.Generator().manual_seed(0))
        losses = [self.loss(model.eval()(x), y) for x, y in zip(inputs.chunk(10), targets.chunk(10), strict=True)]
        return torch.stack(losses).mean().item()


def _text(path: Path, length: int, *, predicts_section: bool = False) -> Callable[..., Batch]:
    """Return a sampler of passages, with their next tokens or with the section of the text that they come from."""
    splits = torch.load(path)

    def draw(split: str, count: int, generator: torch.Generator) -> Batch:
        tokens = splits[split]
        starts = torch.randint(len(tokens) - length, (count,), generator=generator)
        passages = tokens[starts[:, None] + torch.arange(length + 1)].long()
        return passages[:, :-1], starts * NUM_SECTIONS // len(tokens) if predicts_section else passages[:, 1:]

    return draw


def _last_tokens(path: Path, length: int) -> Callable[..., Batch]:
    """Return a sampler of passages, each with the one token that follows it."""
    draw_passages = _text(path, length)

    def draw(split: str, count: int, generator: torch.Generator) -> Batch:
        tokens, next_tokens = draw_passages(split, count, generator)
        return tokens, next_tokens[:, -1]

    return draw


def _images(path: Path) -> Callable[..., Batch]:
    splits = torch.load(path)

    def draw(split: str, count: int, generator: torch.Generator) -> Batch:
        images, labels = splits[split]
        chosen = torch.randint(len(labels), (count,), generator=generator)
        return images[chosen].float() / 64 - 2, labels[chosen]

    return draw


def classifier(data: Path) -> Recipe:
    """BERT classifier, linear decay, 400 steps"""
    from transformers import BertConfig, BertForSequenceClassification

    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = BertConfig(vocab_size=VOCABULARY, num_labels=NUM_SECTIONS, max_position_embeddings=32, **sizes)
    model = BertForSequenceClassification(config)
    optimizer = optim.AdamW(model.parameters(), 1e-3, weight_decay=0.0, fused=True)
    draw = _text(data / "tokens.pt", 32, predicts_section=True)
    return Recipe(model, [optimizer], draw, 400, 16, linear, max_grad_norm=1.0)


def cnn(data: Path) -> Recipe:
    """ResNet with BatchNorm and SGD, cosine decay, 600 steps"""
    model = ResNet(10, (16, 32), 1, project=True, stem_stride=2)
    optimizer = optim.SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=5e-4)
    return Recipe(model, [optimizer], _images(data / "cifar10.pt"), 600, 32, warm_cosine, validation_size=4000)


def gpt(data: Path) -> Recipe:
    """GPT from scratch, cosine decay, 800 steps"""
    model = Gpt(128, context=32, width=64, layers=2, heads=2)
    optimizer = optim.AdamW(model.parameters(), 5e-3, betas=(0.9, 0.99), weight_decay=0.1, fused=True)
    draw = _text(data / "characters.pt", 32)
    return Recipe(model, [optimizer], draw, 800, 8, warm_cosine, max_grad_norm=1.0, validation_size=1000)


def finetune(data: Path) -> Recipe:
    """All weights of Pythia-14M, linear decay, 200 steps"""
    from transformers import GPTNeoXForCausalLM

    model = GPTNeoXForCausalLM.from_pretrained(data / "pythia").train()
    optimizer = optim.AdamW(model.parameters(), 5e-5, fused=True)
    draw = _text(data / "tokens.pt", 32)
    return Recipe(model, [optimizer], draw, 200, 2, linear, max_grad_norm=1.0, validation_size=200)


def mlp(data: Path) -> Recipe:
    """MLP on MNIST, constant rate, 3,000 steps"""
    model = nn.Sequential(nn.Flatten(), nn.Linear(196, 128), nn.ReLU(), nn.Linear(128, 10))
    optimizer = optim.Adam(model.parameters(), 1.6e-3, fused=True)
    return Recipe(model, [optimizer], _images(data / "mnist.pt"), 3000, 32, constant, validation_size=10_000)


def quickstart(_: Path) -> Recipe:
    """The quickstart at a quarter of its width, constant rate, accumulation of 2, 400 steps"""

    def draw(_: str, count: int, generator: torch.Generator) -> Batch:
        numbers = torch.randint(100, (count, 16), generator=generator)
        return numbers, numbers.argsort(stable=True).argsort()

    layers = [nn.TransformerEncoderLayer(32, 4, 64, dropout=0.0, batch_first=True) for _ in range(2)]
    model = nn.Sequential(nn.Embedding(100, 32), *layers, nn.Linear(32, 16))
    optimizer = optim.AdamW(model.parameters(), 8e-3, fused=True)
    return Recipe(model, [optimizer], draw, 400, 24, constant, accumulation=2, validation_size=1000)


def lora(data: Path) -> Recipe:
    """Pythia-14M with LoRA, cosine decay, 300 steps"""
    from peft import LoraConfig, get_peft_model
    from transformers import GPTNeoXForCausalLM

    model = get_peft_model(GPTNeoXForCausalLM.from_pretrained(data / "pythia"), LoraConfig()).train()
    optimizer = optim.AdamW([p for p in model.parameters() if p.requires_grad], 2e-3)
    draw = _text(data / "tokens.pt", 32)
    return Recipe(model, [optimizer], draw, 300, 2, warm_cosine, max_grad_norm=1.0, validation_size=200)


def denoiser(data: Path) -> Recipe:
    """Denoiser with an EMA, constant rate, 1,500 steps"""
    draw_images = _images(data / "mnist.pt")

    def draw(split: str, count: int, generator: torch.Generator) -> Batch:
        images = draw_images(split, count, generator)[0].flatten(1) / 2
        levels = torch.rand(count, 1, generator=generator)
        return torch.cat([images + levels * torch.randn(images.shape, generator=generator), levels], 1), images

    model = nn.Sequential(nn.Linear(197, 256), nn.SiLU(), nn.Linear(256, 256), nn.SiLU(), nn.Linear(256, 196))
    optimizer = optim.AdamW(model.parameters(), 2e-3, fused=True)
    return Recipe(model, [optimizer], draw, 1500, 32, constant, functional.mse_loss, ema_decay=0.99)


def muon(data: Path) -> Recipe:
    """GPT with Muon and AdamW, linear decay, 500 steps"""
    model = Gpt(128, context=32, width=64, layers=2, heads=2)
    matrices = [p for p in model.blocks.parameters() if p.ndim == 2]
    others = [p for p in model.parameters() if not any(p is matrix for matrix in matrices)]
    optimizers = [optim.Muon(matrices, 0.04), optim.AdamW(others, 0.012, fused=True)]
    return Recipe(model, optimizers, _text(data / "characters.pt", 32), 500, 8, linear, validation_size=1000)


def short_finetune(data: Path) -> Recipe:
    """All weights of Pythia-14M, accumulation of 4, 64 steps"""
    return replace(finetune(data), steps=64, accumulation=4)


def short_lora(data: Path) -> Recipe:
    """Pythia-14M with LoRA, accumulation of 2, 100 steps"""
    return replace(lora(data), steps=100, accumulation=2)


class CharLstm(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(128, 32)
        self.lstm = nn.LSTM(32, 96, batch_first=True)
        self.head = nn.Linear(96, 128)

    def forward(self, characters: Tensor) -> Any:
        return self.head(self.lstm(self.embedding(characters))[0])


def lstm(data: Path) -> Recipe:
    """LSTM language model with Adam, linear decay, 800 steps"""
    model = CharLstm()
    optimizer = optim.Adam(model.parameters(), 1e-2)
    draw = _text(data / "characters.pt", 24)
    return Recipe(model, [optimizer], draw, 800, 8, linear, max_grad_norm=1.0, validation_size=1000)


class VisionTransformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.patches = nn.Conv2d(3, 48, 4, stride=4)
        self.positions = nn.Parameter(0.02 * torch.randn(16, 48))
        layers = [nn.TransformerEncoderLayer(48, 3, 96, 0.0, batch_first=True, norm_first=True) for _ in range(2)]
        self.encoder = nn.Sequential(*layers, nn.LayerNorm(48))
        self.head = nn.Linear(48, 10)

    def forward(self, images: Tensor) -> Any:
        return self.head(self.encoder(self.patches(images).flatten(2).mT + self.positions).mean(1))


def vit(data: Path) -> Recipe:
    """Vision transformer with AdamW, cosine decay, 600 steps"""
    model = VisionTransformer()
    optimizer = optim.AdamW(model.parameters(), 2e-3, weight_decay=0.05, fused=True)
    return Recipe(model, [optimizer], _images(data / "cifar10.pt"), 600, 16, warm_cosine, validation_size=4000)


def lenet(data: Path) -> Recipe:
    """LeNet with dropout and Nesterov's SGD, step decay, 1,000 steps"""
    features = [nn.Conv2d(1, 8, 3), nn.ReLU(), nn.Conv2d(8, 16, 3, stride=2), nn.ReLU(), nn.Flatten()]
    model = nn.Sequential(*features, nn.Linear(400, 64), nn.ReLU(), nn.Dropout(0.2), nn.Linear(64, 10))
    optimizer = optim.SGD(model.parameters(), 0.03, momentum=0.9, nesterov=True, weight_decay=1e-4)
    return Recipe(model, [optimizer], _images(data / "mnist.pt"), 1000, 16, step_decay, validation_size=10_000)


class MixerLayer(nn.Module):
    def __init__(self, num_patches: int, width: int) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.patches = nn.Linear(num_patches, num_patches)
        self.channels = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 2 * width), nn.GELU(), nn.Linear(2 * width, width)
        )

    def forward(self, features: Tensor) -> Any:
        features = features + self.patches(self.norm(features).mT).mT
        return features + self.channels(features)


def mixer(data: Path) -> Recipe:
    """MLP-Mixer with AdamW, cosine decay, 600 steps"""
    stem = nn.Flatten(), nn.Linear(768, 4 * 128), nn.Unflatten(1, (4, 128))
    model = nn.Sequential(
        *stem, MixerLayer(4, 128), MixerLayer(4, 128), nn.LayerNorm(128), nn.Flatten(), nn.Linear(512, 10)
    )
    optimizer = optim.AdamW(model.parameters(), 1e-3, weight_decay=0.05, fused=True)
    return Recipe(model, [optimizer], _images(data / "cifar10.pt"), 600, 16, warm_cosine, validation_size=4000)


def ngram(data: Path) -> Recipe:
    """Neural n-gram model with SGD, linear decay, 800 steps"""
    draw = _last_tokens(data / "tokens.pt", 3)
    layers = nn.Embedding(VOCABULARY, 96), nn.Flatten(), nn.Linear(3 * 96, 256), nn.Tanh(), nn.Linear(256, VOCABULARY)
    model = nn.Sequential(*layers)
    return Recipe(
        model, [optim.SGD(model.parameters(), 0.1, momentum=0.9)], draw, 800, 48, linear, validation_size=8000
    )


def long_mlp(_: Path) -> Recipe:
    """MLP with AdamW, linear decay, 16,800 steps"""
    fixed = torch.Generator().manual_seed(3)
    hidden, output = torch.randn(48, 30, generator=fixed) / 6, torch.randn(30, 20, generator=fixed)

    def draw(_: str, count: int, generator: torch.Generator) -> Batch:
        inputs = torch.randn(count, 48, generator=generator)
        return inputs, ((inputs @ hidden).sin() @ output).argmax(1)

    model = nn.Sequential(nn.Linear(48, 192), nn.GELU(), nn.Linear(192, 192), nn.GELU(), nn.Linear(192, 20))
    optimizer = optim.AdamW(model.parameters(), 2e-3, fused=True)
    return Recipe(model, [optimizer], draw, 16_800, 16, linear, validation_size=4000)


def long_gpt(data: Path) -> Recipe:
    """GPT with one layer, cosine decay, 15,000 steps"""
    model = Gpt(128, context=16, width=48, layers=1, heads=2)
    optimizer = optim.AdamW(model.parameters(), 3e-3, betas=(0.9, 0.99), weight_decay=0.1, fused=True)
    return Recipe(model, [optimizer], _text(data / "characters.pt", 16), 15_000, 4, warm_cosine, validation_size=4000)


def long_ngram(data: Path) -> Recipe:
    """Character n-gram model with SGD, step decay, 16,000 steps"""
    model = nn.Sequential(nn.Embedding(128, 16), nn.Flatten(), nn.Linear(6 * 16, 128), nn.ReLU(), nn.Linear(128, 128))
    optimizer = optim.SGD(model.parameters(), 0.03, momentum=0.9, weight_decay=1e-4, fused=True)
    draw = _last_tokens(data / "characters.pt", 6)
    return Recipe(model, [optimizer], draw, 16_000, 32, step_decay, validation_size=40_000)


LONG_SCRIPTS = {script.__name__: script for script in (long_ngram, long_mlp, long_gpt)}

_SCRIPTS = (
    classifier,
    cnn,
    gpt,
    finetune,
    mlp,
    quickstart,
    lora,
    denoiser,
    muon,
    short_finetune,
    short_lora,
    lstm,
    vit,
    lenet,
    mixer,
    ngram,
)
SCRIPTS = {script.__name__: script for script in _SCRIPTS}
HELD_OUT = ("vit", "mixer", "ngram")
"""Never choose a rule or a constant by the results of these scripts."""


def teacher(_: Path, norm: type[nn.Module] = nn.Identity) -> Recipe:
    """Return an MLP that learns the classes of a random network. It needs no dataset, and has no optimizer yet."""
    fixed = torch.Generator().manual_seed(0)
    hidden, output = torch.randn(48, 20, generator=fixed) / 5, torch.randn(20, 12, generator=fixed)

    def draw(_: str, count: int, generator: torch.Generator) -> Batch:
        inputs = torch.randn(count, 48, generator=generator)
        return inputs, ((inputs @ hidden).tanh() @ output).argmax(1)

    layers = nn.Linear(48, 160), norm(160), nn.ReLU(), nn.Linear(160, 96), norm(96), nn.ReLU(), nn.Linear(96, 12)
    return Recipe(nn.Sequential(*layers), [], draw, 600, 32, constant, validation_size=6000)


class UnknownSgd(optim.Optimizer):
    """SGD with a momentum of 0.9 that none of its options shows."""

    def __init__(self, parameters: list[Tensor], lr: float) -> None:
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for parameter in group["params"]:
                velocity = self.state[parameter].setdefault("velocity", torch.zeros_like(parameter))
                parameter.sub_(velocity.mul_(0.9).add_(parameter.grad), alpha=group["lr"])


def _make_muon(parameters: list[Tensor]) -> list[optim.Optimizer]:
    hidden, head = parameters[:-2], parameters[-2:]
    others = [p for p in hidden if p.ndim != 2] + head
    return [optim.Muon([p for p in hidden if p.ndim == 2], 0.005), optim.AdamW(others, 1e-3)]


OPTIMIZERS: dict[str, Callable[[list[Any]], list[optim.Optimizer]]] = {
    "sgd": lambda parameters: [optim.SGD(parameters, 0.025, momentum=0.9)],
    "adam": lambda parameters: [optim.Adam(parameters, 4e-3, fused=True)],
    "rmsprop": lambda parameters: [optim.RMSprop(parameters, 4e-3)],
    "rmsprop_momentum": lambda parameters: [optim.RMSprop(parameters, 2.5e-4, momentum=0.9)],
    "muon": _make_muon,
    "unknown": lambda parameters: [UnknownSgd(parameters, 0.025)],
}
SCHEDULES = {schedule.__name__: schedule for schedule in (constant, step_decay, one_cycle)}
TEACHERS = {"teacher": teacher, "teacher_batchnorm": partial(teacher, norm=nn.BatchNorm1d)}


def make_recipe(name: str, data: Path, rate: float = 1.0, length: float = 1.0) -> Recipe:
    """Return the recipe with a name of `SCRIPTS` or `LONG_SCRIPTS`, or of the form TEACHER+OPTIMIZER+SCHEDULE.

    `rate` multiplies its learning rates, and `length` its number of steps.
    """
    if "+" in name:
        model, optimizer_name, schedule = name.split("+")
        recipe = TEACHERS[model](data)
        recipe.optimizers = OPTIMIZERS[optimizer_name](list(recipe.model.parameters()))
        recipe.schedule = SCHEDULES[schedule]
    else:
        recipe = (SCRIPTS | LONG_SCRIPTS)[name](data)
    for optimizer in recipe.optimizers:
        for group in optimizer.param_groups:
            group["lr"] *= rate
    return recipe.with_length(length)


class Machine:
    """Adds `pass_s` seconds to each computed training pass, and counts them. Skipping and averaging take extra time."""

    def __init__(self, model: nn.Module, pass_s: float) -> None:
        self.num_passes = 0
        self._pass_s = pass_s
        self.started_s = 0.0
        last_layer = [module for module in model.modules() if isinstance(module, nn.Linear)][-1]
        last_layer.register_forward_hook(lambda *_: self._on_pass())

    def _on_pass(self) -> None:
        if torch.is_grad_enabled():
            self.num_passes += 1
            self.started_s = self.started_s or time.monotonic()
            time.sleep(self._pass_s)


def report_progress(fraction: float) -> None:
    """Publish the completed fraction of the loop, and wait while the benchmark holds the script there."""
    # Overwriting a file can wait for the disk, which takes longer than a step of the smallest scripts.
    with Path("progress").open("a") as file:
        file.write(f"\n{fraction}")
    while fraction >= float(Path("limit").read_text() or 0):
        time.sleep(0.02)


def train_in_loop(recipe: Recipe, seed: int, on_progress: Callable[[float], None] = report_progress) -> float:
    model, generator = recipe.model, torch.Generator().manual_seed(seed)
    schedulers = [
        optim.lr_scheduler.LambdaLR(optimizer, lambda step: recipe.schedule(step / recipe.steps))
        for optimizer in recipe.optimizers
    ]
    average = recipe.make_average()
    on_progress(0)
    for step in range(recipe.steps):
        for _ in range(recipe.accumulation):
            inputs, targets = recipe.draw("train", recipe.batch_size, generator)
            (recipe.loss(model(inputs), targets) / recipe.accumulation).backward()
        if recipe.max_grad_norm:
            nn.utils.clip_grad_norm_(model.parameters(), recipe.max_grad_norm)
        for optimizer, scheduler in zip(recipe.optimizers, schedulers, strict=True):
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if average is not None:
            average.update_parameters(model)
        if step % max(1, recipe.steps // 100) == 0:
            on_progress(step / recipe.steps)
    return recipe.validate(model if average is None else average)


def main(name: str, data: Path, seed: int, rate: float, length: float, duration_s: float) -> None:
    torch.manual_seed(seed)
    recipe = make_recipe(name, data, rate, length)
    total_passes = recipe.steps * recipe.accumulation
    machine = Machine(recipe.model, duration_s / total_passes)
    loss = train_in_loop(recipe, seed)
    result = {"loss": loss, "share": machine.num_passes / total_passes, "seconds": time.monotonic() - machine.started_s}
    result |= {"steps": recipe.steps, "accumulation": recipe.accumulation}
    Path("result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), *map(float, sys.argv[4:]))
