"""`loscar hosts`: shows whether each host answers, and its devices, jobs and disk use."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace

import msgspec

from loscar_cli import options
from loscar_cli.monitor.columns import format_columns
from loscar_cli.monitor.status_text import NO_VALUE
from loscar_cli.runs.catalog import add_output_option
from loscar_cli.runs.known_hosts import HostSurvey, add_hosts_option, list_known_hosts, survey_hosts
from loscar_cli.strict_json import print_json
from loscar_core.system import event_loops
from loscar_core.units import format_bytes

HEADINGS = "host", "state", "devices", "job", "this project", "all projects", "free"


class JobEntry(msgspec.Struct):
    """The job of a `run`. Its `workspace` is empty if it is this project's."""

    run: str
    is_running: bool
    workspace: str


class HostEntry(msgspec.Struct, kw_only=True):
    """One object of `loscar hosts --json`. A host that has not answered has only its name and the `problem`."""

    name: str
    is_reachable: bool
    problem: str = ""
    devices: str | None = None
    jobs: list[JobEntry] = []
    project_bytes: int | None = None
    total_bytes: int | None = None
    free_bytes: int | None = None


def add_arguments(parser: ArgumentParser) -> None:
    add_hosts_option(parser)
    add_output_option(parser)
    options.add_json_option(parser)


def run(args: Namespace) -> int:
    entries = list(map(_describe, event_loops.run(survey_hosts(list_known_hosts(args.output, args.hosts)))))
    if args.json:
        print_json(entries)
    elif not entries:
        print(f"No run in {args.output} has used a host. To see any hosts, pass --hosts.")
    else:
        problems = [[f"{entry.name}: {entry.problem}"] for entry in entries if entry.problem]
        print(*format_columns([HEADINGS, *map(_format_cells, entries)]), *format_columns(problems), sep="\n")
    return 0


def _describe(survey: HostSurvey) -> HostEntry:
    if (use := survey.use) is None:
        return HostEntry(name=survey.host.name, is_reachable=False, problem=survey.problem)
    own = survey.own
    jobs = [JobEntry(w.job_run, w.is_job_alive, "" if w is own else w.name) for w in use.workspaces if w.job_run]
    return HostEntry(
        name=survey.host.name,
        is_reachable=True,
        devices=(own and own.device) or use.device,
        jobs=jobs,
        project_bytes=sum(own.sizes.values()) if own else 0,
        total_bytes=sum(sum(workspace.sizes.values()) for workspace in use.workspaces),
        free_bytes=use.free_bytes,
    )


def _format_cells(entry: HostEntry) -> list[str]:
    jobs = (
        job.run + (f" of {job.workspace}" if job.workspace else "") + ("" if job.is_running else " (ended)")
        for job in entry.jobs
    )
    sizes = entry.project_bytes, entry.total_bytes, entry.free_bytes
    return [
        entry.name,
        "reachable" if entry.is_reachable else "unreachable",
        entry.devices or NO_VALUE,
        ", ".join(jobs) or NO_VALUE,
        *(NO_VALUE if size is None else format_bytes(size) for size in sizes),
    ]
