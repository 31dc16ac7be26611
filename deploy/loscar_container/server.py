"""The server's container: the defaults of a deployment, and the choice of the run that it starts or resumes."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import tempfile

from loscar_cli import options
from loscar_cli.launch.processes import module_command
from loscar_cli.launch.run_history import Invocation, RunHistory
from loscar_cli.tls.join_urls import default_state_dir, issue_server_join_url, load_join_url_issuer
from loscar_container.health import write_probe
from loscar_container.project import Project, wait_for_file
from loscar_container.settings import CommandSettings, read_training_command
from loscar_container.supervisor import Supervisor
from loscar_core.errors import ConfigError
from loscar_core.protocol.config import RunConfig
from loscar_proto.rpc.address import LAUNCH_DIR, format_address, is_loopback, local_host, parse_address
from loscar_proto.rpc.join_url import JoinUrlIssuer

LISTEN = "0.0.0.0:50051"
DEMO_ROUNDS = 200


def run_server(
    supervisor: Supervisor, settings: CommandSettings, project: Project | None, project_port: int | None
) -> int:
    """Run `loscar server`, and return its exit status. With `project_port`, also serve the project there."""
    args = settings.args
    has_own_security = bool(options.read_token(args) or args.tls_cert or args.insecure)
    if project is not None:
        _set_project_defaults(settings, project, uses_join_urls=not has_own_security)

    # The project's defaults may have changed the arguments.
    args = settings.args
    host, port = parse_address(args.listen, "--listen")
    if project is not None and project_port is not None:
        arguments = str(project.root), project.run_dir.name, host, str(project_port)
        supervisor.start_service("loscar_container.project_transfer", *arguments)

    # Tell the container's health check how to reach the server.
    uses_join_urls = not has_own_security and (args.advertise or args.nat or not is_loopback(host))
    if uses_join_urls:
        credentials_dir = args.credentials_dir or args.checkpoint_dir or default_state_dir(port)
        write_probe(f"@{credentials_dir / JoinUrlIssuer.LOCAL_URL_FILE}", args)
    else:
        write_probe(format_address(local_host(host), port), args)

    # The server prints its join URL, which is a secret, and logs everything else to standard error.
    output = subprocess.DEVNULL if uses_join_urls and project is not None else None
    return supervisor.run(module_command("loscar_cli", *settings.arguments), stdout=output)


def _set_project_defaults(settings: CommandSettings, project: Project, *, uses_join_urls: bool) -> None:
    run_dir = project.run_dir
    settings.set_defaults(listen=LISTEN, run_name=run_dir.name, resume=True, checkpoint_every="30s", linger="24h")
    if os.environ.get("LOSCAR_COMMAND"):
        settings.set_defaults(split_work=True)
    if not (settings.args.split_work or settings.args.steps):
        settings.withhold("main_worker")  # It only decides which worker runs in the project's directory.

    # Further shards keep only their checkpoints.
    shard = options.read_dataclass_options(RunConfig, settings.args, "shard")["shard"]
    if shard.index:
        settings.withhold("rounds", "duration", "max_steps", "report_to")  # The first shard ends and reports the run.
        settings.set_defaults(checkpoint_dir=run_dir / f"checkpoints-{shard.index}")
        if uses_join_urls:  # With the first shard's key, this shard accepts the same token.
            wait_for_file(project.join_url_file)
            shutil.copy(project.state_dir / JoinUrlIssuer.IDENTITY_FILE, tempfile.gettempdir())
            settings.set_defaults(credentials_dir=tempfile.gettempdir())
        return

    # The first shard also writes the run's results and serves the dashboard.
    settings.set_defaults(output=run_dir, checkpoint_dir=run_dir / "checkpoints", dashboard="http://0.0.0.0:8080")
    if uses_join_urls:
        settings.set_defaults(credentials_dir=project.state_dir)
    is_demo = not (os.environ.get("LOSCAR_COMMAND") or os.environ.get("LOSCAR_TASK"))
    if is_demo and not any(getattr(settings.args, name) for name in options.LENGTH_OPTIONS):
        settings.set_defaults(rounds=DEMO_ROUNDS)


def prepare_run(settings: CommandSettings, project: Project) -> None:
    """Select the run by the rules of `loscar launch` and write its join URL, before any other container starts.

    The last line on standard output is a JSON object with the `run_name`, and the `messages` for the user.

    Raises:
        ConfigError: If the named run cannot be continued, or `loscar launch` is running in the project.
    """
    if command := read_training_command():
        settings.set_defaults(split_work=True)
        try:
            command = shlex.split(os.environ["LOSCAR_COMMAND"])  # A quoted secret must stay one word to be hidden.
        except ValueError:
            command = os.environ["LOSCAR_COMMAND"].split()
    args = settings.args
    run_options = options.explicit_options(RunConfig, args) | {"task": os.environ.get("LOSCAR_TASK") or False}
    run_options["init_from"] = args.init_from or False
    run_options["no_split_work"] = not run_options.pop("split_work") and bool(command)  # As `launch` records it.
    invocation = Invocation.describe(command, run_options)
    history = RunHistory(LAUNCH_DIR)
    try:
        selected = history.claim(history.select(invocation, args.run_name))
    except ConfigError as error:
        raise error.with_hint(error.hint.replace("--run-name", "LOSCAR_RUN_NAME")) from None
    issue_server_join_url(load_join_url_issuer(project.state_dir, make=True), LISTEN, args.advertise)
    history.record(selected.name, invocation)
    project = Project(project.root, selected.name)
    project.run_dir.mkdir(exist_ok=True)  # Without it, a run that fails to start would count as deleted.
    project.forget_containers()

    messages = [selected.note.replace("--run-name ", "LOSCAR_RUN_NAME=")] if selected.note else []
    messages.append(f"{'Starting' if selected.is_new else 'Resuming'} {selected.name}.")
    print(json.dumps({"run_name": selected.name, "messages": messages}))
