"""`loscar report`: saves the dashboard page of a recorded run, or a comparison of several, as one HTML file."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from pathlib import Path

from loscar_cli.hosts.run_files import RECORD_FILES
from loscar_cli.launch.run_history import HISTORY_FILE
from loscar_cli.log_format import WarningLine, announce
from loscar_cli.run_dir.comparison import ComparedRun, write_comparison
from loscar_cli.run_dir.ownership import has_run_config
from loscar_cli.runs.catalog import Run, find_run, split_output
from loscar_cli.runs.observation import Observation, observe
from loscar_core.errors import ConnectError
from loscar_core.project.trainings import find_training_dir
from loscar_core.system import event_loops


def add_arguments(parser: ArgumentParser) -> None:
    text = "names or directories of runs (default: the only active run, or else the latest)"
    parser.add_argument("runs", metavar="RUN", nargs="*", type=Path, help=text)
    text = "file to write (default: report.html in the run's directory, or comparison.html beside the runs), "
    parser.add_argument("--output", metavar="FILE|DIR", type=Path, help=text + "or the --output of `loscar launch`")


def run(args: Namespace) -> int:
    from loscar_cli.run_dir.report import write_report

    output, file = split_output(args.output)
    selected = (each for path in args.runs or [None] for each in _select(path, output))
    compared = list({each.directory.resolve(): each for each in selected}.values())
    if len(compared) == 1:
        print(f"wrote the report to {write_report(compared[0].directory, file)}")
    else:
        print(f"wrote the comparison of {len(compared)} runs to {write_comparison(compared, file, output)}")
    return 0


def _select(path: Path | None, output: Path) -> Iterator[ComparedRun]:
    """Yield the run in a directory, or else the trainings that a name selects."""
    if path is not None and (has_run_config(path) or not (output / HISTORY_FILE).exists()):
        yield ComparedRun.read(path)
        return
    observation = event_loops.run(_bring_records(find_run(output, None if path is None else path.as_posix())))
    launched, invocation = observation.run, observation.run.invocation
    for number in observation.statuses if launched.number is None else [launched.number]:
        training = observation.trainings.get(number)
        yield ComparedRun(
            name=observation.name(number),
            directory=find_training_dir(launched.directory, number),
            arguments=[*invocation.options, *((training and training.arguments) or invocation.command[1:])],
            state=observation.find_state(number).name,
            commit=invocation.commit,
        )


async def _bring_records(launched: Run) -> Observation:
    """Observe a run, after updating its metrics here if they are on a main host."""
    if (remote := launched.remote) is not None:
        try:
            async with remote.open_downloads() as (downloads, _):
                await downloads.fetch_run(RECORD_FILES)
        except ConnectError as error:
            announce(WarningLine(f"warning: the report has only what was fetched earlier: {error}"))
    return await observe(launched)
