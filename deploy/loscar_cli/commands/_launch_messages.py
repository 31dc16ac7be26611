"""What `loscar launch` says at the beginning and at the end of a run."""

from __future__ import annotations

import shlex
from argparse import Namespace
from functools import partial
from pathlib import Path

from loscar_cli.hosts.fleet_record import FleetRecord, has_checkpoint
from loscar_cli.launch.run_history import SelectedRun, advise_restart
from loscar_cli.log_format import WarningLine, announce, announces_to_terminal
from loscar_cli.monitor.dashboard.link import format_dashboard_line
from loscar_cli.monitor.run_state import find_run_state
from loscar_cli.run_dir.training_records import parse_statuses
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core.errors import IncompleteRunError
from loscar_core.project.script_report import FailureRecord
from loscar_core.project.trainings import (
    SCRIPT_PENDING_FILE,
    find_latest_training,
    find_training_dir,
    read_last_statuses,
)
from loscar_core.redaction import PLACEHOLDER, redact_command
from loscar_core.server.status import RunStatus
from loscar_proto.rpc.join_url import JoinUrlIssuer


def advise(args: Namespace, run_dir: Path, failure: FailureRecord | None, status: int, goal: str) -> str:
    # A script may have exited by itself with a status that LOSCAR also uses.
    status = failure.exit_code if status and failure else status
    return advise_restart(run_dir, status, goal, is_named=args.run_name is not None and not args.unattended)


def announce_end(args: Namespace, run: RunStatus, status: int, run_dir: Path, failure: FailureRecord | None) -> None:
    """Say where the run's results are, and how to continue if the script has exited early with `status`.

    Raises:
        IncompleteRunError: If the script has succeeded, but the final model lacks too many micro-batches.
    """
    from loscar_cli.run_dir.integrity import read_saved_step
    from loscar_core.split_work.ledger import MicroBatchCounts

    training_dir = find_training_dir(run_dir, run.training)
    _warn_about_failed_trainings(run_dir, run.training)
    advise_to = partial(advise, args, run_dir, failure)
    if run.phase == "finished":
        announce(f"Report: {training_dir / 'report.html'}")
        if run.training > 1 and not status:
            announce(f"`loscar report {run_dir.name}` compares the {run.training} trainings.")
        if find_run_state(run).name == "diverged":
            (run_dir / SCRIPT_PENDING_FILE).unlink(missing_ok=True)  # The same command must not continue this run.
            announce("The training has diverged, so there is no final model. Correct the cause, and start a new run.")
        elif (run_dir / SCRIPT_PENDING_FILE).exists():
            announce(
                f"The script has not reached its end, but the final model is {training_dir / 'model.safetensors'}.",
                advise_to(status, "To give it to the script without training again"),
                "To train again, choose a new --run-name.",
            )
        counts = run.micro_batches
        num_missing = counts.get("never_trained", 0)
        if not status and counts and MicroBatchCounts(counts["trained"], never_trained=num_missing).is_incomplete:
            raise IncompleteRunError(f"the final model lacks {num_missing:,} micro-batches")
    elif has_checkpoint(run_dir):
        record = FleetRecord.read(run_dir)
        place = f"on {record.main_host}" if record and record.main_host else f"in {run_dir}"
        announce(f"Saved {run_dir.name} {place}. {advise_to(status, 'To continue it')}")
        saved_step = None if record and record.main_host else read_saved_step(training_dir / "checkpoints")
        if saved_step is not None and saved_step < run.step:
            announce(f"The saved model has only {saved_step:,} of {run.step:,} steps, so the others may be repeated.")
        if record is None:
            announce("Other machines wait ten minutes for this run. Later, run their command again too.")
    elif run.step:
        announce(
            f"{run_dir.name} has no checkpoint, so its {run.step:,} steps are lost unless another machine has them."
        )


def _warn_about_failed_trainings(run_dir: Path, latest: int) -> None:
    """Name the earlier trainings that have not succeeded. A shell may have continued after them."""
    for number, status in parse_statuses(read_last_statuses(run_dir)).items():
        if number < latest and (state := find_run_state(status, is_live=False)).name != "finished":
            announce(
                WarningLine(
                    f"warning: the command has continued, although {run_dir.name}/{number} has not finished ({state})"
                )
            )


def announce_start(args: Namespace, selected: SelectedRun, addresses: dict[str, str]) -> None:
    from loscar_cli.tls.join_urls import format_join_command, format_private_address_note

    dashboard = format_dashboard_line(addresses["dashboard"], addresses["dashboard_file"])
    if args.hosts is not None:
        announce(f"{selected.action} {selected.name}.", dashboard)
        return

    arguments = []
    if RunDirectory.is_complete(find_latest_training(args.output / selected.name)):
        announce(f"Resuming {selected.name}, which is trained. To give its model to another machine's script too, run:")
        arguments += ["--run-name", selected.name]
    else:
        announce(f"{selected.action} {selected.name}. To add a machine that has the same script and data, run there:")
    if args.extra_buffers:
        arguments += ["--extra-buffers", ",".join(args.extra_buffers)]
    if args.metadata:
        arguments += ["--metadata", args.metadata]
    command = redact_command(args.command)
    arguments += ["--", *command]
    if announces_to_terminal():
        announce(f"    {format_join_command(addresses['join'], arguments)}")
    else:  # Other accounts may read a log.
        url_file = args.output.absolute() / JoinUrlIssuer.URL_FILE
        announce(f"    {shlex.join(['loscar', 'join', f'@{url_file}', *arguments])}")
        announce("That file has the secret join URL. Copy it to a machine that does not share this disk.")
    if command != args.command:
        announce(f"Replace {PLACEHOLDER} by the value from your command, which looks like a secret.")
    if (note := format_private_address_note(addresses["join"])) is not None:
        announce(note)
    announce(dashboard)
