"""Loads and evaluates model files, which `loscar_proto.formats.model_file` writes."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from safetensors import SafetensorError
from safetensors.numpy import load_file

from loscar_core.errors import ConfigError, DataMissingError, DivergedError

if TYPE_CHECKING:
    from torch import nn

DIVERGED_LOSS_FACTOR = 10.0
"""A run has diverged if its final test loss is this many times that of the untrained model."""


def load_model(path: Path, module: nn.Module) -> None:
    """Load the safetensors file at `path` into `module`.

    Raises:
        DataMissingError: If the file does not exist.
        ConfigError: If the file is malformed, lacks a trainable parameter, or has a tensor that does not fit `module`.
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
            raise ConfigError(f"{path} contains {name}, which this task's model does not have")
        if tuple(state[name].shape) != values.shape:
            expected = tuple(state[name].shape)
            raise ConfigError(f"{path} has {name} with shape {values.shape}, but this task's model needs {expected}")
    missing = [n for n, p in module.named_parameters() if p.requires_grad and n not in tensors]
    if missing:
        raise ConfigError(f"{path} lacks {missing[0]}, which this task's model trains")
    module.load_state_dict({n: torch.from_numpy(v) for n, v in tensors.items()}, strict=False)


def evaluate_model(path: Path, task_spec: str, data_dir: Path | str | None) -> dict[str, float | None]:
    """Return the "loss" and "accuracy" of a saved model on the test data of the task named by `task_spec`."""
    from loscar_lab.tasks import load_task

    task = load_task(task_spec, data_dir)
    model = task.make_model(0)
    load_model(path, model)
    result = task.evaluate(model)
    return {"loss": result.loss, "accuracy": result.accuracy}


def check_final_loss(summary: dict[str, Any], task_spec: str, data_dir: Path | None) -> None:
    """Raise DivergedError if the test loss in a run's summary is NaN, or far above that of the untrained model."""
    from loscar_lab.tasks import load_task

    task = load_task(task_spec, data_dir)
    initial, final = task.evaluate(task.make_model(summary["seed"])).loss, summary["loss"]
    if final is not None and not final <= DIVERGED_LOSS_FACTOR * abs(initial):
        raise DivergedError(f"the test loss has risen from {initial:.4g} to {final:.4g}").with_hint("lower --lr")
