"""Reads the value of `--hosts`: a list of SSH destinations, or a TOML file with settings for each host."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Annotated

import msgspec

from loscar_cli.launch.gpus import VISIBLE_DEVICES
from loscar_core.backports import tomllib
from loscar_core.errors import ConfigError
from loscar_core.system.files import read_user_text

GUIDE_HINT = "see docs/hosts.md"

DESTINATION = re.compile(r"(ssh://)?(?:\w[\w.@-]*@)?(?P<host>\w[\w.-]*|\[[\w:%]+\])(?P<port>:\d+)?")
"""[USER@]HOST[:PORT]. It cannot begin with a dash, which ssh would read as an option."""

FILE_NAME = re.compile(r"^(\./)?(hosts|hostfile|machinefile|nodes)$|\.(cfg|conf|csv|ini|json|list|lst|TOML|txt|ya?ml)$")
"""The usual names of other programs' lists of hosts. None of these suffixes is a top-level domain."""

Text = Annotated[str, msgspec.Meta(min_length=1)]


class HostConfig(msgspec.Struct, forbid_unknown_fields=True):
    """One table `[hosts.NAME]`. docs/hosts.md describes the keys."""

    ssh: str = ""
    python: Text = "python3"
    directory: Text = "~/.cache"
    env: dict[str, str | int] = {}
    devices: list[int | str] | None = None
    workers: Annotated[int, msgspec.Meta(ge=1)] | None = None
    args: list[str] = []
    torch_index: str | None = None


class FleetConfig(msgspec.Struct, forbid_unknown_fields=True):
    """A hosts file. The keys of `hosts` are the workers' names in the run."""

    hosts: dict[str, HostConfig]
    include: list[str] = []
    pass_env: list[str] = []

    def find_host(self, option: str, text: str) -> str:
        """Return the name of the host that has the name or the destination `text`. Raises ConfigError."""
        for name, host in self.hosts.items():
            if text in (name, host.ssh, host.ssh.removeprefix("ssh://")):
                return name
        raise ConfigError(f"{option} must be one of the hosts ({', '.join(self.hosts)}), got {text!r}")

    def find_unset_variable(self) -> tuple[str, str] | None:
        """Return the cause and the remedy of an error if this process lacks a variable that the hosts should get."""
        for name in sorted(set(self.pass_env) - os.environ.keys()):
            remedy = (
                "export it in this terminal; --env and `pass_env` take only its name, which keeps its value private"
            )
            return f"the hosts should get the variable {name.partition('=')[0]}, which is not set here", remedy
        return None

    def list_variables(self, host: HostConfig) -> dict[str, str]:
        """Return the environment variables that a host's installation and script get."""
        variables = {name: os.environ[name] for name in self.pass_env if name in os.environ}
        variables |= {name: str(value) for name, value in host.env.items()}
        if host.devices is not None:
            variables[VISIBLE_DEVICES] = ",".join(map(str, host.devices))
        return variables


def read_fleet_config(text: str) -> FleetConfig:
    """Parse the value of `--hosts`.

    Raises:
        ConfigError: If a destination or the file is invalid, or two hosts have the same name.

    Example:
        >>> {name: host.ssh for name, host in read_fleet_config("gpu1,me@box:2222").hosts.items()}
        {'gpu1': 'gpu1', 'box': 'ssh://me@box:2222'}
    """
    if FILE_NAME.search(text) and (os.path.isfile(text) or "." in text) and "://" not in text:
        raise ConfigError(f"--hosts {text} looks like a file, but only FILE.toml is read").with_hint(
            f"separate the hosts by commas, write a host of this name as ssh://{text}, or {GUIDE_HINT}"
        )
    config = _read_file(Path(text)) if text.endswith(".toml") else _read_list(text)
    for name, host in config.hosts.items():
        if not re.fullmatch(r"\w[\w.-]*", name):
            raise ConfigError(
                f"--hosts: a name must consist of letters, digits, dots and dashes, got {name!r}"
            ).with_hint('give the destination in the host\'s table, as in `ssh = "me@box"`')
        # ssh accepts a port and the brackets of an IPv6 address only in a URL.
        destination = _parse_destination(host.ssh or name)[0].removeprefix("ssh://")
        host.ssh = f"ssh://{destination}" if ":" in destination else destination
    return config


def _parse_destination(text: str) -> re.Match[str]:
    match = DESTINATION.fullmatch(text)
    if match is None:
        raise ConfigError(f"--hosts: expected [USER@]HOST[:PORT] or FILE.toml, got {text!r}").with_hint(GUIDE_HINT)
    return match


def _read_list(text: str) -> FleetConfig:
    hosts = {}
    for destination in map(str.strip, text.split(",")):
        name = re.sub("[:%]", "_", _parse_destination(destination)["host"].strip("[]"))
        if name in hosts:
            raise ConfigError(f"--hosts names {name} twice").with_hint(
                f"give each its own name in ~/.ssh/config or in a hosts file; {GUIDE_HINT}"
            )
        hosts[name] = HostConfig(ssh=destination)
    return FleetConfig(hosts)


def _read_file(path: Path) -> FleetConfig:
    place = str(path)
    try:
        content = tomllib.loads(read_user_text(path))
        if not (isinstance(content.get("hosts"), dict) and content["hosts"]):
            raise ValueError("the file needs a table [hosts.NAME] for each host")

        # The errors of msgspec omit the keys of a dictionary, so each host is first checked separately.
        for name, table in content["hosts"].items():
            place = f"{path}, host {name}"
            msgspec.convert(table, HostConfig)
        place = str(path)
        config = msgspec.convert(content, FleetConfig)
    except (OSError, ValueError, msgspec.ValidationError) as error:
        hint = (
            "put `include` and `pass_env` above the first table"
            if re.search("`(include|pass_env)`", str(error))
            else ""
        )
        raise ConfigError(f"--hosts {place}: {getattr(error, 'strerror', error)}").with_hint(
            hint or GUIDE_HINT
        ) from None
    return config
