"""Checks the options of `loscar launch --hosts`, and works out what each host copies, installs and runs."""

from __future__ import annotations

import hashlib
import logging
import os
import re
import shutil
import time
import uuid
from argparse import Namespace
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING

from loscar_cli.extras import require_package
from loscar_cli.hosts.config import GUIDE_HINT, read_fleet_config
from loscar_cli.hosts.fleet import Fleet
from loscar_cli.hosts.project_files import ProjectFiles, list_launcher_files
from loscar_cli.hosts.remote.workspace import JobSpec
from loscar_cli.hosts.remote_host import RemoteHost, SharedLaunch
from loscar_cli.hosts.wheels import WHEEL_PACKAGES, pack_wheel
from loscar_cli.launch.requirements import read_requirements
from loscar_cli.launch.worker_names import find_machine
from loscar_cli.log_format import announce
from loscar_cli.options import to_arguments
from loscar_cli.run_dir.writer import RunDirectory
from loscar_cli.tls.join_urls import user_state_dir
from loscar_core.errors import ConfigError
from loscar_core.system.atomic_files import write_atomic
from loscar_core.system.used_files import UsedFiles
from loscar_core.units import format_bytes

if TYPE_CHECKING:
    from loscar_cli.launch.script import ScriptWorkers

log = logging.getLogger("loscar")

TESTED_TORCH_VERSION = "2.13.0"
"""The version in constraints.txt, which the hosts get if the launching machine has no PyTorch."""

MAX_LISTED_OMISSIONS = 10


class FleetPlan:
    """The hosts and files of a launch. Creating it changes nothing, here or on a host.

    Args:
        args: The options of `loscar launch`.
        local_name: The name of this machine's first worker.

    Attributes:
        main_host: The name of the host that is the main worker, or None if this machine is.

    Raises:
        ConfigError: If an option or the hosts file is invalid, a program is missing, or the script would not be copied.
    """

    def __init__(self, args: Namespace, local_name: str) -> None:
        self._args = args
        self._launched_ns = time.time_ns()
        self._config = read_fleet_config(args.hosts)
        self.main_host = None if args.main_worker is None else self._config.find_host(args.main_worker)
        if self.main_host is None and (machine := find_machine(local_name)) in self._config.hosts:
            raise ConfigError(f"--hosts names {machine}, which is also this machine's name").with_hint(
                "this machine trains anyway, so remove it from the hosts, or give it another --name"
            )
        if self.main_host is not None and (args.workers or args.name):
            raise ConfigError("--workers and --name are for this machine, which does not train with --main-worker")
        _require_programs("git")

        # The hosts file may have one host's secrets, which the others must not get.
        hosts_files = [Path(args.hosts)] if args.hosts.endswith(".toml") else []
        self._private_paths = [*hosts_files, *list_launcher_files(args.output)]
        self._files = ProjectFiles(self._config.include, [args.output, *self._private_paths])
        self._requirements = read_requirements(Path())
        self._command = translate_command(args.command)

        # A host would notice a missing script only after minutes of installation.
        script = Path("".join(self._command[1:2]))
        if script.suffix == ".py" and not script.is_absolute() and script not in self._files.copied:
            raise ConfigError(f"{script} is not among the files that the hosts get").with_hint(
                "check its spelling, launch in a directory that contains it, and check that Git does not ignore it"
            )
        _require_programs("ssh", "rsync")
        require_package("pip", "worker", "--hosts")

    def make_fleet(self, run_dir: Path, server: str, local: ScriptWorkers | None, *, is_untrained: bool) -> Fleet:
        """Pack the wheels, say what is copied, and return the fleet. `SharedLaunch` describes the arguments."""
        origin = hashlib.sha256(os.fsencode(f"{_read_machine_id()} {Path.cwd()} {run_dir.parent.resolve()}"))
        launch = SharedLaunch(
            project_id=re.sub(r"[^A-Za-z0-9]", "_", Path.cwd().name) + f"-{origin.hexdigest()[:8]}",
            files=self._files.copied,
            used_files=UsedFiles(Path.cwd(), run_dir.absolute()),
            protected=[run_dir, *self._private_paths],
            wheel_dir=run_dir.parent / ".loscar-wheels",
            run_dir=run_dir,
            server=server,
            is_untrained=is_untrained,
        )
        loscar_wheel = pack_wheel("loscar", WHEEL_PACKAGES, launch.wheel_dir)
        pip_wheel = pack_wheel("pip", ["pip"], launch.wheel_dir)

        hosts = {}
        for name, host in self._config.hosts.items():
            options = {
                "name": name,
                "run_name": run_dir.name,
                "log_level": self._args.log_level,
                "workers": host.workers or False,
                "extra_buffers": ",".join(self._args.extra_buffers or []) or False,
            }
            spec = JobSpec(
                loscar_wheel=loscar_wheel.name,
                pip_wheel=pip_wheel.name,
                requirements=self._requirements.arguments,
                digest=self._requirements.digest,
                archives_digest=self._requirements.archives_digest,
                torch_version=_read_torch_version(),
                torch_index=host.torch_index,
                variables=self._config.list_variables(host),
                join_arguments=[*to_arguments(options), "--", *self._command, *host.args],
                run_dir=str(run_dir),
                launched_ns=self._launched_ns,
                is_main=name == self.main_host,
            )
            # A trained run is resumed only to give its model to the main worker's script.
            if spec.is_main or not RunDirectory.is_complete(run_dir):
                hosts[name] = RemoteHost(name, host, spec, launch)

        self._announce_files()
        return Fleet(launch, list(hosts.values()), local or hosts[str(self.main_host)])

    def _announce_files(self) -> None:
        num_bytes = sum(path.lstat().st_size for path in self._files.copied if path.is_file())
        announce(f"Preparing {', '.join(self._config.hosts)}. The project has {format_bytes(num_bytes)} to copy.")
        if omissions := self._files.describe_large_omissions():
            if len(omissions) > MAX_LISTED_OMISSIONS:
                omissions[MAX_LISTED_OMISSIONS:] = [f"{len(omissions) - MAX_LISTED_OMISSIONS} more"]
            announce(f"Left out, because Git ignores them: {', '.join(omissions)}. To copy them, {GUIDE_HINT}.")
        if env_files := self._files.list_env_files():
            text = "every host gets a copy of %s, which may hold secrets; to keep a file here, let Git ignore it"
            log.warning(text, ", ".join(env_files))
        if links := self._files.list_outward_links():
            text = "these links lead out of the project, so the files behind them are copied in neither direction: %s"
            log.warning(text, ", ".join(links[:MAX_LISTED_OMISSIONS]))
        if self.main_host is not None:
            announce(f"{self.main_host} is the main worker, whose output appears here. Only the server runs locally.")


def _read_machine_id() -> str:
    """Return a lasting identifier of this machine. A laptop's host name may change with its network."""
    file = user_state_dir() / "machine-id"
    if not file.exists():
        file.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(file, uuid.uuid4().hex)
    return file.read_text()


def _require_programs(*programs: str) -> None:
    for program in programs:
        if shutil.which(program) is None:
            raise ConfigError(f"--hosts needs {program} on this machine").with_hint(f"install {program}")


def translate_command(command: Sequence[str]) -> list[str]:
    """Return the command for a host, which has its own interpreter and its own path to the project.

    Example:
        >>> translate_command([".venv/bin/python3.11", f"{Path.cwd()}/train.py", "--data=/datasets"])
        ['python', './train.py', '--data=/datasets']
    """
    project = re.compile(rf"(^|=){re.escape(str(Path.cwd()))}(?=/|$)")
    program, *arguments = (project.sub(r"\1.", word) for word in command)
    if re.fullmatch(r"python[\d.]*", Path(program).name):
        program = "python"
    elif (Path(program).parent.parent / "pyvenv.cfg").exists():  # Such as .venv/bin/torchrun.
        program = Path(program).name
    return [program, *arguments]


def _read_torch_version() -> str:
    try:
        return metadata.version("torch").partition("+")[0]
    except metadata.PackageNotFoundError:
        return TESTED_TORCH_VERSION
