"""The server's container: the defaults of a deployment, and the choice of the run that it starts or resumes."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import tempfile
from argparse import Namespace
from pathlib import Path
from threading import Event, Thread

from loscar_cli import options
from loscar_cli.commands.server import read_server_options
from loscar_cli.launch.processes import module_command
from loscar_cli.launch.run_history import CONTAINER_CLAIM, Invocation, RunHistory
from loscar_cli.log_format import FILE_ENV_VAR, announce
from loscar_cli.monitor.dashboard.link import LINK_FILE, format_dashboard_line, write_link
from loscar_cli.monitor.trackers import check_trackers
from loscar_cli.run_dir.integrity import read_saved_config, require_applicable_options
from loscar_cli.tls.join_urls import issue_server_join_url, load_join_url_issuer
from loscar_container import compose
from loscar_container.project import CURRENT_RUN_FILE, Project, is_empty, wait_for_file
from loscar_container.settings import CommandSettings, read_training_command
from loscar_container.supervisor import STOPPED_STATUS, Supervisor
from loscar_core.errors import ConfigError
from loscar_core.protocol.config import RunConfig
from loscar_core.system.atomic_files import write_atomic
from loscar_core.system.claims import try_claim
from loscar_proto.rpc.address import LAUNCH_DIR, local_host, parse_address
from loscar_proto.rpc.join_url import JoinUrlIssuer

LISTEN = "0.0.0.0:50051"
DEMO_ROUNDS = 200


def run_server(supervisor: Supervisor, settings: CommandSettings, project: Project | None, container: Namespace) -> int:
    """Run `loscar server`, and return its exit status. `parse_container_arguments` declares `container`."""
    if os.environ.get("LOSCAR_COMMAND"):
        settings.set_defaults(split_work=True)
    if project is not None:
        _set_project_defaults(settings, project)

    # The health check in entry.sh connects to this address.
    args = settings.args
    host, port = parse_address(args.listen, "--listen")
    Path(tempfile.gettempdir(), "loscar-port").write_text(f"{local_host(host)} {port}\n")
    command = module_command("loscar_cli", *settings.arguments)
    if project is None:
        return supervisor.run(command)

    # The first shard names the dashboard and the report.
    is_announcer = args.output is not None
    if is_announcer:
        try_claim(project.state_dir, CONTAINER_CLAIM.format(project.run_dir.name))
        (project.state_dir / LINK_FILE).unlink(missing_ok=True)  # A killed server has left it.
        Thread(target=_announce_dashboard, args=[project, args.dashboard], daemon=True).start()
    is_unneeded = Event()
    if container.with_workers:
        # The main worker prints the progress, the summary and the first shard's warnings, so the server need not.
        if is_announcer:
            command.append("--muted")
        os.environ[FILE_ENV_VAR] = str(project.run_dir / "logs" / f"{os.environ.get('LOSCAR_NAME', 'server')}.log")
        _await_all_workers(settings)
        Thread(target=compose.stop_after_workers, args=[project, supervisor, is_unneeded], daemon=True).start()

    # The server prints addresses that apply only within the containers' network, and logs to standard error.
    status = supervisor.run(command, stdout=subprocess.DEVNULL)
    if is_announcer and status == 0:
        announce(f"Report: {args.output}/report.html")
    # Compose must not restart a server that has paused the run for lack of workers.
    return 0 if status == STOPPED_STATUS and is_unneeded.is_set() else status


def _announce_dashboard(project: Project, listen: str) -> None:
    """Wait until the server listens, and print the address of its dashboard, whose option has the value `listen`."""
    link_file = project.state_dir / LINK_FILE
    wait_for_file(link_file)
    scheme = "http" if listen.startswith("http://") else "https"
    port = os.environ.get("LOSCAR_DASHBOARD_PORT") or 8080
    # The server's own link has the container's address, so it is replaced by the address that the host publishes.
    url = f"{scheme}://127.0.0.1:{port}/"
    write_link(link_file, url, load_join_url_issuer(project.state_dir).dashboard_token)
    announce(format_dashboard_line(url, link_file))


def _await_all_workers(settings: CommandSettings) -> None:
    """Let the run wait for all workers, because a short script would otherwise end before the slowest has started."""
    if settings.args.min_workers is None:
        per_container = options.parse_int("LOSCAR_WORKERS", os.environ.get("LOSCAR_WORKERS") or "1", 1)
        settings.set_defaults(min_workers=per_container * compose.wait_for_worker_containers())
    announce(f"Workers that {settings.args.run_name} waits for: {settings.args.min_workers}.")


def _set_project_defaults(settings: CommandSettings, project: Project) -> None:
    run_dir = project.run_dir
    settings.set_defaults(listen=LISTEN, run_name=run_dir.name, resume=True, checkpoint_every="30s", linger="24h")
    if not (settings.args.split_work or settings.args.steps):
        settings.withhold("main_worker")  # It only decides which worker runs in the project's directory.

    # Further shards keep only their checkpoints.
    shard = options.read_dataclass_options(RunConfig, settings.args, "shard")["shard"]
    if shard.index:
        settings.withhold("rounds", "duration", "max_steps", "report_to")  # The first shard ends and reports the run.
        settings.set_defaults(checkpoint_dir=run_dir / f"checkpoints-{shard.index}")
        # With the first shard's key, this shard accepts the same token.
        wait_for_file(project.join_url_file)
        shutil.copy(project.state_dir / JoinUrlIssuer.IDENTITY_FILE, tempfile.gettempdir())
        settings.set_defaults(credentials_dir=tempfile.gettempdir())
        return

    # The first shard also writes the run's results and serves the dashboard.
    settings.set_defaults(output=run_dir, checkpoint_dir=run_dir / "checkpoints", dashboard="http://0.0.0.0:8080")
    settings.set_defaults(credentials_dir=project.state_dir)
    is_demo = not (os.environ.get("LOSCAR_COMMAND") or os.environ.get("LOSCAR_TASK"))
    if is_demo and not any(getattr(settings.args, name) for name in options.LENGTH_OPTIONS):
        settings.set_defaults(rounds=DEMO_ROUNDS)


def _check_workload(project: Project, *, has_workers: bool) -> None:
    """Raise ConfigError unless the variables of a Compose deployment say clearly what the workers train."""
    directory, command, task = (os.environ.get(f"LOSCAR_{name}") for name in ("PROJECT", "COMMAND", "TASK"))
    if command and task:
        raise ConfigError("set either LOSCAR_COMMAND or LOSCAR_TASK, not both")
    if not (has_workers or command or task):
        raise ConfigError("set LOSCAR_COMMAND or LOSCAR_TASK as on the workers; only a command's work is divided")
    if directory and not (command or task):
        raise ConfigError('LOSCAR_PROJECT needs a command, such as LOSCAR_COMMAND="python train.py"')

    if has_workers and command:
        if not directory:
            raise ConfigError("LOSCAR_COMMAND needs LOSCAR_PROJECT, the directory in which it runs")
        # Some versions of Compose create a directory that does not exist.
        if is_empty(project.root):
            raise ConfigError(f"LOSCAR_PROJECT is empty, or its path does not exist: {directory}")


def write_join_url(settings: CommandSettings, project: Project) -> None:
    """Write the server's key, unless the project has one, and its join URL. Raises ConfigError."""
    issuer = load_join_url_issuer(project.state_dir, make=True)
    issue_server_join_url(issuer, os.environ.get("LOSCAR_LISTEN") or LISTEN, settings.args.advertise)


def prepare_run(settings: CommandSettings, project: Project, container: Namespace) -> None:
    """Select the run by the rules of `loscar launch` and write its join URL, before any other container starts.

    The run's name is written to the project's `CURRENT_RUN_FILE`.

    Raises:
        ConfigError: If a setting is invalid, the named run cannot be continued, or `loscar launch` uses the project.
    """
    _check_workload(project, has_workers=container.with_workers)

    # Describe the run as `loscar launch` would.
    if command := read_training_command():
        settings.set_defaults(split_work=True)
        try:
            command = shlex.split(os.environ["LOSCAR_COMMAND"])  # A quoted secret must stay one word to be hidden.
        except ValueError:
            command = os.environ["LOSCAR_COMMAND"].split()
    args = settings.args
    # A wrong setting should fail once here, and not at each restart of the server, while the workers wait for it.
    read_server_options(Namespace(**{**vars(args), "output": project.run_dir, "checkpoint_dir": project.run_dir}))
    check_trackers(args.report_to or ())
    run_options = options.explicit_options(RunConfig, args) | {"task": os.environ.get("LOSCAR_TASK") or False}
    run_options["init_from"] = args.init_from or False
    run_options["no_split_work"] = not run_options.pop("split_work") and bool(command)  # As `launch` records it.
    invocation = Invocation.describe(command, run_options)

    history = RunHistory(LAUNCH_DIR)
    try:
        selected = history.claim(history.select(invocation, args.run_name))
    except ConfigError as error:
        raise error.with_hint(error.hint.replace("--run-name", "LOSCAR_RUN_NAME")) from None

    # `docker compose up` also scales and repairs a deployment, and runs this service each time.
    project = Project(project.root, selected.name)
    if compose.is_run_in_progress():
        compose.keep_current_run(project)
        return

    require_applicable_options(args, read_saved_config(project.run_dir / "checkpoints"))
    write_join_url(settings, project)
    history.record(selected.name, invocation)
    project.run_dir.mkdir(exist_ok=True)  # Without it, a run that fails to start would count as deleted.
    project.forget_containers()
    write_atomic(project.root / CURRENT_RUN_FILE, selected.name)

    if selected.note:
        announce(selected.note.replace("--run-name ", "LOSCAR_RUN_NAME="))
    announce(f"{selected.action} {selected.name}.")
