"""Describes a training script, so that the server can report how a joining worker differs from the others."""

from __future__ import annotations

import inspect
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path

import numpy as np
import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, LRScheduler, OneCycleLR, PolynomialLR

from loscar_core.project import file_watcher
from loscar_core.project.used_files import compute_checksum
from loscar_core.redaction import PLACEHOLDER, redact_command
from loscar_core.split_work.micro_batches import MAX_REPORTED_SETTINGS, ScriptSetting
from loscar_core.split_work.script_comparison import (
    ALLOWED_PREFIX,
    CHECKSUM_SEPARATOR,
    SCRIPT_SETTING,
    SEED_SETTING,
    group_arguments,
)

MAX_VALUE_LENGTH, MAX_FILE_NAME_LENGTH = 100, 75

CHECKPOINT_SUFFIXES = ".pt", ".pth", ".tar", ".ckpt", ".safetensors"

URL_SECRETS = re.compile(r"://(?:[^/@\s]+@)?([^?\s]*)\S*")
"""Matches the rest of a URL. Its group omits the user information and the query, which may hold a password."""

IMPLEMENTATION_OPTIONS = frozenset({"capturable", "differentiable", "foreach", "fused"})
"""Options of PyTorch's optimizers that depend on the device, and do not change the update."""


def describe_script(
    optimizer: Optimizer,
    schedulers: Sequence[LRScheduler],
    extra: Mapping[str, object],
    allowed_keys: Iterable[str],
    *,
    has_begun: bool,
    is_resumed: bool = False,
) -> tuple[ScriptSetting, ...]:
    """Return the script's files, optimizer settings and arguments, and the settings in `extra`, which must match.

    Args:
        allowed_keys: The files and arguments that the user allows to differ between the machines.
        is_resumed: Whether the script starts at a later step. Its checkpoint may then be a later version of the file
            that another machine has read.
    """
    script = Path(sys.argv[0] if sys.argv else "")
    training = {"the optimizer": type(optimizer).__name__, **extra}
    training["the scheduler"] = ", ".join(sorted(type(scheduler).__name__ for scheduler in schedulers)) or "none"
    if not has_begun:  # Schedulers change the learning rate and the momentum.
        training |= _iter_hyperparameters(optimizer)
    settings = [_make_setting(SEED_SETTING, torch.initial_seed())]
    if script.suffix == ".py" and "-packages" not in str(script):  # An installed command depends on its platform.
        settings.append(_make_setting(SCRIPT_SETTING, _describe_file(script)))
    settings += [_make_setting(ALLOWED_PREFIX + key, "") for key in sorted(allowed_keys)]
    settings += [_make_setting(name, value, must_match=True) for name, value in training.items()]
    settings += [
        _make_setting(name, value, is_argument=True) for name, value in _iter_arguments(redact_command(sys.argv[1:]))
    ]
    files = _iter_input_files(script, omitted_suffixes=CHECKPOINT_SUFFIXES if is_resumed else ())
    settings += [_make_setting(name, value) for name, value in islice(files, MAX_REPORTED_SETTINGS)]
    return tuple(settings[:MAX_REPORTED_SETTINGS])


def _make_setting(name: str, value: object, *, must_match: bool = False, is_argument: bool = False) -> ScriptSetting:
    return ScriptSetting(name[:MAX_VALUE_LENGTH], str(value)[:MAX_VALUE_LENGTH], must_match, is_argument)


def _iter_input_files(script: Path, omitted_suffixes: tuple[str, ...]) -> Iterator[tuple[str, object]]:
    """Yield a checksum of each small input that the script has used so far, beginning with its modules."""
    if (watcher := file_watcher.watcher) is None:
        return
    record = watcher.record
    inputs = set(record.list_inputs()) - {record.to_name(script)}
    for name in sorted(watcher.read_names, key=lambda name: not name.endswith(".py")):
        # A hidden file, such as .env, often has one machine's secrets.
        is_private = Path(name).name.startswith(".")
        if name in inputs and watcher.is_nearby(name) and not is_private and not name.endswith(omitted_suffixes):
            # A file outside of the project has another absolute path on each machine.
            shared_name = Path(os.path.relpath(name, script.parent)).as_posix() if os.path.isabs(name) else name
            yield f"file {shared_name}", _describe_file(record.project / name)


def _describe_file(path: Path) -> str:
    with suppress(OSError):
        return f"{path.name[:MAX_FILE_NAME_LENGTH]}{CHECKSUM_SEPARATOR}{compute_checksum(path)[:8]}"
    return path.name


def _iter_hyperparameters(optimizer: Optimizer) -> Iterator[tuple[str, object]]:
    for index, group in enumerate(optimizer.param_groups[:4]):
        for name in sorted((optimizer.defaults.keys() & group.keys()) - IMPLEMENTATION_OPTIONS):
            value = group.get("initial_lr", group[name]) if name == "lr" else group[name]
            if isinstance(value, int | float | str | tuple | torch.Tensor):
                yield f"the optimizer's {name}" + (f" in group {index}" if index else ""), _normalize(value)


def _normalize(value: object) -> object:
    """Return a hyperparameter whose text is the same for a Python number and for a tensor on any device."""
    if isinstance(value, torch.Tensor):
        return _normalize(value.squeeze().tolist())
    if isinstance(value, tuple | list):
        return tuple(map(_normalize, value))
    if isinstance(value, float):
        return float(str(np.float32(value)))  # This is the shortest number that identifies its float32 value.
    return value


def _iter_arguments(arguments: Iterable[str]) -> Iterator[tuple[str, object]]:
    """Yield each option with its values, and each positional argument with its number."""
    for name, words in group_arguments(arguments).items():
        text = URL_SECRETS.sub(r"://\1", " ".join(words))
        yield f"argument {name}", "given" if text == PLACEHOLDER or not words else text


def scheduled_steps(scheduler: LRScheduler) -> int | None:
    """Return after how many calls of `step` a schedule is complete, or None if it has no end or does not tell."""
    if isinstance(scheduler, OneCycleLR):
        return scheduler.total_steps
    if isinstance(scheduler, CosineAnnealingLR):
        return int(scheduler.T_max)
    if isinstance(scheduler, PolynomialLR):
        return scheduler.total_iters
    if isinstance(scheduler, LambdaLR):  # The schedules of Transformers, Diffusers and torchtune.
        factor = scheduler.lr_lambdas[0]
        with suppress(TypeError, ValueError, KeyError):
            variables = factor.keywords if isinstance(factor, partial) else inspect.getclosurevars(factor).nonlocals
            return int(variables["num_training_steps"])
    return None
