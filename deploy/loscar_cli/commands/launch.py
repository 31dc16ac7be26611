"""`loscar launch`: starts or resumes a run, with its server and its first workers on this machine."""

from __future__ import annotations

import os
import shlex
import socket
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.extras import require_torch
from loscar_cli.launch.local_server import LocalServer, find_free_port, make_launch_settings
from loscar_cli.launch.run_history import Invocation, RunHistory, SelectedRun, advise_restart
from loscar_cli.log_format import announce
from loscar_cli.run_dir.reader import HOSTS_FILE
from loscar_cli.run_dir.writer import DISPLACED_PREFIX, RunDirectory
from loscar_cli.worker_options import WorkerOptions
from loscar_core.errors import ConfigError, IncompleteRunError, LoscarError, PortInUseError
from loscar_core.options import DEFAULT_SERVER
from loscar_core.protocol.config import RunConfig
from loscar_core.redaction import PLACEHOLDER, redact_command
from loscar_core.server.config import ServerLimits
from loscar_core.system import event_loops
from loscar_core.system.script_report import SCRIPT_PENDING_FILE, STATE_DIR_ENV_VAR
from loscar_proto.rpc.address import (
    LAUNCH_DIR,
    check_port_free,
    format_address,
    local_host,
    parse_address,
)
from loscar_proto.rpc.join_url import JoinUrlIssuer
from loscar_server.config import ServerOptions, StreamLimits

if TYPE_CHECKING:
    from loscar_cli.hosts.plan import FleetPlan
    from loscar_core.server.status import RunStatus

DASHBOARD_PORT = 8080
PORT_WAIT_S = 12.0
"""After `launch` was killed, its server may hold the port for this long while it saves the run."""


RECONNECT_WAIT_S = 20.0
"""After `launch` has taken a run over, the other machines need up to this long to find its new server."""

POLL_INTERVAL_S = 0.1

_OWN_OPTIONS = frozenset(
    {
        "command",
        "name",
        "link",
        "extra_buffers",
        "workers",
        "output",
        "no_split_work",
        "handler",
        "hosts",
        "main_worker",
    }
)
"""All other options are passed to the server."""


def add_arguments(parser: ArgumentParser) -> None:
    text = "let each machine train on its own data at its own pace, instead of splitting the script's batches"
    parser.add_argument("--no-split-work", action="store_true", help=text)
    text = "also train on these SSH hosts, or on those in this file"
    parser.add_argument("--hosts", metavar="HOST,…|FILE.toml", help=text)
    text = "let this host evaluate and save, and do not train here"
    parser.add_argument("--main-worker", metavar="HOST", help=text)
    options.add_training_command(parser)
    options.add_dataclass_options(parser, WorkerOptions, "name", "link")
    options.add_extra_buffers_option(parser)
    options.add_dataclass_options(parser, ServerLimits, "min_workers")
    text = "start or resume this run (default: resume the last run if it is unfinished, else start the next)"
    parser.add_argument("--run-name", metavar="NAME", help=text)
    text = "directory for the runs and the join URL's key"
    parser.add_argument("--output", metavar="DIR", type=Path, default=LAUNCH_DIR, help=text)
    options.add_dataclass_options(parser, ServerOptions, "init_from", "checkpoint_every", "keep_checkpoints")
    options.add_tracker_options(parser)
    network = parser.add_argument_group("network")
    text = "address to listen on (default: all interfaces, on port 50051 if it is free)"
    network.add_argument("--listen", metavar="HOST:PORT", help=text)
    options.add_dataclass_options(network, ServerOptions, "nat")
    options.add_advertise_option(network)
    text = f"address of the dashboard (default: 127.0.0.1, on port {DASHBOARD_PORT} if it is free)"
    network.add_argument("--dashboard", metavar="HOST:PORT", help=text)
    options.add_dataclass_options(network, StreamLimits, "max_bandwidth")
    options.add_run_config(parser, "shard", "split_work")
    options.add_timeout_options(parser)
    options.add_dataclass_options(parser.add_argument_group("limits"), ServerLimits, "divergence_factor")


def run(args: Namespace) -> int:
    trains_here = args.main_worker is None
    if trains_here or not args.command:
        options.check_training_command(args.command)
    if args.hosts is None and not trains_here:
        raise ConfigError("--main-worker needs --hosts, and must name one of them")
    if args.link and not trains_here:
        raise ConfigError("--link applies to this machine's workers, but with --main-worker it has none")
    if args.no_split_work and args.steps is not None:
        raise ConfigError("--steps cannot be combined with --no-split-work: use --max-steps")
    if not args.no_split_work and args.max_steps is not None:
        raise ConfigError("--max-steps needs --no-split-work: otherwise the script decides how many steps it takes")
    for cls in (ServerOptions, ServerLimits, StreamLimits):  # Reject bad values before creating any files.
        options.read_dataclass_options(cls, args)
    args.link = options.read_dataclass_options(WorkerOptions, args, "link")["link"]
    if options.read_run_config(args).drift_correction and not args.no_split_work:
        raise ConfigError("--drift-correction needs --no-split-work: otherwise all machines read the same data")

    main_worker = options.reject_empty("--name", args.name) or socket.gethostname().partition(".")[0]
    plan = None
    if args.hosts is not None:
        from loscar_cli.hosts.plan import FleetPlan

        plan = FleetPlan(args, main_worker)
        main_worker = plan.main_host or main_worker

    if trains_here:
        require_torch()
    silence_grpc_log()
    os.environ.pop("LOSCAR_TOKEN", None)  # The join URL has its own token.

    # Resume the unfinished run of the same command, or begin a new one.
    history = RunHistory(args.output)
    run_options = {**options.explicit_options(RunConfig, args), "no_split_work": args.no_split_work}
    run_options["init_from"] = args.init_from or False
    invocation = Invocation.describe(args.command, run_options)
    selected = history.claim(history.select(invocation, args.run_name))
    settings = _make_server_settings(args, selected.name, main_worker, history)
    history.record(selected.name, invocation)

    # A new run that ends before it has produced anything is removed, so that mistakes leave no empty runs.
    run_dir = args.output / selected.name
    may_discard = selected.is_new
    try:
        return event_loops.run(_launch(args, selected, settings, plan))
    except LoscarError as error:
        may_discard &= isinstance(error, ConfigError)  # After other errors, the user needs the server's log.
        raise
    finally:
        has_model = _has_checkpoint(run_dir) or RunDirectory.is_complete(run_dir)
        may_discard &= not any(run_dir.glob(f"{DISPLACED_PREFIX}-*"))  # These are the user's files.
        if may_discard and not has_model and not any(log.stat().st_size for log in run_dir.glob("logs/worker-*")):
            history.discard(selected.name)


def _make_server_settings(args: Namespace, run_name: str, main_worker: str, history: RunHistory) -> dict[str, Any]:
    given = {
        name: value
        for name, value in vars(args).items()
        if name not in _OWN_OPTIONS and value is not None and not isinstance(value, options.DefaultOptionValue)
    }

    # Other machines may still have the previous join URL, so the directory's earlier port is preferred.
    host, port = parse_address(args.listen or "0.0.0.0:0", "--listen")
    preferred_port = 0 if args.listen else parse_address(DEFAULT_SERVER, "server")[1]
    history.port = port or history.port or find_free_port(host, preferred_port)
    if not port:
        _wait_for_port(host, history.port)
    dashboard_host, dashboard_port = parse_address(args.dashboard or "127.0.0.1:0", "--dashboard")
    dashboard_port = dashboard_port or find_free_port(dashboard_host, 0 if args.dashboard else DASHBOARD_PORT)

    run_dir = args.output.absolute() / run_name
    return {
        **make_launch_settings(host, run_dir, main_worker, split_work=not args.no_split_work),
        **given,
        "listen": format_address(host, history.port),
        "dashboard": format_address(dashboard_host, dashboard_port),
        "log_level": "debug" if args.log_level == "debug" else "info",
    }


def _wait_for_port(host: str, port: int) -> None:
    """Wait for the port of the earlier runs. Another port would change the join URL."""
    deadline_s = time.monotonic() + PORT_WAIT_S
    while True:
        try:
            return check_port_free(host, port)
        except PortInUseError as error:
            if time.monotonic() > deadline_s:
                hint = "stop the program that uses it, or choose another port with --listen, which changes the join URL"
                raise error.with_hint(hint) from None
        time.sleep(POLL_INTERVAL_S)


def _has_checkpoint(run_dir: Path) -> bool:
    return any(run_dir.glob("checkpoints/state-*"))


async def _launch(args: Namespace, selected: SelectedRun, settings: dict[str, Any], plan: FleetPlan | None) -> int:
    """Run the server and the workers, and return the exit status of the training command."""
    from loscar_cli.launch.script import ScriptOptions, ScriptWorkers
    from loscar_cli.launch.supervisor import supervise

    run_dir = args.output / selected.name
    server = LocalServer(settings, run_dir / "logs" / "server.log")
    local_url = f"@{args.output.absolute() / JoinUrlIssuer.LOCAL_URL_FILE}"
    script = ScriptOptions(
        command=args.command,
        name=settings["main_worker"],
        num_workers=options.read_workers(args),
        starts_only_first=RunDirectory.is_complete(run_dir),
        model_path=run_dir / "model.safetensors",
        log_dir=run_dir / "logs",
        log_level=args.log_level,
        environment={"LOSCAR_JOIN": local_url, STATE_DIR_ENV_VAR: str(run_dir.absolute())},
        join={"extra_buffers": args.extra_buffers or []},
        link=args.link,
    )
    fleet = None
    (run_dir / HOSTS_FILE).unlink(missing_ok=True)  # The status must not show the hosts of an earlier launch.
    if plan is not None:
        host, port = parse_address(settings["listen"], "--listen")
        local = None if plan.main_host else ScriptWorkers(script)
        address = format_address(local_host(host), port)
        fleet = plan.make_fleet(run_dir, address, local, is_untrained=not _has_checkpoint(run_dir))
    workers = fleet or ScriptWorkers(script)
    advise = partial(advise_restart, run_dir, is_named=args.run_name is not None)
    seed = None if args.no_split_work else options.read_dataclass_options(RunConfig, args)["seed"]

    def advise_on_failure(status: int, goal: str) -> str:
        # A script may have exited by itself with a status that LOSCAR also uses.
        return advise(workers.failure.exit_code if status and workers.failure else status, goal)

    def on_ready(addresses: dict[str, str], status: RunStatus) -> None:
        if (run_seed := int(status.config["seed"])) != seed and seed is not None:
            raise ConfigError(f"--seed must be {run_seed} to continue {selected.name}, got {seed}")
        if fleet is not None:
            fleet.invite(addresses["join"])
        if selected.note is not None:
            announce(selected.note)
        if not workers.has_main_exited:  # An invitation would hide the error of a script that has failed at once.
            _announce_start(args, selected, addresses)

    outcome = await supervise(
        server,
        workers,
        address=local_url,
        run_dir=run_dir,
        seed=seed,
        on_ready=on_ready,
        advise=lambda status: [advise_on_failure(status, "To train here again from another terminal")],
        reconnect_wait_s=RECONNECT_WAIT_S if selected.is_taken_over else 0.0,
    )
    if outcome.run is not None:
        _announce_end(outcome.run, outcome.exit_status, run_dir, advise_on_failure, has_hosts=fleet is not None)
    if fleet is not None and fleet.error is not None:
        raise fleet.error
    return outcome.exit_status


def _announce_end(
    run: RunStatus, status: int, run_dir: Path, advise: Callable[[int, str], str], *, has_hosts: bool
) -> None:
    """Say where the run's results are, and how to continue if the script has exited early with `status`.

    Raises:
        IncompleteRunError: If the script has succeeded, but the final model lacks too many micro-batches.
    """
    from loscar_core.split_work.ledger import MicroBatchCounts

    if run.phase == "finished":
        announce(f"Report: {run_dir / 'report.html'}")
        if (run_dir / SCRIPT_PENDING_FILE).exists():
            announce(
                f"The script has not reached its end, but the final model is {run_dir / 'model.safetensors'}.",
                advise(status, "To give it to the script without training again"),
                "To train again, choose a new --run-name.",
            )
        counts = run.micro_batches
        num_missing = counts.get("never_trained", 0)
        if not status and counts and MicroBatchCounts(counts["trained"], never_trained=num_missing).is_incomplete:
            raise IncompleteRunError(f"the final model lacks {num_missing:,} micro-batches")
    elif _has_checkpoint(run_dir):
        announce(f"Saved {run_dir.name} in {run_dir}. {advise(status, 'To continue it')}")
        if not has_hosts:
            announce("Other machines wait ten minutes for this run. Later, run their command again too.")


def _announce_start(args: Namespace, selected: SelectedRun, addresses: dict[str, str]) -> None:
    from loscar_cli.tls.join_urls import format_private_address_note

    action = "Starting" if selected.is_new else "Resuming"
    if args.hosts is not None:
        announce(f"{action} {selected.name}.", f"Dashboard: {addresses['dashboard']}")
        return

    join = ["loscar", "join"]
    if RunDirectory.is_complete(args.output / selected.name):
        announce(f"Resuming {selected.name}, which is trained. To give its model to another machine's script too, run:")
        join += ["--run-name", selected.name]
    else:
        announce(f"{action} {selected.name}. To add a machine that has the same script and data, run there:")
    shared = ["--extra-buffers", ",".join(args.extra_buffers)] if args.extra_buffers else []
    command = redact_command(args.command)
    announce(f"    {shlex.join([*join, addresses['join'], *shared, '--', *command])}")
    if command != args.command:
        announce(f"Replace {PLACEHOLDER} by the value from your command, which looks like a secret.")
    if (note := format_private_address_note(addresses["join"])) is not None:
        announce(note)
    announce(f"Dashboard: {addresses['dashboard']}")
