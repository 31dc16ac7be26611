"""`loscar pause`: saves a run and ends its processes, as Ctrl+C does in its `loscar launch`."""

from __future__ import annotations

import socket
import time
from argparse import ArgumentParser, Namespace

from loscar_cli.commands import silence_grpc_log
from loscar_cli.launch.run_history import PAUSE_FILE, SelectedRun
from loscar_cli.log_format import announce, escape
from loscar_cli.runs.catalog import Run, add_run_arguments, find_run
from loscar_cli.runs.observation import observe, observe_reachable
from loscar_core.system import event_loops

POLL_INTERVAL_S = 0.1


def add_arguments(parser: ArgumentParser) -> None:
    add_run_arguments(parser)


def run(args: Namespace) -> int:
    launched = find_run(args.output, args.run)
    observation = event_loops.run(observe_reachable(launched))
    if observation.selected == observation.latest:
        observation = event_loops.run(observe(end_processes(launched)))
    print(escape(observation.describe()), *observation.advise(), sep="\n")
    return 0


def end_processes(launched: Run) -> Run:
    """Pause a run if it is going on, fetch the files of its main host, and return the run as it is then.

    Raises:
        ConfigError: If the run is going on in containers.
        ConnectError: If the main host does not answer.
    """
    launched.reject_container()
    if launched.has_launcher:
        announce(f"Waiting until the `loscar launch` of {launched.name} has saved it.")
        request = launched.directory / PAUSE_FILE
        request.touch()
        try:
            while launched.has_launcher:
                time.sleep(POLL_INTERVAL_S)
        finally:
            request.unlink(missing_ok=True)
        launched = launched.reread()
    if (remote := launched.remote) is None:
        return launched

    silence_grpc_log()
    from loscar_cli.commands.launch import parse_saved_launch, watch
    from loscar_cli.hosts.plan import FleetPlan

    args = parse_saved_launch(launched.invocation, launched.directory)
    args.hosts, args.main_worker, args.init_from, args.detach, args.include = None, None, None, False, None
    plan = FleetPlan(args, socket.gethostname(), remote.record)
    event_loops.run(watch(args, SelectedRun(launched.name, is_new=False, is_running=True), plan, pauses=True))
    return find_run(args.output, launched.name)
