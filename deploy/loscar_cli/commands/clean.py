"""`loscar clean`: frees what can be installed again, and what only served to continue runs that have ended."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path, PurePosixPath

from loscar_cli.hosts.remote.messages import WorkspaceUse
from loscar_cli.hosts.remote.workspace import KEPT_PREFIX
from loscar_cli.log_format import WarningLine, announce
from loscar_cli.runs.catalog import Run, add_output_option, list_runs
from loscar_cli.runs.known_hosts import HostSurvey, add_hosts_option, list_known_hosts, survey_hosts
from loscar_cli.runs.removal import Removal, add_yes_option, ask_about, carry_out
from loscar_core.project.trainings import find_training_dir, has_launch_ended, list_trainings
from loscar_core.system import event_loops


def add_arguments(parser: ArgumentParser) -> None:
    add_hosts_option(parser)
    parser.add_argument("--all", action="store_true", help="also remove the hosts' environments of other projects")
    add_yes_option(parser)
    text = "also remove what only a host has: its `kept` directories, and the runs that have no directory here"
    parser.add_argument("--force", action="store_true", help=text)
    add_output_option(parser)


def run(args: Namespace) -> int:
    runs = list_runs(args.output)
    ended = [launched for launched in runs if not launched.is_active and has_launch_ended(launched.directory)]
    removals = [removal for launched in ended for removal in _list_checkpoints(launched)]

    present = {launched.name for launched in runs}
    for survey in event_loops.run(survey_hosts(list_known_hosts(args.output, args.hosts))):
        if survey.use is None:
            announce(WarningLine(f"warning: {survey.host.name} is left out: {survey.problem}"))
            continue
        for workspace in survey.use.workspaces:
            if workspace is survey.own:
                directories = {launched.name: launched.directory for launched in ended}
                removals += _list_runs_files(survey, workspace, directories, present, is_forced=args.force)
            if workspace is survey.own or args.all:
                removals += _list_environment(survey, workspace)

    # Several hosts may share their home directory, and so see each other's workspaces.
    removals = list({(removal.workspace, removal.path): removal for removal in removals}.values())
    if not removals:
        print("There is nothing to free. A run that can continue keeps its checkpoints until `loscar rm`.")
        return 0
    ask_about(removals, is_confirmed=args.yes)
    event_loops.run(carry_out(removals))
    return 0


def _list_checkpoints(launched: Run) -> Iterator[Removal]:
    """Yield the checkpoints of the trainings whose final models are here."""
    for number in list_trainings(launched.directory):
        directory = find_training_dir(launched.directory, number)
        if (directory / "model.safetensors").exists() and (directory / "checkpoints").is_dir():
            yield Removal.locally(f"checkpoints of {launched.name}", directory / "checkpoints")


def _list_environment(survey: HostSurvey, workspace: WorkspaceUse) -> Iterator[Removal]:
    if workspace.is_job_alive:
        announce(f"{survey.host.name} keeps the environment of {workspace.name}, which {workspace.job_run} is using.")
    elif "environment" in workspace.sizes:
        yield Removal("environment", "environment", workspace.sizes["environment"], survey.host, workspace.name)


def _list_runs_files(
    survey: HostSurvey,
    workspace: WorkspaceUse,
    ended: Mapping[str, Path],
    present: Collection[str],
    *,
    is_forced: bool,
) -> Iterator[Removal]:
    """Yield what a host keeps for the runs that have `ended`, and if forced, for those that are not `present` here."""
    for path, size in (workspace.sizes | workspace.checkpoints).items():
        kind, name = [*PurePosixPath(path).parts, ""][:2]
        if name == workspace.job_run != "" and (workspace.is_job_alive or not is_forced):  # Its files are not fetched.
            continue
        what = None
        if path in workspace.checkpoints:
            training = PurePosixPath(path).parts[2:-1]
            has_model = name in ended and ended[name].joinpath(*training, "model.safetensors").exists()
            what = f"checkpoints of {name}" if has_model else None
        elif kind == "copies" and name in ended:
            what = f"copy of {name}"
        elif kind in ("copies", "runs") and is_forced and name not in present:
            what = f"remains of {name}"
        elif kind.startswith(f"{KEPT_PREFIX}-") and is_forced:
            what = "files that only this host has"
        if what is not None:
            yield Removal(what, path, size, survey.host, workspace.name)
