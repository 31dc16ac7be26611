"""`loscar rm`: removes runs, here and on their hosts. The files that their scripts have put into the project stay."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from collections.abc import Iterator, Sequence
from pathlib import Path

from loscar_cli.log_format import WarningLine, announce
from loscar_cli.run_dir.ownership import RESULT_FILES
from loscar_cli.runs.catalog import NAME_HELP, Run, add_output_option, find_run, unknown_name_error
from loscar_cli.runs.known_hosts import HostSurvey, list_hosts_of, remember_hosts, survey_hosts
from loscar_cli.runs.removal import Removal, add_yes_option, ask_about, carry_out
from loscar_core.errors import ConfigError, ConnectError
from loscar_core.project.trainings import find_training_dir, has_launch_ended, list_trainings
from loscar_core.system import event_loops


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("runs", metavar="RUN", nargs="*", help=NAME_HELP)
    add_yes_option(parser)
    parser.add_argument("--force", action="store_true", help="also remove a run that is going on or is not fetched")
    add_output_option(parser)


def run(args: Namespace) -> int:
    output = args.output.absolute()  # Pausing a run changes to its project's directory.
    selected = [find_run(args.output, name) for name in dict.fromkeys(args.runs or [None])]
    for launched in selected:
        _check_removable(launched, is_forced=args.force)

    launches = {launched.name: launched for launched in selected if _covers_launch(launched, selected)}
    removals = [Removal.locally(name, output / name) for name in launches]
    for launched in selected:
        if launched.name not in launches:
            removals += _list_training_files(launched, output)
    hosts = {host for launched in launches.values() for host in list_hosts_of(launched.record)}
    for survey in event_loops.run(survey_hosts(sorted(hosts, key=lambda host: host.name))):
        removals += _list_host_files(survey, list(launches))
    ask_about(removals, is_confirmed=args.yes)

    for name in dict.fromkeys(args.runs or [selected[0].name]):  # A run may have been resumed during the question.
        _check_removable(find_run(args.output, name), is_forced=args.force)
    for name in launches:
        _end_if_active(find_run(output, name))
    remember_hosts(output)
    event_loops.run(carry_out(removals))
    return 0


def _check_removable(launched: Run, *, is_forced: bool) -> None:
    """Raise ConfigError if the run does not exist or is still needed."""
    launched.reject_container()
    name, numbers = launched.name, list_trainings(launched.directory)
    if launched.is_active and not (is_forced and launched.number is None):
        raise ConfigError(f"{name} is still going on, or its files are not fetched").with_hint(
            f"first use `loscar pause {launched.arguments}`, or `loscar rm --force {launched.arguments}`"
        )
    if launched.number is not None and launched.number not in numbers:
        raise unknown_name_error(f"{name}/{launched.number}", [f"{name}/{number}" for number in numbers])
    if launched.number is not None and len(numbers) > 1 and not has_launch_ended(launched.directory):
        raise ConfigError(f"{name} needs all of its trainings in order to continue").with_hint(
            f"remove them together, with `loscar rm {launched.arguments}`"
        )


def _covers_launch(launched: Run, selected: Sequence[Run]) -> bool:
    numbers = {other.number for other in selected if other.name == launched.name}
    return None in numbers or numbers.issuperset(list_trainings(launched.directory))


def _list_training_files(launched: Run, output: Path) -> list[Removal]:
    """Return the files of one training. Those of the first lie beside the files of the whole launch."""
    assert launched.number is not None
    directory = find_training_dir(output / launched.name, launched.number)
    names = (*RESULT_FILES, "summary.json", "checkpoints") if launched.number == 1 else ("",)
    what = f"{launched.name}/{launched.number}"
    return [Removal.locally(what, directory / name) for name in names if (directory / name).exists()]


def _list_host_files(survey: HostSurvey, names: Sequence[str]) -> Iterator[Removal]:
    if survey.use is None:
        text = f"warning: {survey.host.name} is left out, and `loscar clean --force` frees its files: {survey.problem}"
        announce(WarningLine(text))
    sizes = {} if survey.own is None else survey.own.sizes
    for name in names:
        for path in sizes.keys() & {f"runs/{name}", f"copies/{name}"}:
            yield Removal(name, path, sizes[path], survey.host, survey.host.workspace)


def _end_if_active(launched: Run) -> None:
    if launched.is_active:
        from loscar_cli.commands.pause import end_processes

        try:
            end_processes(launched)
        except ConnectError as error:
            announce(WarningLine(f"warning: {error}"))
