"""Rejects optimizers that train a copy of the model's weights ("master weights") in place of the model's parameters.

DeepSpeed's ZeRO and hand-written mixed precision copy the master weights into the model after each step, which would
overwrite every merge. Copies in an optimizer's state are supported; see `loscar._torch.shadow_weights`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor, nn

from loscar_core.errors import ConfigError

NUM_COMPARED_VALUES = 16
"""Number of leading values of a parameter that a tensor must contain to count as its copy."""

NUM_SEARCHED_VALUES = 1 << 20
"""Number of leading values of a tensor that are searched. A flat copy holds many parameters, one after another."""


def reject_master_weights(tensors: Sequence[Tensor], modules: Iterable[nn.Module], idle: Iterable[Tensor]) -> None:
    """Raise ConfigError if an optimizer's tensors are copies of a model's parameters.

    Args:
        tensors: Tensors that an optimizer trains and that are not parameters of `modules`.
        modules: The modules that the tensors may have been copied from.
        idle: The parameters of `modules` that require gradients although no optimizer trains them.
    """
    if not tensors:
        return
    # ZeRO partitions the copy among the ranks, and its stage 3 empties the parameters, so values cannot be compared.
    if any(cls.__name__ == "DeepSpeedEngine" for module in modules for cls in type(module).__mro__):
        raise ConfigError("DeepSpeed trains master weights, a copy of the model that would undo averaging").with_hint(
            "use ZeRO stage 0 without DeepSpeed's fp16 and bf16 modes, or train without DeepSpeed"
        )
    if any(_contains_copy(tensor, parameter) for parameter in idle for tensor in tensors):
        raise ConfigError(
            "the optimizer trains master weights, a copy of the model that would undo averaging"
        ).with_hint("give the optimizer the model's own parameters, and use torch.autocast for mixed precision")


def _contains_copy(tensor: Tensor, parameter: Tensor) -> bool:
    """Return whether `tensor` contains the leading values of `parameter`, in the parameter's precision."""
    are_dense = all(t.layout is torch.strided and not t.is_meta for t in (tensor, parameter))
    if not are_dense or nn.parameter.is_lazy(parameter) or tensor.numel() < parameter.numel():
        return False
    head = parameter.detach().flatten()[:NUM_COMPARED_VALUES].cpu()
    if (head == head[:1]).all():  # Unrelated tensors are often initialized with the same constant.
        return False
    values = tensor.detach().flatten()[:NUM_SEARCHED_VALUES].to(head)
    windows = values.unfold(0, len(head), 1)
    return bool((windows[windows[:, 0] == head[0]] == head).all(1).any())
