"""Makes a `Task` from the text after `--task`: a built-in name, or `package.module:factory` for your own."""

from __future__ import annotations

import difflib
import inspect
from collections.abc import Callable
from pathlib import Path

from loscar.tasks.base import Task
from loscar.tasks.download import download_missing
from loscar_core.errors import ConfigError, LoscarError, UnknownTaskError
from loscar_proto.system.plugins import import_object

BUILT_IN_TASKS = {
    "a9a": "loscar.tasks.a9a:A9a",
    "charlm": "loscar.tasks.charlm:CharLm",
    "cifar10": "loscar.tasks.cifar10:Cifar10",
    "cifar10-resnet18": "loscar.tasks.cifar10:Cifar10ResNet18",
    "digits": "loscar.tasks.digits:Digits",
    "mnist": "loscar.tasks.mnist:Mnist",
    "tiny-imagenet": "loscar.tasks.tiny_imagenet:TinyImageNet",
}


def task_names() -> tuple[str, ...]:
    """The built-in tasks' names in alphabetical order."""
    return tuple(BUILT_IN_TASKS)


def load_task(
    spec: str,
    data_dir: Path | str | None = None,
    download: bool = False,
    batch_size: int | None = None,
    lr: float | None = None,
) -> Task:
    """Make the task that `spec` names, with its data in memory.

    Args:
        spec: a built-in name, or "package.module:factory" with a callable that returns a `Task`; modules in the
            working directory are found first. The factory is called with this function's other arguments, as far
            as it accepts them.
        data_dir: the folder of all data sets; None means $LOSCAR_DATA_DIR, else ./.data.
        download: fetch missing `files` of the task first.
        batch_size, lr: override the task's own.

    Raises:
        UnknownTaskError: there is no such task, or it cannot be made.
        DataMissingError: a file is missing.
        ConfigError: a file is malformed, or a hyper-parameter out of range.
    """
    folder = None if data_dir is None else Path(data_dir)
    if download:
        download_task(spec, folder)
    factory = _factory(spec)
    offered = {"data_dir": folder, "download": download, "batch_size": batch_size, "lr": lr}
    try:
        accepted = inspect.signature(factory).parameters
        takes_any = any(p.kind is p.VAR_KEYWORD for p in accepted.values())
        task = factory(**{key: value for key, value in offered.items() if takes_any or key in accepted})
    except LoscarError:
        raise
    except Exception as error:
        raise UnknownTaskError(f"task {spec}: its factory failed: {_one_line(error)}") from error
    if not isinstance(task, Task):
        raise UnknownTaskError(f"task {spec}: its factory returned {type(task).__name__}, not a loscar.tasks.Task")
    task.configure(batch_size=batch_size, lr=lr)
    return task


def download_task(spec: str, data_dir: Path | None = None) -> None:
    """Fetch the missing files of a task. Raises the same errors as `load_task`."""
    download_missing(getattr(_factory(spec), "files", ()), data_dir)


def _factory(spec: str) -> Callable[..., object]:
    """The factory that `spec` names. Raises UnknownTaskError if there is none."""
    if ":" not in spec and spec not in BUILT_IN_TASKS:
        close = difflib.get_close_matches(spec, BUILT_IN_TASKS, n=1)
        hint = f"; did you mean {close[0]}?" if close else ""
        raise UnknownTaskError(
            f"there is no task {spec!r}: the built-in ones are {', '.join(BUILT_IN_TASKS)}, "
            f"your own are package.module:factory{hint}"
        )
    try:
        found = import_object(BUILT_IN_TASKS.get(spec, spec))
    except ConfigError:
        raise UnknownTaskError(f"task {spec!r} is not of the form package.module:factory") from None
    except Exception as error:
        raise UnknownTaskError(f"task {spec} cannot be imported: {_one_line(error)}") from error
    if not callable(found):
        raise UnknownTaskError(f"task {spec} is not callable")
    return found


def _one_line(error: Exception) -> str:
    return " ".join(f"{type(error).__name__}: {error}".split())
