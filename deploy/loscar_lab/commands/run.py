"""`loscar run`: trains a task as `loscar launch --no-split-work` would, on emulated machines and links."""

from __future__ import annotations

import os
import sys
from argparse import ArgumentParser, Namespace
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.extras import require_torch
from loscar_cli.interrupts import exit_on_interrupt
from loscar_cli.launch.local_server import LocalServer, find_free_port
from loscar_cli.log_format import announce
from loscar_cli.monitor.dashboard.link import format_dashboard_line
from loscar_cli.run_dir.writer import RunDirectory
from loscar_cli.stdio import best_effort_stream
from loscar_cli.strict_json import print_json
from loscar_cli.worker_options import TaskOptions
from loscar_core.errors import WorkerFailedError
from loscar_core.project.script_report import STATE_DIR_ENV_VAR
from loscar_core.protocol.config import RunConfig
from loscar_core.server.config import ServerLimits
from loscar_core.system import event_loops
from loscar_lab.emulated_machines import EmulatedMachines, read_machines

if TYPE_CHECKING:
    from loscar_cli.launch.events import Exit
    from loscar_cli.netem.proxy import LinkProxyGroup

HOST = "127.0.0.1"
MIN_WORKER_BYTES = 100_000_000
"""A process that has imported PyTorch has more private memory than this."""


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("--output", metavar="DIR", type=Path, help="run directory (default: a new one under runs/)")
    options.add_dashboard_option(parser)
    options.add_tracker_options(parser)
    options.add_json_option(parser, "print the summary as JSON")
    options.add_emulated_worker_options(parser)
    options.add_task_options(parser)
    options.add_run_config(parser, *options.SERVER_ONLY_OPTIONS)
    options.add_timeout_options(parser)


def run(args: Namespace) -> int:
    # Reject bad options before any file or process exists.
    with exit_on_interrupt():
        require_torch()
        silence_grpc_log()
        from loscar_cli.monitor.trackers import check_trackers
        from loscar_cli.netem.proxy import LinkProxyGroup
        from loscar_core.system.memory import require_memory
        from loscar_lab.tasks import load_task, task_names

        machines = read_machines(args, ServerLimits().max_workers)
        hint = "lower --workers, or use `loscar simulate`, which needs only one process"
        require_memory(machines.count * MIN_WORKER_BYTES, f"a run with {machines.count} worker processes", hint)
        config = options.read_run_config(machines.server_args)
        limits = options.read_server_limits(args)
        task = options.read_dataclass_options(TaskOptions, args, *options.TASK_OPTIONS, "step_time")
        trackers = args.report_to or []
        check_trackers(trackers)
        if args.download or args.task not in task_names():  # The workers report a built-in task's missing data.
            load_task(args.task, args.data_dir, args.download, lr=task["lr"])

    os.environ.pop("LOSCAR_TOKEN", None)  # The server listens only on this machine.
    run_dir = RunDirectory(args.output)
    port = find_free_port(HOST)
    links = LinkProxyGroup(HOST, port, machines.links, seed=config.seed)
    server = {
        **options.explicit_options(RunConfig, machines.server_args),
        **options.to_settings(limits),
        "listen": f"{HOST}:{port}",
        "dashboard": options.reject_empty("--dashboard", args.dashboard) or f"{HOST}:{find_free_port(HOST)}",
        "report_to": trackers,
        "run_name": "demo",
        "output": str(run_dir.path),
        "linger": "1000h",  # The supervisor ends the server.
    }
    shared = TaskOptions(**task, num_partitions=machines.count, seed=config.seed, threads=1, output=run_dir.path)
    try:
        outcome = event_loops.run(_launch(server, shared, machines, links, run_dir, args.log_level))
    finally:
        run_dir.write_options(args)  # The server has written only its own options.

    if not RunDirectory.is_complete(run_dir.path):
        announce(f"The run has not finished. Its logs are in {run_dir.path}.")
        return outcome.status or WorkerFailedError.exit_code
    announce(
        f"The machines were emulated: steps were padded with sleep to --step-time {args.step_time} "
        f"times --slowdown {args.slowdown}."
    )
    _report(args, config, links, run_dir)
    return 0


async def _launch(
    server: dict[str, Any],
    task: TaskOptions,
    machines: EmulatedMachines,
    links: LinkProxyGroup,
    run_dir: RunDirectory,
    log_level: str,
) -> Exit:
    """Run the server, and the task's script for each machine behind that machine's link."""
    from loscar_cli.launch.local_machine import LocalMachine
    from loscar_cli.launch.script import ScriptOptions, ScriptWorkers, task_command
    from loscar_cli.launch.state_machine import Launch

    first, *further = (
        ScriptOptions(
            command=task_command(machines.adapt_task(task, slot)),
            name=f"w{slot}",
            num_workers=1,
            model_path=run_dir.worker_model("w0") if server.get("final_round") == "none" else run_dir.model,
            log_dir=run_dir.path / "logs",
            log_level=log_level,
            environment={"LOSCAR_JOIN": f"{HOST}:{port}", "OMP_NUM_THREADS": "1", STATE_DIR_ENV_VAR: str(run_dir.path)},
            join={"slot": slot, **machines.schedules[slot]},
        )
        for slot, port in enumerate(await links.start())
    )
    try:
        local = LocalMachine(
            LocalServer(server, run_dir.log("server")),
            ScriptWorkers(first, further),
            address=server["listen"],
            run_dir=run_dir.path,
            on_ready=lambda info: announce(format_dashboard_line(info["dashboard"], info["dashboard_file"])),
        )
        return await local.launch(Launch(server["run_name"], is_local=True), {}, seed=None)
    finally:
        await links.close()


def _report(args: Namespace, config: RunConfig, links: LinkProxyGroup, run_dir: RunDirectory) -> None:
    """Test the final model, add the result to the server's summary and report, and print it.

    Raises:
        DivergedError: If the final model is much worse than an untrained one.
    """
    from loscar_cli.run_dir.reader import read_statuses
    from loscar_cli.run_dir.report import write_report
    from loscar_cli.run_dir.summary import format_test_result, summarize_directory
    from loscar_lab.saved_model import check_final_loss, evaluate_model

    # A worker that was killed has written no result, so the summary needs its last status.
    statuses = read_statuses(run_dir.path)
    members = {member.name: member for status in statuses for member in status.members}
    names = [f"w{slot}" for slot in range(len(links.links))]
    summary = summarize_directory(config, replace(statuses[-1], members=tuple(members.values())), names, run_dir)
    summary.update(
        evaluate_model(run_dir.model, args.task, args.data_dir),
        task=args.task,
        bytes_wire_up=[link.up.forwarded_bytes for link in links.links],
        bytes_wire_down=[link.down.forwarded_bytes for link in links.links],
    )
    run_dir.write_summary(summary)
    report = write_report(run_dir.path)

    if args.json:
        print_json(summary)
    else:
        print(f"Global model: {format_test_result(summary)}\nReport: {report}", file=best_effort_stream(sys.stdout))
    check_final_loss(summary, args.task, args.data_dir)
