"""LoRA adapters of which only one matrix is trained. Needs `loscar[huggingface]`."""

from __future__ import annotations

import torch
from peft.tuners.lora import LoraLayer
from torch import nn

from loscar_core.errors import ConfigError


def freeze_lora_a(model: nn.Module, seed: int = 0) -> None:
    """Freeze the matrix A of each LoRA adapter, so that only B is trained (FFA-LoRA, arXiv 2403.12313).

    A layer learns the product BA. The mean of B times the mean of A is the mean of the products only if all workers
    have the same A. So new adapters get an A that depends on the seed only; trained ones, from a file, keep theirs.
    About half as many parameters travel.

    Call it in all workers, after `get_peft_model` and before anything uses the model's parameters.

    Args:
        model: its linear and convolutional LoRA layers are changed.
        seed: the same in all workers.

    Raises:
        ConfigError: the model has no such layer.
    """
    generator = torch.Generator().manual_seed(seed)  # on the processor, since a GPU draws other numbers
    found = False
    for layer in model.modules():
        if not isinstance(layer, LoraLayer):
            continue
        for name, a in layer.lora_A.items():
            found = True
            bound = a.weight[0].numel() ** -0.5  # as PEFT does
            drawn = torch.empty(a.weight.shape, dtype=torch.float32, device="cpu")
            drawn.uniform_(-bound, bound, generator=generator)
            if not layer.lora_B[name].weight.any():
                a.weight.data.copy_(drawn)
            a.weight.requires_grad_(False)
    if not found:
        raise ConfigError("the model has no LoRA adapter whose A could be frozen").with_hint(
            "call freeze_a after peft.get_peft_model"
        )


__all__ = ["freeze_lora_a"]
