"""Reads and checks the settings of a deployment, which are the environment variables that start with LOSCAR_."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable
from difflib import get_close_matches
from pathlib import Path

from loscar_deploy.programs import DeploymentError

ROOT = Path(__file__).resolve().parents[2]
PREFIX = "LOSCAR_"

HOST_SETTINGS = frozenset({"JOIN", "TOKEN", "DATA_DIR", "STATE_DIR", "RELAY"})
"""Variables that are meant for the `loscar` command on this host. Deployments ignore them."""


def read_settings() -> dict[str, str]:
    """Return the settings that have a value, by their names without the prefix."""
    variables = {name.removeprefix(PREFIX): value for name, value in os.environ.items() if name.startswith(PREFIX)}
    return {name: value for name, value in variables.items() if value and name not in HOST_SETTINGS}


def export(**settings: object) -> None:
    """Pass settings, which are named without the prefix, on to the programs that start from now on."""
    os.environ.update({PREFIX + name: str(value) for name, value in settings.items()})


def load_settings_file(path: Path, prefix: str = "") -> None:
    """Add the variables of a .env file that start with `prefix` to the environment, which takes precedence.

    Raises:
        DeploymentError: If the versions of Compose would disagree about a value.
    """
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    for name, value in dict(re.findall(r"^\s*(?:export )?(\w+)=(.*)$", text, re.MULTILINE)).items():
        if not name.startswith(prefix):
            continue
        if "$" in value or " #" in value:
            raise DeploymentError(f"{name} in {path} must have no variable and no comment")
        if not os.environ.get(name):
            os.environ[name] = re.sub(r"""^(["'])(.*)\1$""", r"\2", value.strip())


def find_used_settings(files: Iterable[str]) -> set[str]:
    """Return the settings that these Compose or .env files substitute, or pass on by naming them without a value."""
    text = "\n".join((ROOT / file).read_text(encoding="utf-8") for file in files)
    return {*re.findall(rf"\$\{{?{PREFIX}(\w+)", text), *re.findall(rf"^[ -]*{PREFIX}(\w+):?$", text, re.MULTILINE)}


def reject_unused_settings(used: Collection[str], deployment: str) -> None:
    """Raise DeploymentError if a setting is not in `used`. `deployment` names the files in the message."""
    for name in sorted(read_settings().keys() - {*used, "PROJECT"}):
        similar = get_close_matches(name, used, 1, 0.75)
        advice = f"Did you mean {PREFIX}{similar[0]}?" if similar else "See docs/reference/environment.md."
        raise DeploymentError(f"{PREFIX}{name} has no effect in {deployment}. {advice}")


def read_count(name: str, default: int) -> int:
    """Return the value of a setting. Raises DeploymentError unless it is a positive integer."""
    text = read_settings().get(name, str(default))
    if not re.fullmatch(r"[1-9][0-9]*", text):
        raise DeploymentError(f"{PREFIX}{name} must be a positive integer, got {text!r}")
    return int(text)


def resolve_project(default: str) -> Path:
    """Return the absolute path of LOSCAR_PROJECT. Without a project, the directory `default` gets the results.

    Raises:
        DeploymentError: If the project cannot be written, or the settings do not say what to train.
    """
    settings = read_settings()
    num_workloads = len(settings.keys() & {"COMMAND", "TASK"})
    if num_workloads > 1:
        raise DeploymentError("set either LOSCAR_COMMAND or LOSCAR_TASK, not both")
    project = Path(settings.get("PROJECT", default)).expanduser().resolve()
    if "PROJECT" not in settings:
        if "COMMAND" in settings:
            raise DeploymentError("LOSCAR_COMMAND needs LOSCAR_PROJECT, the directory in which it runs")
        project.mkdir(parents=True, exist_ok=True)
    elif not num_workloads:
        raise DeploymentError('LOSCAR_PROJECT needs a command, such as LOSCAR_COMMAND="python train.py"')
    if not (project.is_dir() and os.access(project, os.W_OK)):
        raise DeploymentError(f"LOSCAR_PROJECT must be a writable directory, got '{project}'")
    return project
