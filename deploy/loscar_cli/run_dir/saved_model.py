"""Reads and tests saved models; `loscar_proto.formats.model_file` writes them."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from safetensors import SafetensorError
from safetensors.numpy import load_file

from loscar_core.errors import ConfigError, DataMissingError

if TYPE_CHECKING:
    from torch import nn


def load_model(path: Path, module: nn.Module) -> None:
    """Load a saved model into a module.

    Raises:
        DataMissingError: there is no such file.
        ConfigError: it is not a saved model, or a tensor does not fit the module; names the first one.
    """
    import torch

    if not path.is_file():
        raise DataMissingError(f"there is no model at {path}")
    try:
        tensors = load_file(path)
    except (SafetensorError, ValueError) as error:
        raise ConfigError(f"{path} is not a saved model: {error}") from None
    state = module.state_dict()
    for name, values in tensors.items():
        if name not in state:
            raise ConfigError(f"{path} holds {name}, which this task's model has not")
        if tuple(state[name].shape) != values.shape:
            raise ConfigError(f"{path} holds {name} as {values.shape}, this task's model as {tuple(state[name].shape)}")
    missing = [n for n, p in module.named_parameters() if p.requires_grad and n not in tensors]
    if missing:
        raise ConfigError(f"{path} lacks {missing[0]}, which this task's model trains")
    module.load_state_dict({n: torch.from_numpy(v) for n, v in tensors.items()}, strict=False)


def evaluate_model(path: Path, task_spec: str, data_dir: Path | None) -> dict[str, float | None]:
    """Loss and accuracy of a saved model on its task's test data."""
    from loscar.tasks import load_task

    task = load_task(task_spec, data_dir)
    model = task.make_model(0)
    load_model(path, model)
    result = task.evaluate(model)
    return {"loss": result.loss, "accuracy": result.accuracy}
