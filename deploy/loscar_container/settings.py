"""The settings of a container: its own arguments, and the options of the `loscar` command that it runs."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from pathlib import Path

from loscar_cli.environment import to_variable
from loscar_cli.main import build_parser
from loscar_cli.options import DefaultOptionValue, reject_given
from loscar_core.errors import ConfigError

SHELL_SYNTAX = re.compile(r"[;&|<>*?$`~{(#\n]|^\s*\w+=")
IMAGE_PROJECT = Path("/opt/loscar-project")

ROLES_BY_ARGUMENT = {"compose": ("server", "join"), "with_workers": ("server", "prepare"), "link": ("join",)}
"""The container's own arguments that only some roles use."""


def parse_container_arguments(arguments: Sequence[str]) -> tuple[Namespace, list[str]]:
    """Return the arguments with which a deployment's files describe a container, and the others, for `loscar`."""
    parser = ArgumentParser(prog="loscar-entry", add_help=False, allow_abbrev=False)
    parser.add_argument("--project", type=Path, help="mount point of the project")
    parser.add_argument("--image-project", type=Path, default=IMAGE_PROJECT, help="the image's project")
    parser.add_argument("--compose", action="store_true", help="use the run that the service `prepare` has selected")
    parser.add_argument("--with-workers", action="store_true", help="the same Compose project has the workers")
    parser.add_argument("--link", help="emulated link of this worker, in place of LOSCAR_LINK")
    parser.add_argument("--idle-after-success", action="store_true", help="do not exit at the end of the run")
    end = arguments.index("--") if "--" in arguments else len(arguments)
    container, others = parser.parse_known_args(arguments[:end])
    return container, [*others, *arguments[end:]]


def check_container_arguments(role: str, container: Namespace) -> None:
    """Raise ConfigError if one of the arguments of `parse_container_arguments` would have no effect on `role`."""
    for name, roles in ROLES_BY_ARGUMENT.items():
        if role not in roles:
            reject_given(container, [name], f"is for {' and '.join(roles)}, and not for {role}")
    if container.project is None:
        reject_given(container, ("compose", "with_workers"), "needs --project")
        if container.image_project != IMAGE_PROJECT and role != "install":
            raise ConfigError("--image-project needs --project, the directory that receives its copy")


class CommandSettings:
    """The options of `loscar server` or `loscar join`. Changes reach that command through the environment.

    Attributes:
        arguments: The command's name and the arguments that follow it.
        args: The parsed options, from `arguments` and the environment.
    """

    def __init__(self, arguments: Sequence[str]) -> None:
        self.arguments = list(arguments)
        self._parser = build_parser(arguments[0])
        self.args = self._parser.parse_args(self.arguments)

    def set_defaults(self, **defaults: object) -> None:
        """Set each of these options unless the user has set it."""
        for name, default in defaults.items():
            value = getattr(self.args, name)
            is_unset = value in (None, False) or isinstance(value, DefaultOptionValue)
            if is_unset and name not in self.args.from_environment:
                os.environ[to_variable(name)] = str(default)
        self.args = self._parser.parse_args(self.arguments)

    def withhold(self, *names: str) -> None:
        """Remove the variables of these options."""
        for name in names:
            os.environ.pop(to_variable(name), None)
        self.args = self._parser.parse_args(self.arguments)


def read_training_command() -> list[str]:
    """Return the words that run LOSCAR_COMMAND, or none if it is unset. Raises ConfigError if its syntax is invalid."""
    line = os.environ.get("LOSCAR_COMMAND", "")
    # The shell's own message would repeat the command, which may contain a token.
    if subprocess.call(["bash", "-n", "-c", "--", line], stderr=subprocess.DEVNULL) or line.endswith("\\"):
        raise ConfigError("LOSCAR_COMMAND is not a valid command line").with_hint("check its quotes and brackets")
    return ["bash", "-o", "pipefail", "-c", line] if SHELL_SYNTAX.search(line) else shlex.split(line)
