"""Chooses the frozen parameters that a run averages, because a run cannot add parameters after it has started."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from loscar._torch.flat_model import FLOAT_DTYPES
from loscar._torch.module_wrappers import unwrapped_name
from loscar._torch.optimizer_hooks import parameters_of

log = logging.getLogger("loscar.worker")

MAX_FOLLOWED_VALUES = 1 << 25
"""Number of frozen values that a run averages in advance, unless more are trainable. This covers a ResNet-50."""


def find_followed(model: nn.Module, optimizers: Sequence[Optimizer], options: Mapping[str, Any]) -> list[Tensor]:
    """Return the optimizers' frozen parameters if the run should average them, in case the script unfreezes them.

    They cost traffic and memory even if they stay frozen. Without them, the script is refused once it trains them.
    `options` are the keyword arguments of `loscar.join`.
    """
    named = {unwrapped_name(model, name): p for name, p in model.named_parameters()}
    buffers = {named.get(name) for name in options.get("extra_buffers", ())}
    held = {p for optimizer in optimizers for p in parameters_of(optimizer)} - buffers
    frozen = [p for p in held if not p.requires_grad]
    trained = [p for p in held if p.requires_grad]

    # Large or quantized weights, and the base model of adapters, nearly always stay frozen.
    size = sum(map(Tensor.numel, frozen))
    is_large = size > max(MAX_FOLLOWED_VALUES, sum(map(Tensor.numel, trained)))
    is_quantized = any(type(p) is not nn.Parameter or p.dtype not in FLOAT_DTYPES for p in frozen)
    has_adapters = hasattr(model, "peft_config") or any("lora_" in name for name in named)
    # Every worker moves a momentum encoder, as in MoCo, so the server must not add up its changes.
    twins = Counter(p.shape for p in frozen) & Counter(p.shape for p in trained)
    may_be_copy = 2 * sum(shape.numel() for shape in twins.elements()) > size
    if not size or not options.get("sync_frozen", True) or any((is_large, is_quantized, has_adapters, may_be_copy)):
        return []

    log.info(
        "the run also averages the optimizer's %d frozen values, so that the script can unfreeze them. If it never "
        "does, leave them out of the optimizer to save traffic",
        size,
    )
    return frozen
