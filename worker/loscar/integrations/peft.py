"""Freezes one matrix of each LoRA adapter, so that averaging adapters is exact. Requires `loscar[huggingface]`."""

from __future__ import annotations

import torch
from peft.tuners.lora import LoraLayer
from torch import nn

from loscar_core.errors import ConfigError


def freeze_lora_a(model: nn.Module, seed: int = 0) -> None:
    """Freeze matrix A of each LoRA adapter, so that only B is trained (FFA-LoRA, arXiv 2403.12313).

    An adapter adds the product BA to a layer's weight. Averaging A and B separately gives the average product only if
    all workers have the same A. This function therefore initializes A of each untrained adapter (B = 0) from `seed`.
    Trained adapters keep their A. Freezing A also roughly halves the number of parameters to send.

    Call it on every worker, after `get_peft_model` and before creating the optimizer or joining.

    Args:
        model: A PEFT model. Its linear and convolutional LoRA layers are changed in place.
        seed: The seed for A. It must be the same on all workers.

    Raises:
        ConfigError: If the model has no linear or convolutional LoRA layer.

    Example:
        >>> from peft import LoraConfig, get_peft_model
        >>> from loscar.integrations.peft import freeze_lora_a
        >>> model = get_peft_model(torch.nn.Sequential(torch.nn.Linear(4, 2)), LoraConfig(target_modules=["0"]))
        >>> freeze_lora_a(model)
        >>> [name for name, parameter in model.named_parameters() if parameter.requires_grad]
        ['base_model.model.0.lora_B.default.weight']
    """
    generator = torch.Generator().manual_seed(seed)  # On the CPU, because GPUs generate different numbers.
    has_adapter = False
    for layer in model.modules():
        if not isinstance(layer, LoraLayer):
            continue
        for name, lora_a in layer.lora_A.items():
            has_adapter = True
            bound = lora_a.weight[0].numel() ** -0.5  # The range of PEFT's default initialization.
            initial = torch.empty(lora_a.weight.shape, dtype=torch.float32, device="cpu")
            initial.uniform_(-bound, bound, generator=generator)
            if not layer.lora_B[name].weight.any():
                lora_a.weight.data.copy_(initial)
            lora_a.weight.requires_grad_(False)
    if not has_adapter:
        raise ConfigError("the model has no LoRA adapter whose A could be frozen").with_hint(
            "call freeze_lora_a after peft.get_peft_model"
        )


__all__ = ["freeze_lora_a"]
