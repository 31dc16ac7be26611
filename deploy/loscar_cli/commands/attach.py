"""`loscar attach`: follows a run until it ends."""

from __future__ import annotations

import time
from argparse import ArgumentParser, Namespace

from loscar_cli.commands import launch, silence_grpc_log, status
from loscar_cli.commands.resume import repeat_launch
from loscar_cli.launch.run_history import is_served_elsewhere
from loscar_cli.log_format import announce
from loscar_cli.runs.catalog import Run, add_run_arguments, find_run
from loscar_cli.runs.observation import observe_reachable
from loscar_core.system import event_loops

POLL_INTERVAL_S = 2.0


def add_arguments(parser: ArgumentParser) -> None:
    add_run_arguments(parser)


def run(args: Namespace) -> int:
    """Act like a repeated launch of a detached run. If another command has the terminal, only show the status."""
    silence_grpc_log()
    launched = find_run(args.output, args.run)
    observation = event_loops.run(observe_reachable(launched))
    if launched.remote is not None and not is_served_elsewhere(args.output):
        saved = launch.parse_saved_launch(launched.invocation, launched.directory)
        saved.log_level, saved.detach = args.log_level, False
        return repeat_launch(launched, saved)
    if observation.is_served:
        announce(f"Another `loscar launch` is running here, so Ctrl+C only ends this view of {launched.name}.")
        _watch_trainings(launched)
    else:
        status.print_observation(observation)
    return 0


def _watch_trainings(launched: Run) -> None:
    parser = ArgumentParser()
    status.add_arguments(parser)
    options = parser.parse_args(["--watch"])
    shown = 0
    while (observation := event_loops.run(observe_reachable(launched.reread()))).is_served:
        if observation.latest > shown and observation.statuses[observation.latest].run_id:
            shown = observation.latest
            event_loops.run(status.show(launched, options))
        time.sleep(POLL_INTERVAL_S)
