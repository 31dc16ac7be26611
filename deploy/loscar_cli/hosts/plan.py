"""Checks the options of `loscar launch --hosts`, and works out what each host copies, installs and runs."""

from __future__ import annotations

import hashlib
import logging
import os
import re
import secrets
import shutil
import time
import uuid
from argparse import Namespace
from collections.abc import Sequence
from importlib import metadata
from itertools import dropwhile
from pathlib import Path

from loscar_cli.extras import require_package
from loscar_cli.hosts.config import FleetConfig, read_fleet_config
from loscar_cli.hosts.file_selection import MAX_LISTED_OMISSIONS
from loscar_cli.hosts.fleet_files import FleetFiles
from loscar_cli.hosts.fleet_record import FLEET_FILE, FleetRecord, has_checkpoint
from loscar_cli.hosts.host_files import claim_host
from loscar_cli.hosts.project_files import ProjectFiles, list_launcher_files
from loscar_cli.hosts.project_variables import ProjectVariables
from loscar_cli.hosts.remote.messages import JobSpec
from loscar_cli.hosts.remote.workspace import COPY_KEY_VARIABLE
from loscar_cli.hosts.ssh_machine import SshMachine
from loscar_cli.hosts.wheels import pack_wheel
from loscar_cli.launch.requirements import read_requirements
from loscar_cli.launch.run_history import SelectedRun, find_changed_files
from loscar_cli.launch.worker_names import find_machine
from loscar_cli.log_format import announce
from loscar_cli.options import to_arguments
from loscar_core.errors import ConfigError
from loscar_core.project.used_files import UsedFiles
from loscar_core.split_work.script_comparison import list_option_keys
from loscar_core.system.atomic_files import write_atomic
from loscar_core.system.private_files import user_state_dir
from loscar_core.units import format_bytes

log = logging.getLogger("loscar")

TESTED_TORCH_VERSION = "2.16.0"
"""The newest version that constraints.txt allows, which the hosts prefer if the launching machine has no PyTorch."""

PROJECT_RUNNERS = frozenset({"uv", "poetry"})
LOCK_OPTIONS = frozenset({"--frozen", "--locked", "--no-sync", "--"})


class FleetPlan:
    """The hosts and files of a launch. Creating it changes nothing, here or on a host.

    Args:
        args: The options of `loscar launch`.
        local_name: The name of this machine's first worker.
        running: The record of the run that is going on, to which the command attaches or adds hosts.

    Attributes:
        main_host: The name of the host that is the main worker, or None if this machine is.
        given_hosts: The names of the hosts in the command.

    Raises:
        ConfigError: If an option or the hosts file is invalid, a program is missing, or the script would not be copied.
    """

    def __init__(self, args: Namespace, local_name: str, running: FleetRecord | None = None) -> None:
        self._args = args
        self._launched_ns = time.time_ns()
        config = self._config = _read_config(args)
        self.given_hosts = list(config.hosts)
        if running is not None:
            config.hosts = running.config.hosts | config.hosts
            config.include = sorted({*config.include, *filter(os.path.exists, running.config.include)})
            config.pass_env = sorted({*config.pass_env, *running.config.pass_env})
        self.main_host = None if args.main_worker is None else config.find_host("--main-worker", args.main_worker)
        if running is not None and self.main_host not in (None, running.main_host):
            raise ConfigError(f"the run that is going on cannot move to --main-worker {args.main_worker}").with_hint(
                "omit the option, or pause the run first"
            )
        if running is not None:
            self.main_host = running.main_host

        if self.main_host is None:
            if (machine := find_machine(local_name)) in config.hosts:
                raise ConfigError(f"--hosts names {machine}, which is also this machine's name").with_hint(
                    "this machine trains anyway, so remove it from the hosts, or give it another --name"
                )
        elif args.workers or args.name or args.link:
            raise ConfigError(
                "--workers, --name and --link are for this machine, which does not train with --main-worker"
            )
        elif args.init_from:
            args.init_from = os.path.relpath(args.init_from)
            config.include.append(args.init_from)
        if running is None and (problem := config.find_unset_variable()):  # Only a new job needs the variables.
            raise ConfigError(problem[0]).with_hint(problem[1])

        # The hosts file may have one host's secrets, which the others must not get.
        hosts_files = [Path(args.hosts)] if str(args.hosts).endswith(".toml") else []
        self._private_paths = [*hosts_files, *list_launcher_files(args.output)]
        self._files = ProjectFiles(config.include, [args.output, *self._private_paths])
        self._used_variables = ProjectVariables(self._files.copied)
        if running is None:
            config.pass_env = sorted({*config.pass_env, *self._used_variables.list_settings()})
        self._variables = {name: config.list_variables(host) for name, host in config.hosts.items()}
        self._requirements = read_requirements(Path())
        self._command = translate_command(args.command)

        # A host would notice a missing script only after minutes of installation.
        script = Path("".join(self._command[1:2]))
        is_missing = script.suffix == ".py" and not script.is_absolute() and script not in self._files.copied
        if is_missing and self.given_hosts:
            raise ConfigError(f"{script} is not among the files that the hosts get").with_hint(
                "check its spelling, launch in a directory that contains it, and add --include if Git ignores it or it "
                "holds a key"
            )
        _require_programs("ssh", "rsync")
        require_package("pip", "worker", "--hosts")

    def make_machines(
        self,
        selected: SelectedRun,
        server_arguments: list[str],
        *,
        port: int = 0,
        dashboard: str = "",
        pauses: bool = False,
    ) -> tuple[FleetFiles, dict[str, SshMachine]]:
        """Pack the wheels, record the hosts, say what is not copied, and return the hosts that this command follows.

        Args:
            server_arguments: The options that a main host's `loscar launch` gets beside those of its workers.
            port, dashboard: Where this machine makes that host's server and dashboard available.
            pauses: Whether the command only ends the jobs of a run that is going on.

        Raises:
            ConfigError: If other commands follow all hosts already.
        """
        run_dir = self._args.output / selected.name
        origin = hashlib.sha256(os.fsencode(f"{_read_machine_id()} {Path.cwd()} {run_dir.parent.resolve()}"))
        project_id = re.sub(r"[^A-Za-z0-9]", "_", Path.cwd().name) + f"-{origin.hexdigest()[:8]}"
        record = FleetRecord.read(run_dir) or FleetRecord(self._config, project_id, self.main_host)
        record.config, record.main_host = self._config, self.main_host
        if not selected.is_running:
            record.copy_key = "" if self.main_host is None else record.copy_key or secrets.token_hex(16)
        fleet = FleetFiles(
            record=record,
            files=self._files,
            used_files=UsedFiles(Path.cwd(), run_dir.absolute()),
            protected=[run_dir, *self._private_paths],
            wheel_dir=run_dir.parent / ".loscar-wheels",
            run_dir=run_dir,
            is_new_run=selected.is_new,
            is_untrained=not (has_checkpoint(run_dir) or selected.is_running),
            changed_files=find_changed_files(run_dir) if selected.is_running else None,
            server_port=port,
            dashboard=dashboard,
            shows_dashboard=not self._args.detach,
        )

        is_only_adding = selected.is_running and not (dashboard or pauses)
        names = list(self.given_hosts if is_only_adding else self._config.hosts)
        (run_dir / "logs").mkdir(parents=True, exist_ok=True)
        names = [name for name in names if _is_unclaimed(run_dir, name)]
        if selected.is_running and not names:
            raise ConfigError(f"another `loscar launch` follows {', '.join(self.given_hosts)} already").with_hint(
                "see `loscar status` and `loscar logs`, or name only the hosts that the run lacks"
            )

        wheels = [pack_wheel(name, fleet.wheel_dir).name for name in ("loscar", "pip")]
        specs = {name: self._make_spec(name, run_dir, wheels, server_arguments) for name in names}
        for name, spec in specs.items():
            if record.copy_key and name in (record.main_host, record.find_copy_host()):
                spec.variables = {**spec.variables, COPY_KEY_VARIABLE: record.copy_key}
        if not selected.is_running:  # The status must not show the hosts of an earlier launch.
            (run_dir / FLEET_FILE).unlink(missing_ok=True)
        record.write(run_dir)
        if is_only_adding or not selected.is_running:
            self._announce_files(names)
        return fleet, {name: SshMachine(name, spec, fleet) for name, spec in specs.items()}

    def _make_spec(self, name: str, run_dir: Path, wheels: list[str], server_arguments: list[str]) -> JobSpec:
        args, host, is_main = self._args, self._config.hosts[name], name == self.main_host
        # The user has chosen a host's own arguments, so their difference is no mistake.
        entries = [*(f"{key}=" for key in list_option_keys(host.args)), *filter(None, [args.metadata])]
        options = {
            "name": name,
            "run_name": run_dir.name,
            "log_level": args.log_level,
            "workers": host.workers or False,
            "extra_buffers": ",".join(args.extra_buffers or []) or False,
            "metadata": ",".join(entries) or False,
        }
        extras = ["worker", *["nat"] * bool(args.nat), *(args.report_to or []) * is_main]
        return JobSpec(
            loscar_wheel=wheels[0],
            pip_wheel=wheels[1],
            extras=",".join(extras),
            requirements=self._requirements.arguments,
            preferences=self._requirements.preferences,
            digest=self._requirements.digest,
            archives_digest=self._requirements.archives_digest,
            torch_version=_read_torch_version(),
            torch_index=host.torch_index,
            variables=self._variables[name],
            arguments=[*to_arguments(options), *server_arguments * is_main, "--", *self._command, *host.args],
            run_dir=str(run_dir),
            launched_ns=self._launched_ns,
            is_main=is_main,
        )

    def _announce_files(self, names: list[str]) -> None:
        files = self._files
        num_bytes = sum(path.lstat().st_size for path in files.copied if path.is_file())
        announce(f"Preparing {', '.join(names)}. The project has {format_bytes(num_bytes)} to copy.")
        files.announce_omissions("add --include PATH")
        passed = {name for variables in self._variables.values() for name in variables}
        if variables := [name for name in self._used_variables.names if name not in passed]:
            announce(
                f"Not passed, although the project reads them: {', '.join(variables)}. To pass one, add --env NAME."
            )
        if links := files.list_outward_links():
            text = "these links lead out of the project, so the files behind them are copied in neither direction: %s"
            log.warning(text, ", ".join(links[:MAX_LISTED_OMISSIONS]))


def _read_config(args: Namespace) -> FleetConfig:
    """Combine the hosts with the options that add to their file."""
    if args.fleet is not None:
        config: FleetConfig = args.fleet
        return config
    config = FleetConfig({}) if args.hosts is None else read_fleet_config(args.hosts)
    config.include += args.include or []
    config.pass_env += args.env or []
    if args.main_worker:  # That host's server would otherwise use public relays, although the user has another.
        config.pass_env += os.environ.keys() & {"LOSCAR_RELAY"}
    return config


def _is_unclaimed(run_dir: Path, name: str) -> bool:
    with claim_host(run_dir, name) as is_unclaimed:
        return is_unclaimed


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
        >>> translate_command(["uv", "run", "--frozen", "train.py"])
        ['python', 'train.py']

    Raises:
        ConfigError: If an option of `uv run` or `poetry run` would select another environment.
    """
    # A host's environment has the project's dependencies already.
    if Path(command[0]).name in PROJECT_RUNNERS and list(command[1:2]) == ["run"]:
        runner, command = command[0], list(dropwhile(LOCK_OPTIONS.__contains__, command[2:])) or ["--"]
        if command[0].endswith(".py") or command[0] == "-m":
            command = ["python", *command]
        if command[0].startswith("-"):
            raise ConfigError(f"hosts cannot follow `{runner} run {command[0]}`").with_hint(
                "list the script's packages as the project's dependencies, and omit the options of `run`"
            )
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
