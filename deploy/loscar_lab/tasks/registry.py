"""Creates a `Task` from a `--task` value: a built-in name or `package.module:factory`."""

from __future__ import annotations

import difflib
import inspect
from collections.abc import Callable
from pathlib import Path

from loscar_core.errors import ConfigError, LoscarError, UnknownTaskError
from loscar_core.system.plugins import import_object
from loscar_lab.tasks.base import Task
from loscar_lab.tasks.download import download_missing

BUILT_IN_TASKS = {
    "a9a": "loscar_lab.tasks.a9a:A9a",
    "charlm": "loscar_lab.tasks.charlm:CharLm",
    "cifar10": "loscar_lab.tasks.cifar10:Cifar10",
    "cifar10-resnet18": "loscar_lab.tasks.cifar10:Cifar10ResNet18",
    "digits": "loscar_lab.tasks.digits:Digits",
    "mnist": "loscar_lab.tasks.mnist:Mnist",
    "tiny-imagenet": "loscar_lab.tasks.tiny_imagenet:TinyImageNet",
}


def task_names() -> tuple[str, ...]:
    """Return the names of the built-in tasks in alphabetical order.

    Example:
        >>> from loscar_lab.tasks import task_names
        >>> "digits" in task_names()
        True
    """
    return tuple(BUILT_IN_TASKS)


def load_task(
    spec: str,
    data_dir: Path | str | None = None,
    download: bool = False,
    batch_size: int | None = None,
    lr: float | None = None,
) -> Task:
    """Create a task and load its data into memory.

    Args:
        spec: A built-in name, or "package.module:factory" for a callable that returns a `Task`. The working directory
            is searched first. The factory receives those of the other arguments that it accepts.
        data_dir: The directory of all datasets. None means $LOSCAR_DATA_DIR, or ./.data if that is not set.
        download: Whether to download the task's missing files first.
        batch_size: Number of samples per step, or None for the task's default.
        lr: The learning rate, or None for the task's default.

    Returns:
        The configured task.

    Raises:
        UnknownTaskError: If the task does not exist or its factory fails.
        DataMissingError: If a data file is missing.
        ConfigError: If a data file is malformed or a hyperparameter is out of range.

    Example:
        >>> from loscar_lab.tasks import load_task
        >>> task = load_task("digits", batch_size=32)
        >>> len(task.train), task.batch_size
        (1500, 32)
    """
    directory = None if data_dir is None else Path(data_dir)
    if download:
        download_task(spec, directory)
    factory = _resolve_factory(spec)
    arguments = {"data_dir": directory, "download": download, "batch_size": batch_size, "lr": lr}
    try:
        accepted = inspect.signature(factory).parameters
        has_kwargs = any(p.kind is p.VAR_KEYWORD for p in accepted.values())
        task = factory(**{key: value for key, value in arguments.items() if has_kwargs or key in accepted})
    except LoscarError:
        raise
    except Exception as error:
        raise UnknownTaskError(f"task {spec}: its factory failed: {_one_line(error)}") from error
    if not isinstance(task, Task):
        raise UnknownTaskError(f"task {spec}: its factory returned {type(task).__name__}, not a loscar_lab.tasks.Task")
    task.configure(batch_size=batch_size, lr=lr)
    return task


def download_task(spec: str, data_dir: Path | None = None) -> None:
    """Download and verify those of a task's data files that are missing.

    Args:
        spec: A built-in name, or "package.module:factory" for a `Task` subclass with a `files` attribute.
        data_dir: The directory of all datasets. None means $LOSCAR_DATA_DIR, or ./.data if that is not set.

    Raises:
        UnknownTaskError: If the task does not exist.
        DataMissingError: If a download fails.
        ConfigError: If a download has the wrong hash or the directory is not writable.

    Example:
        >>> from loscar_lab.tasks import download_task
        >>> download_task("digits")  # This task is bundled, so nothing is missing.
    """
    download_missing(getattr(_resolve_factory(spec), "files", ()), data_dir)


def _resolve_factory(spec: str) -> Callable[..., object]:
    """Import the factory that `spec` names. Raises UnknownTaskError if there is none."""
    if ":" not in spec and spec not in BUILT_IN_TASKS:
        similar = difflib.get_close_matches(spec, BUILT_IN_TASKS, n=1)
        hint = f"; did you mean {similar[0]}?" if similar else ""
        raise UnknownTaskError(
            f"there is no task {spec!r}: the built-in ones are {', '.join(BUILT_IN_TASKS)}, "
            f"your own are package.module:factory{hint}"
        )
    try:
        factory = import_object(BUILT_IN_TASKS.get(spec, spec))
    except ConfigError:
        raise UnknownTaskError(f"task {spec!r} is not of the form package.module:factory") from None
    except Exception as error:
        raise UnknownTaskError(f"task {spec} cannot be imported: {_one_line(error)}") from error
    if not callable(factory):
        raise UnknownTaskError(f"task {spec} is not callable")
    return factory


def _one_line(error: Exception) -> str:
    return " ".join(f"{type(error).__name__}: {error}".split())
