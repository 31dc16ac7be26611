"""`loscar launch`: starts or resumes a run, whose server and first workers are here or on a main host."""

from __future__ import annotations

import os
import shlex
import shutil
import socket
import time
from argparse import SUPPRESS, ArgumentParser, Namespace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.commands._launch_messages import advise, announce_end, announce_start
from loscar_cli.extras import require_torch
from loscar_cli.hosts.fleet_record import FleetRecord, has_checkpoint
from loscar_cli.hosts.remote.workspace import ADDRESSES_FILE, write_json
from loscar_cli.hosts.remote_run import RemoteRun, find_remote_run
from loscar_cli.launch.local_server import LocalServer, find_free_port, make_launch_settings
from loscar_cli.launch.run_history import (
    PAUSE_FILE,
    Invocation,
    RunHistory,
    SelectedRun,
    is_served_elsewhere,
)
from loscar_cli.log_format import announce
from loscar_cli.monitor.dashboard.link import read_token
from loscar_cli.run_dir.ownership import has_run_config
from loscar_cli.run_dir.reader import HOSTS_DIR, load_options, read_statuses
from loscar_cli.run_dir.seed import choose_seed
from loscar_cli.run_dir.training_records import release_checkpoints
from loscar_cli.run_dir.writer import RunDirectory
from loscar_cli.worker_options import WorkerOptions, parse_metadata
from loscar_core.errors import ConfigError, LoscarError, PortInUseError, ResourceError
from loscar_core.options import DEFAULT_SERVER
from loscar_core.project.script_report import STATE_DIR_ENV_VAR
from loscar_core.project.trainings import find_latest_training, find_training_dir, list_trainings
from loscar_core.protocol.config import RunConfig
from loscar_core.server.config import ServerLimits
from loscar_core.system import event_loops
from loscar_core.system.file_search import find_modification_times
from loscar_core.system.private_files import make_private_dir
from loscar_proto.rpc.address import (
    LAUNCH_DIR,
    check_port_free,
    format_address,
    parse_address,
)
from loscar_proto.rpc.join_url import JoinUrlIssuer
from loscar_server.config import ServerOptions, StreamLimits

if TYPE_CHECKING:
    from loscar_cli.hosts.plan import FleetPlan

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
        "metadata",
        "workers",
        "output",
        "no_split_work",
        "handler",
        "hosts",
        "main_worker",
        "detach",
        "include",
        "env",
        "unattended",
        "failure_dir",
        "fleet",
    }
)
"""All other options are passed to the server."""

_PER_COMMAND_OPTIONS = ("listen", "dashboard", "log_level", "seed")
"""The server gets these options in another form, or they also concern the command itself."""


def add_arguments(parser: ArgumentParser) -> None:
    text = "let each machine train on its own data, instead of splitting the script's batches"
    parser.add_argument("--no-split-work", action="store_true", help=text)
    text = "also train on these SSH hosts, or on those in this file; adds them if the run is going on"
    parser.add_argument("--hosts", metavar="HOST,…|FILE.toml", help=text)
    text = "run the server on this host, let it evaluate and save, and only watch here"
    parser.add_argument("--main-worker", metavar="HOST", help=text)
    text = "return once the hosts train; `loscar fetch` brings the files"
    parser.add_argument("--detach", action="store_true", help=text)
    text = "copy this ignored or secret path too; repeatable"
    parser.add_argument("--include", metavar="PATH", action="append", help=text)
    text = "pass this variable to the hosts; repeatable"
    parser.add_argument("--env", metavar="NAME", action="append", help=text)
    # A main host runs this command for another machine, which learns of its addresses and errors through files.
    parser.add_argument("--unattended", action="store_true", help=SUPPRESS)
    parser.add_argument("--failure-dir", type=Path, help=SUPPRESS)
    parser.add_argument("--copied-workspace", type=Path, help=SUPPRESS)
    parser.set_defaults(fleet=None)  # `loscar resume` passes the hosts that the run has had.
    options.add_training_command(parser)
    options.add_dataclass_options(parser, WorkerOptions, "name", "link", "metadata")
    options.add_extra_buffers_option(parser)
    options.add_script_seed_option(parser)
    options.add_dataclass_options(parser, ServerLimits, "min_workers", "accumulation_factor")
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
    options.add_run_config(parser, "shard", "split_work", "seed")
    options.add_timeout_options(parser)
    options.add_dataclass_options(parser.add_argument_group("limits"), ServerLimits, "divergence_factor")


def _check_options(args: Namespace) -> None:
    """Reject bad values before any file is created."""
    if not args.command:
        options.check_training_command(args.command)
    if args.no_split_work and args.steps is not None:
        raise ConfigError("--steps cannot be combined with --no-split-work: use --max-steps")
    if not args.no_split_work and args.max_steps is not None:
        raise ConfigError("--max-steps needs --no-split-work: otherwise the script decides how many steps it takes")
    if args.no_split_work:
        options.reject_given(args, ["accumulation_factor"], "cannot be combined with --no-split-work")
    for cls in (ServerOptions, ServerLimits, StreamLimits):
        options.read_dataclass_options(cls, args)
    if options.read_run_config(args).drift_correction and not args.no_split_work:
        raise ConfigError("--drift-correction needs --no-split-work: otherwise all machines read the same data")


def run(args: Namespace) -> int:
    _check_options(args)
    started_at = time.time()
    arguments = _list_arguments(args)
    args.link = options.read_dataclass_options(WorkerOptions, args, "link")["link"]
    silence_grpc_log()
    os.environ.pop("LOSCAR_TOKEN", None)  # The join URL has its own token.
    local_name = options.reject_empty("--name", args.name) or socket.gethostname().partition(".")[0]
    run_options = {**options.explicit_options(RunConfig, args), "no_split_work": args.no_split_work}
    run_options |= {"init_from": args.init_from or False, "main_worker": args.main_worker or False}
    invocation = Invocation.describe(args.command, run_options, arguments)

    # A run may be going on already, under another command or on its main host.
    remote = find_remote_run(args.output, args.run_name)
    is_served = is_served_elsewhere(args.output)
    if (is_served and args.hosts) or (remote and not is_served):
        return _attach(args, local_name, invocation, is_only_adding=is_served)
    plan = _plan_hosts(args, local_name)

    # Resume the unfinished run of the same command, or begin a new one.
    history = RunHistory(args.output)
    selected = history.claim(history.select(invocation, args.run_name))
    run_dir = args.output / selected.name
    main_host = None if plan is None else plan.main_host
    _check_server_location(run_dir, main_host)
    saved = None if selected.is_new else _read_kept_config(args, run_dir)
    if plan is not None and main_host:
        launch = partial(watch, args, selected, plan, _choose_ports(args, history, host="127.0.0.1"))
    else:
        settings = _make_server_settings(args, run_dir, local_name, history)
        if not args.no_split_work:  # The scripts need the seed before the server is ready.
            settings["seed"] = choose_seed(run_dir, saved) if args.seed is None else options.read_run_config(args).seed
            settings.setdefault("accumulation_factor", _choose_accumulation_factor(args, run_dir))
        launch = partial(_launch, args, selected, settings, plan)
    history.uses_nat = args.nat
    history.record(selected.name, invocation)
    make_private_dir(run_dir)
    if find_modification_times(run_dir, PAUSE_FILE).get(run_dir / PAUSE_FILE, started_at) < started_at:
        (run_dir / PAUSE_FILE).unlink(missing_ok=True)  # A `loscar pause` that was killed has left it.
    if args.output.name == LAUNCH_DIR.name:  # Any other directory may hold files that the user shares.
        make_private_dir(args.output)
    shutil.rmtree(run_dir / HOSTS_DIR, ignore_errors=True)  # The status must not show the hosts of an earlier launch.

    # A new run that ends before it has produced anything is removed, so that mistakes leave no empty runs.
    may_discard = selected.is_new
    try:
        return event_loops.run(launch())
    except LoscarError as error:
        may_discard &= isinstance(error, ConfigError)  # After other errors, the user needs the server's log.
        raise
    finally:
        has_model = has_checkpoint(run_dir) or RunDirectory.is_complete(run_dir) or find_remote_run(args.output)
        if may_discard and not has_model and not any(log.stat().st_size for log in run_dir.glob("logs/worker-*")):
            history.discard(selected.name)


def _list_arguments(args: Namespace) -> list[str]:
    """Return the options with which `loscar resume` repeats this command."""
    omitted = "command", "handler", "fleet", "log_level", "run_name"
    given = {
        name: ",".join(value) if name == "extra_buffers" else value
        for name, value in vars(args).items()
        if name not in omitted and value not in (None, []) and not isinstance(value, options.DefaultOptionValue)
    }
    return options.to_arguments(given)


def parse_saved_launch(invocation: Invocation, run_dir: Path) -> Namespace:
    """Return the arguments of a run's latest launch, and change to the working directory of that command."""
    parser = ArgumentParser(prog="loscar launch")
    add_arguments(parser)
    args, _ = parser.parse_known_args(invocation.options if invocation.arguments is None else invocation.arguments)
    args.command, args.run_name, args.log_level = invocation.command, run_dir.name, "info"
    output = run_dir.parent.resolve()

    # If that directory no longer leads to the runs, the project has moved here together with them.
    has_moved = Path(invocation.directory, args.output).resolve() != output and args.output.resolve() == output
    if os.path.isdir(invocation.directory) and not has_moved:
        os.chdir(invocation.directory)
    if args.output.resolve() != output:
        args.output = output
    return args


def _plan_hosts(args: Namespace, local_name: str) -> FleetPlan | None:
    """Return the hosts of a launch that starts a server. Raises ConfigError if this machine cannot play its part."""
    given = [option for option in ("main_worker", "include", "env") if getattr(args, option)]
    if given and args.hosts is None:
        raise ConfigError(f"{options.to_flag(given[0])} needs --hosts")
    if args.main_worker is None:
        if args.detach:
            raise ConfigError("--detach needs --main-worker, because otherwise this command trains and has the server")
        options.check_training_command(args.command)
        require_torch()
    if args.hosts is None:
        return None
    from loscar_cli.hosts.plan import FleetPlan

    return FleetPlan(args, local_name)


def _check_server_location(run_dir: Path, main_host: str | None) -> None:
    """Raise ConfigError if a host other than `main_host` has the checkpoint. This machine can hand its own over."""
    record = FleetRecord.read(run_dir)
    if record is not None and record.has_checkpoint and record.main_host != main_host:
        raise ConfigError(f"the checkpoint of {run_dir.name} is on {record.main_host}").with_hint(
            f"pass --main-worker {record.main_host}, or choose another --run-name"
        )


def _choose_accumulation_factor(args: Namespace, run_dir: Path) -> object:
    """Return the factor that gives a trainer's step the samples of all local GPUs. A run keeps its first factor."""
    from loscar_cli.launch.gpus import count_gpu_shares

    if has_run_config(run_dir):
        return load_options(run_dir).get("accumulation_factor", 1)
    return count_gpu_shares(args.command, options.read_workers(args))


def _read_kept_config(args: Namespace, run_dir: Path) -> RunConfig | None:
    """Return the configuration in the run's checkpoint, if any. Raises ConfigError if an option contradicts it."""
    from loscar_cli.run_dir.integrity import read_saved_config, require_applicable_options

    saved = read_saved_config(run_dir / "checkpoints")
    require_applicable_options(args, saved)
    if saved is not None and saved.split_work and args.no_split_work:
        raise ConfigError(f"{run_dir.name} splits its work, so it cannot continue with --no-split-work").with_hint(
            "omit the option, or choose another --run-name"
        )
    return saved


def _attach(args: Namespace, local_name: str, invocation: Invocation, *, is_only_adding: bool) -> int:
    """Follow a run that is going on, and give it the hosts that it lacks."""
    from loscar_cli.hosts.plan import FleetPlan

    history = RunHistory(args.output)
    if not is_only_adding:
        history.make_latest(args.run_name)
    selected = history.select_running(invocation, args.run_name)
    if args.nat and not history.uses_nat:
        raise ConfigError(f"{selected.name} is still going on or unfetched, and was started without --nat").with_hint(
            f"omit --nat. To change that, first use `loscar pause {selected.name}`"
        )
    if (remote := find_remote_run(args.output, selected.name)) is not None:
        _check_main_host_options(args, remote)
    elif is_only_adding:
        _check_server_options(args, args.output / selected.name)
    args.nat = history.uses_nat  # The run's join URL then has no tunnel, so a new host needs the extra `nat` too.
    plan = FleetPlan(args, local_name, FleetRecord.read(args.output / selected.name))
    ports = (0, "") if is_only_adding else _choose_ports(args, history, host="127.0.0.1")
    return event_loops.run(watch(args, selected, plan, ports))


def _check_main_host_options(args: Namespace, remote: RemoteRun) -> None:
    """Raise ConfigError if a command that attaches or adds hosts would change the server on the main host."""
    checked = {*_PER_COMMAND_OPTIONS, *options.explicit_options(RunConfig, args), "init_from", "nat", "run_name"}
    server_options = {name: value for name, value in _list_server_options(args).items() if name not in checked}
    given = options.to_arguments(server_options)
    running = event_loops.run(remote.fetch_launch_options()) if given else None
    if running is not None and (changed := [option for option in given if option not in running]):
        raise ConfigError(
            f"{remote.run_dir.name} is still going on or unfetched, and was started without {shlex.join(changed)}"
        ).with_hint(f"omit these options. To change them, first use `loscar pause {remote.run_dir.name}`")


def _check_server_options(args: Namespace, run_dir: Path) -> None:
    """Raise ConfigError if a command that only adds hosts would change the server that runs on this machine."""
    record = FleetRecord.read(run_dir)
    if record is not None and record.main_host is not None:
        return
    options.reject_given(args, ["main_worker"], f"cannot move {run_dir.name} while it is going on")
    if has_run_config(run_dir):
        running = load_options(run_dir)
        for name, value in _list_server_options(args).items():
            if name not in _PER_COMMAND_OPTIONS and str(value) != str(running.get(name)):
                options.reject_given(args, [name], f"cannot change {run_dir.name} while it is going on")


def _choose_ports(args: Namespace, history: RunHistory, host: str, port: int = 0) -> tuple[int, str]:
    """Return the server's port, which is the given one unless that is 0, and the dashboard's address."""
    # Other machines may still have the previous join URL, so the directory's earlier port is preferred.
    preferred_port = 0 if args.listen else parse_address(DEFAULT_SERVER, "server")[1]
    history.port = port or history.port or find_free_port(host, preferred_port)
    dashboard_host, dashboard_port = parse_address(args.dashboard or "127.0.0.1:0", "--dashboard")
    dashboard_port = dashboard_port or find_free_port(dashboard_host, 0 if args.dashboard else DASHBOARD_PORT)
    return history.port, format_address(dashboard_host, dashboard_port)


def _list_server_options(args: Namespace) -> dict[str, Any]:
    return {
        name: value
        for name, value in vars(args).items()
        if name not in _OWN_OPTIONS and value is not None and not isinstance(value, options.DefaultOptionValue)
    }


def _make_server_settings(args: Namespace, run_dir: Path, main_worker: str, history: RunHistory) -> dict[str, Any]:
    host, given_port = parse_address(args.listen or "0.0.0.0:0", "--listen")
    port, dashboard = _choose_ports(args, history, host, given_port)
    if not given_port:
        _wait_for_port(host, port)
    return {
        **make_launch_settings(host, run_dir.absolute(), main_worker, split_work=not args.no_split_work),
        **_list_server_options(args),
        "listen": format_address(host, port),
        "dashboard": dashboard,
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


async def watch(
    args: Namespace, selected: SelectedRun, plan: FleetPlan, ports: tuple[int, str] = (0, ""), *, pauses: bool = False
) -> int:
    """Follow hosts whose server belongs to another command, and return the exit status of this one.

    Args:
        ports: Where this machine makes a main host's server and dashboard available, if it does.
        pauses: The argument of `Launch`.
    """
    from loscar_cli.hosts.watching_machine import WatchingMachine
    from loscar_cli.launch.state_machine import Launch
    from loscar_cli.run_dir.report import add_final_host_states

    run_dir, (port, dashboard) = args.output / selected.name, ports
    # The other options concern this machine, or each host gets its own.
    server_options = _list_server_options(args) | dict.fromkeys(("dashboard", "run_name", "log_level"), False)
    server_arguments = options.to_arguments(server_options | {"no_split_work": args.no_split_work})
    fleet, machines = plan.make_machines(selected, server_arguments, port=port, dashboard=dashboard, pauses=pauses)
    if dashboard:
        fleet.remove_server_addresses()
        announce(*filter(None, [selected.note]), f"{selected.action} {selected.name} on {plan.main_host}.")

    hosts = [machine.make_progress(attaches=selected.is_running) for machine in machines.values()]
    launch = Launch(selected.name, hosts, is_local=False, detaches=args.detach, pauses=pauses)
    outcome = await WatchingMachine(fleet).launch(launch, machines)
    if outcome.error is not None:
        raise outcome.error
    statuses = read_statuses(find_latest_training(run_dir)) if outcome.status is not None and launch.main else []
    if statuses and launch.main is not None:
        add_final_host_states(run_dir)
        if not pauses:
            announce_end(args, statuses[-1], outcome.status or 0, run_dir, launch.main.failure)
    return outcome.status or 0


async def _launch(args: Namespace, selected: SelectedRun, settings: dict[str, Any], plan: FleetPlan | None) -> int:
    """Run the server and the workers, and return the exit status of the training command."""
    from loscar_cli.launch.local_machine import LocalMachine
    from loscar_cli.launch.script import ScriptOptions, ScriptWorkers
    from loscar_cli.launch.state_machine import Launch
    from loscar_cli.run_dir.integrity import lacks_only_results

    run_dir = args.output / selected.name
    server = LocalServer(settings, run_dir / "logs" / "server.log")
    server.select_training(list_trainings(run_dir)[-1])
    if not args.unattended and lacks_only_results(run_dir):
        return await _write_results(server, run_dir)
    local_url = f"@{args.output.absolute() / JoinUrlIssuer.LOCAL_URL_FILE}"
    join: dict[str, Any] = {"extra_buffers": args.extra_buffers or [], "metadata": parse_metadata(args.metadata)}
    if RunDirectory.is_complete(run_dir):  # All workers must get through this training, because another may follow.
        join["run_name"] = selected.name
    script = ScriptOptions(
        command=args.command,
        name=settings["main_worker"],
        num_workers=options.read_workers(args),
        is_launcher=True,
        model_path=run_dir / "model.safetensors",
        log_dir=run_dir / "logs",
        log_level=args.log_level,
        environment={"LOSCAR_JOIN": local_url, STATE_DIR_ENV_VAR: str(run_dir.absolute())},
        join=join,
        link=args.link,
        failure_dir=args.failure_dir,
    )
    workers = ScriptWorkers(script)
    machines = {} if plan is None else plan.make_machines(selected, [])[1]
    retry = (
        "To train on the main worker again after Ctrl+C"
        if args.unattended
        else "To train here again from another terminal"
    )

    def on_ready(addresses: dict[str, str]) -> None:
        if args.unattended:
            local_address = (args.output / JoinUrlIssuer.LOCAL_URL_FILE).read_text().strip()
            published = {"join": addresses["join"], "local": local_address, "dashboard": settings["dashboard"]}
            published["dashboard_token"] = read_token(Path(addresses["dashboard_file"]))
            write_json(args.failure_dir / ADDRESSES_FILE, published)
            return
        if selected.note is not None:
            announce(selected.note)
        if not workers.has_main_exited:  # An invitation would hide the error of a script that has failed at once.
            announce_start(args, selected, addresses)

    def list_advice(status: int) -> list[str]:
        return [advise(args, run_dir, workers.failure, status, retry)]

    hosts = [machine.make_progress(attaches=False) for machine in machines.values()]
    reconnect_wait_s = RECONNECT_WAIT_S if selected.is_taken_over else 0.0
    launch = Launch(selected.name, hosts, is_local=True, reconnect_wait_s=reconnect_wait_s)
    local = LocalMachine(server, workers, local_url, run_dir, on_ready, list_advice, "keep_checkpoints" in settings)
    outcome = await local.launch(launch, machines, seed=None if args.no_split_work else settings["seed"])
    status = outcome.status or 0
    if outcome.run is not None:
        is_saved = RunDirectory.is_complete(find_training_dir(run_dir, outcome.run.training))
        if server.was_interrupted and outcome.run.phase == "finished" and not is_saved:
            raise ResourceError(f"{run_dir.name} has finished, but its server was ended before it had saved the run")
        if (run_dir / HOSTS_DIR).exists():
            from loscar_cli.run_dir.report import add_final_host_states

            add_final_host_states(run_dir)
        if not args.unattended:
            announce_end(args, outcome.run, status, run_dir, workers.failure)
        if not status and not local.keeps_checkpoints:
            release_checkpoints(run_dir)
    if outcome.error is not None:
        raise outcome.error
    return status


async def _write_results(server: LocalServer, run_dir: Path) -> int:
    """Let the server complete the directory of a finished run. Its script would only overwrite its own results."""
    await server.start()
    server.stop()
    await server.supervise()
    model = find_latest_training(run_dir) / "model.safetensors"
    announce(
        f"{run_dir.name} had finished, and its final model is now in {model}.", "To train again, repeat the command."
    )
    return 0
