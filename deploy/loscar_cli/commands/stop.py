"""`loscar stop`: stops a run for all its workers."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.log_format import escape
from loscar_cli.runs.catalog import add_output_option, add_run_or_server_argument, find_run_unless_server
from loscar_cli.runs.observation import observe_reachable, reach_servers
from loscar_core.system import event_loops


def add_arguments(parser: ArgumentParser) -> None:
    add_run_or_server_argument(parser)
    add_output_option(parser)
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    silence_grpc_log()
    print(*event_loops.run(_stop(args)), sep="\n")
    return 0


async def _stop(args: Namespace) -> list[str]:
    """Stop the run, and return what to tell the user. Naming one training of a command lets the next one begin."""
    from loscar_cli.launch.state_machine import STOP_REASON
    from loscar_proto.rpc.admin_client import AdminClient

    launched, reason = find_run_unless_server(args, args.output), STOP_REASON
    if launched is not None:
        observation = await observe_reachable(launched)
        if not observation.is_served:
            return [escape(observation.describe()), "There is nothing to stop.", *observation.advise()]
        if observation.statuses[observation.latest].phase == "finished":
            return [
                "The training has finished, and its script is still running.",
                f"`loscar pause {launched.arguments}` ends it.",
            ]
        if launched.number is not None:
            reason = f"{STOP_REASON} {launched.name}/{launched.number}"

    # The first of a run's servers decides when it ends.
    security = options.read_client_security(args)
    async with reach_servers(launched, args.server) as [server, *_], AdminClient(server, security) as client:
        await client.stop(reason)
    return ["the run will stop after the current round"]
