"""Looks through modules that only wrap a model, so that tensor names do not depend on how a worker runs the model.

Wrappers are recognized by the names of their classes, so their libraries are never imported.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from torch import Tensor, nn

WRAPPED_ATTRIBUTE_BY_CLASS = {
    "DistributedDataParallel": "module",
    "DataParallel": "module",
    "OptimizedModule": "_orig_mod",  # torch.compile
    "ActivationWrapper": "_checkpoint_wrapped_module",  # Activation checkpointing and offloading
    "_FabricModule": "_forward_module",  # Lightning Fabric
    "DeepSpeedEngine": "module",
    "AbstractGradSampleModule": "_module",  # Opacus
}


class ExtraTensors(nn.Module):
    """A module that has the given tensors as its parameters `0`, `1` and so on, even if they are no `nn.Parameter`s."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        super().__init__()
        self._parameters.update({str(index): tensor for index, tensor in enumerate(tensors)})  # type: ignore[misc]


class ModelWithTensors(nn.Module):
    """A model together with trained tensors that belong to no module. The model's tensors keep their names."""

    def __init__(self, model: nn.Module, tensors: Sequence[Tensor]) -> None:
        super().__init__()
        self.model = model
        self.extra_tensors = ExtraTensors(tensors)


def _wrapped_attribute(module: nn.Module) -> str | None:
    """Return the name of the submodule that `module` wraps, or None if `module` is not a wrapper."""
    names = (WRAPPED_ATTRIBUTE_BY_CLASS.get(cls.__name__) for cls in type(module).__mro__)
    return next((name for name in names if name in module._modules), None)


def iter_wrapped_modules(module: nn.Module) -> Iterator[nn.Module]:
    """Yield `module` and then each module inside its wrappers, such as DDP and `torch.compile`, outermost first."""
    yield module
    if (name := _wrapped_attribute(module)) is not None:
        yield from iter_wrapped_modules(getattr(module, name))


def unwrapped_name(model: nn.Module, name: str) -> str:
    """Return the name of a tensor of `model` without the components that wrappers add at any depth.

    Example:
        >>> unwrapped_name(nn.Sequential(nn.DataParallel(nn.Linear(2, 2))), "0.module.weight")
        '0.weight'
    """
    first, _, rest = name.partition(".")
    submodule = model._modules.get(first)
    if submodule is None:  # Some wrappers already omit their component from the keys of `state_dict`.
        wrapped = _wrapped_attribute(model)
        return name if wrapped is None else unwrapped_name(getattr(model, wrapped), name)
    is_hidden = first == ("model" if isinstance(model, ModelWithTensors) else _wrapped_attribute(model))
    rest = unwrapped_name(submodule, rest)
    return rest if is_hidden else f"{first}.{rest}"
