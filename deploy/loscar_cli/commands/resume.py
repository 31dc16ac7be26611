"""`loscar resume`: continues a run with the command and the options of its latest launch."""

from __future__ import annotations

import shlex
from argparse import ArgumentParser, Namespace

from loscar_cli.commands import launch, silence_grpc_log
from loscar_cli.commands.status import print_observation
from loscar_cli.hosts.fleet_record import FleetRecord
from loscar_cli.hosts.remote_run import RemoteRun
from loscar_cli.launch.run_history import VACANCY_FILE
from loscar_cli.runs.catalog import Run, add_run_arguments, find_run
from loscar_cli.runs.observation import observe
from loscar_core.errors import ConfigError
from loscar_core.project.trainings import has_launch_ended
from loscar_core.redaction import PLACEHOLDER
from loscar_core.system import event_loops


def add_arguments(parser: ArgumentParser) -> None:
    add_run_arguments(parser)
    text = "return once the hosts train (default: as in the run's latest launch)"
    parser.add_argument("--detach", action="store_true", help=text)


def run(args: Namespace) -> int:
    silence_grpc_log()
    from loscar_cli.commands.pause import end_processes
    from loscar_cli.runs.failover import replace_lost_main_host

    launched = find_run(args.output, args.run)
    launched.reject_container()
    if launched.has_launcher and not (launched.directory / VACANCY_FILE).exists():
        print(f"{launched.name} is going on in another terminal. `loscar attach {launched.arguments}` follows it.")
        return 0
    saved = launch.parse_saved_launch(launched.invocation, launched.directory)
    saved.log_level, saved.detach = args.log_level, saved.detach or args.detach
    launched = find_run(saved.output, launched.name)

    record = launched.record
    if record is not None and record.main_host and (record.is_active or not has_launch_ended(launched.directory)):
        if event_loops.run(replace_lost_main_host(RemoteRun(launched.directory, record))):
            saved.min_workers = None  # That number includes the lost host.
        launched = launched.reread()
    observation = event_loops.run(observe(launched))
    if not observation.is_going_on:
        launched = end_processes(launched) if launched.remote is not None else launched
        if has_launch_ended(launched.directory):
            print_observation(event_loops.run(observe(launched)))
            print("There is nothing to resume. To train its model further, launch a new run.")
            return 0
    return repeat_launch(launched, saved)


def repeat_launch(launched: Run, args: Namespace) -> int:
    """Run `loscar launch` with the result of `parse_saved_launch`, on the hosts that the run has now.

    Raises:
        ConfigError: If the run's record lacks a part of that command.
    """
    invocation = launched.invocation
    if not invocation.is_complete:
        options = [*(invocation.arguments or invocation.options), f"--run-name={launched.name}"]
        command = shlex.join(["loscar", "launch", *options, "--", *invocation.command])
        if invocation.arguments is None:
            raise ConfigError(f"{launched.name} is from a release that has not recorded all of its options").with_hint(
                f"repeat its launch once, with any --hosts that it had: {command}"
            )
        raise ConfigError(
            f"the command of {launched.name} has a value that looks like a secret, and was not stored"
        ).with_hint(f"repeat its launch, with that value in place of {PLACEHOLDER}: {command}")
    if (record := FleetRecord.read(args.output / launched.name)) is not None:
        args.fleet, args.main_worker = record.config, record.main_host
        args.hosts = args.hosts or ",".join(record.config.hosts)  # Another command may have added all of them.
    return launch.run(args)
