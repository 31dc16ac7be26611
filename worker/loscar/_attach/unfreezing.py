"""Chooses the frozen parameters that a run averages, because a run cannot add parameters after it has started."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import product
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from loscar._attach.model_discovery import all_parameters
from loscar._hooks.heap import live_instances
from loscar._sync.worker import Worker
from loscar._torch.flat_model import FLOAT_DTYPES
from loscar._torch.module_wrappers import unwrapped_name
from loscar_core.errors import ConfigError

log = logging.getLogger("loscar.worker")

MAX_FOLLOWED_VALUES = 1 << 25
"""Number of frozen values that a run averages in advance, unless more are trainable. This covers a ResNet-50."""

MIN_COMPARED_VALUES, MAX_COMPARED_VALUES = 16, 1024
"""Number of values by which two tensors are compared. Fewer values may be close by chance."""

MAX_COPY_DISTANCE = 0.5
"""Relative distance of a copy, which may lag in a checkpoint. Independently initialized layers have about 1.4."""

NUM_WATCHED_STEPS, MAX_FROZEN_WRITES = 8, 2
"""In its first steps, a script may change a followed parameter this often, for example to apply a mask."""

UNFREEZING_DOCS = "docs/scripts.md#unfreezing-layers"


def find_followed(model: nn.Module, optimizers: Sequence[Optimizer], options: Mapping[str, Any]) -> list[Tensor]:
    """Return the optimizers' frozen parameters that the run should average, in case the script unfreezes them.

    They cost traffic and memory even if they stay frozen. The script is refused once it trains any of the others, so
    those cause a warning. `options` are the keyword arguments of `loscar.join`.
    """
    if not options.get("sync_frozen", True):
        return []

    # Quantized weights cannot be trained, and the user has declared extra buffers to be no weights.
    named = {unwrapped_name(model, name): p for name, p in model.named_parameters()}
    buffers = {named.get(name) for name in options.get("extra_buffers", ())}
    held = set(all_parameters(optimizers)) - buffers
    trained = {p for p in held if p.requires_grad}
    frozen: set[Tensor] = {p for p in held - trained if type(p) is nn.Parameter and p.dtype in FLOAT_DTYPES}

    if any(hasattr(module, "peft_config") for module in model.modules()):
        omitted, reason = frozen, "they are the base of PEFT's adapters"
    elif sum(map(Tensor.numel, frozen)) > max(MAX_FOLLOWED_VALUES, sum(map(Tensor.numel, trained))):
        omitted, reason = frozen, "they are too many"
    else:  # Every worker moves a momentum encoder, as in MoCo, so the server must not add up its changes.
        omitted, reason = _find_copies(frozen, trained), "they copy trained layers"

    if omitted:
        log.warning(
            "%d of the optimizer's frozen values cannot be unfrozen in this run, because %s. To train them later, give "
            "them a learning rate of 0 instead of freezing them. Otherwise leave them out of the optimizer (%s)",
            sum(map(Tensor.numel, omitted)),
            reason,
            UNFREEZING_DOCS,
        )
    if followed := frozen - omitted:
        log.info(
            "the run also averages the optimizer's %d frozen values, so that the script can unfreeze them. If it never "
            "does, leave them out of the optimizer to save traffic",
            sum(map(Tensor.numel, followed)),
        )
    return list(followed)


def _find_copies(frozen: set[Tensor], trained: set[Tensor]) -> set[Tensor]:
    """Return the `frozen` parameters of each untrained module in which a matrix is close to a trained matrix."""
    shapes = {p.shape for p in frozen if p.dim() > 1 and p.numel() >= MIN_COMPARED_VALUES}
    shapes &= {p.shape for p in trained}
    samples = {p: _sample(p) for p in frozen | trained if p.shape in shapes}
    pairs = [
        (copy, original)
        for copy, original in product(frozen & samples.keys(), trained & samples.keys())
        if copy.shape == original.shape
        and samples[copy].dist(samples[original]) < MAX_COPY_DISTANCE * samples[original].norm()
    ]

    # The layers of a stack, such as `nn.TransformerEncoder`, may begin as copies of each other.
    modules = live_instances(nn.Module)
    for stack in (module for module in modules if isinstance(module, nn.ModuleList | nn.Sequential)):
        layer_of: dict[Tensor, nn.Module] = {p: layer for layer in stack.children() for p in layer.parameters()}
        pairs = [pair for pair in pairs if len({layer_of[p] for p in pair if p in layer_of}) < 2]

    # Biases and other small tensors are recognized by the module to which they belong.
    copies = {copy for copy, _ in pairs}
    contents = (set(module.parameters()) for module in modules)
    return frozen & copies.union(*(own for own in contents if own & copies and not own & trained))


def _sample(parameter: Tensor) -> Tensor:
    return parameter.detach().flatten()[:MAX_COMPARED_VALUES].to("cpu", torch.float32, copy=True)


class FrozenWriteCheck:
    """Refuses a script that keeps changing followed parameters while they are frozen. It ends after the first steps.

    Such parameters are a moving average that has not begun as a copy. The run would add up all workers' changes.
    """

    def __init__(self, worker: Worker) -> None:
        model = worker.flat_model
        names = (spec.name for spec in model.layout.parameters)
        # An embedding with `max_norm` shortens each row only once.
        embeddings = (module for module in model.module.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag))
        bounded = {embedding.weight for embedding in embeddings if embedding.max_norm}
        named = zip(names, model.parameters, strict=True)
        self._frozen = {name: p for name, p in named if not (p.requires_grad or p in bounded)}
        self._worker = worker
        self._samples: dict[str, Tensor] = {}  # From the end of the last step.
        self._versions: list[int] = []  # Of the flat model at that time.
        self._num_writes: Counter[str] = Counter()

    def after_step(self) -> None:
        """Sample the parameters after a step and its merges."""
        if not self._frozen:
            return
        if self._worker.steps > NUM_WATCHED_STEPS or self._worker.finished:
            self._frozen.clear()
        elif self._worker.steps:  # Until then, the script may be skipping forward.
            self._samples = {name: _sample(p) for name, p in self._frozen.items() if not p.requires_grad}
            self._versions = self._worker.flat_model.versions

    def before_step(self) -> None:
        samples, self._samples = self._samples, {}
        # A merge may have brought the training of other workers.
        if not samples or self._versions != self._worker.flat_model.versions:
            return
        for name, sample in samples.items():
            parameter = self._frozen[name]  # A GAN may have unfrozen its critic, and clamped the weights.
            self._num_writes[name] += not parameter.requires_grad and not torch.equal(sample, _sample(parameter))
            if self._num_writes[name] > MAX_FROZEN_WRITES:
                raise ConfigError(
                    f"the script changes the frozen parameter {name} by itself, although its optimizer has it"
                ).with_hint(f"give the optimizer only the parameters that it may train ({UNFREEZING_DOCS})")
