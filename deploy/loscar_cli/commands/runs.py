"""`loscar runs`: lists the runs that were launched from this directory."""

from __future__ import annotations

import shlex
import time
from argparse import ArgumentParser, Namespace

from loscar_cli import options
from loscar_cli.monitor.columns import format_columns
from loscar_cli.monitor.status_text import NO_VALUE, format_field
from loscar_cli.runs.catalog import add_output_option, list_runs
from loscar_cli.runs.listing import RunEntry, list_entries, observe_all
from loscar_cli.strict_json import print_json
from loscar_core.system import event_loops
from loscar_core.units import format_bytes, format_estimate

HEADINGS = "name", "state", "steps", "loss", "age", "size", "commit", "machines", "command"

DAY_S = 86400


def add_arguments(parser: ArgumentParser) -> None:
    add_output_option(parser)
    options.add_json_option(parser)


def run(args: Namespace) -> int:
    observations = event_loops.run(observe_all(list_runs(args.output)))
    entries = sorted((entry for each in observations for entry in list_entries(each)), key=lambda e: e.started_at)
    if args.json:
        print_json(entries)
    elif not entries:
        print(f"{args.output} has no runs. `loscar launch` starts one.")
    else:
        unknown = [[f"{entry.name}: {entry.cause}"] for entry in entries if entry.state == "unknown"]
        print(*format_columns([HEADINGS, *map(_format_cells, entries)]), *format_columns(unknown), sep="\n")
    return 0


def _format_cells(entry: RunEntry) -> list[str]:
    is_waiting = not entry.is_fetched and entry.state not in ("starting", "running", "unknown")
    steps = f"{entry.steps:,}" + (f"/{entry.total_steps:,}" if entry.total_steps and entry.state != "finished" else "")
    age_s = max(1, time.time() - entry.started_at)
    command = shlex.join(entry.command)
    if entry.script and entry.command[-len(entry.script) :] != entry.script:  # A shell has started the script.
        command += f": {shlex.join(entry.script)}"
    return [
        entry.name,
        entry.state + ", not fetched" * is_waiting,
        steps,
        format_field("loss", entry.loss),
        format_estimate(age_s) if age_s < 2 * DAY_S else f"{age_s / DAY_S:.0f} days",
        format_bytes(entry.bytes),
        entry.commit or NO_VALUE,
        ",".join(entry.machines) or NO_VALUE,
        command,
    ]
