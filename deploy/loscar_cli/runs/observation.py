"""Finds out how a run stands, from its directory or from its main host, and reaches its server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import msgspec

from loscar_cli.hosts.fleet_record import has_checkpoint
from loscar_cli.hosts.remote.messages import RunFiles
from loscar_cli.monitor.run_state import RunState, find_run_state
from loscar_cli.run_dir.training_records import TrainingRecord, parse_statuses, read_trainings
from loscar_cli.runs.catalog import Run, unknown_name_error
from loscar_core.errors import ConnectError
from loscar_core.project.trainings import has_launch_ended, read_last_statuses
from loscar_core.server.status import RunStatus
from loscar_proto.rpc.address import parse_servers
from loscar_proto.rpc.join_url import JoinUrlIssuer


@dataclass(frozen=True)
class Observation:
    """A run at one moment.

    Attributes:
        statuses: The last status of each of the launch's trainings, by number. One that never began has an empty one.
        has_ended: The result of `has_launch_ended`.
        is_going_on: Whether the launch's command is running, here or on its main host.
        on_host: What the main host has, if it was asked and has answered.
        outage: Why the main host has not answered, or None. The other attributes are then as last fetched.
    """

    run: Run
    statuses: dict[int, RunStatus]
    trainings: dict[int, TrainingRecord]
    has_ended: bool
    is_going_on: bool
    on_host: RunFiles | None = None
    outage: ConnectError | None = None

    @property
    def latest(self) -> int:
        return max(self.statuses)

    @property
    def selected(self) -> int:
        """The training that the user has named, or else the latest."""
        return self.run.number or self.latest

    @property
    def is_served(self) -> bool:
        """Whether the selected training is the current one of a command that is going on."""
        return self.is_going_on and self.selected == self.latest

    def name(self, number: int) -> str:
        return self.run.name if self.latest == 1 else f"{self.run.name}/{number}"

    def find_state(self, number: int) -> RunState:
        status = self.statuses[number]
        recorded = find_run_state(status, is_live=False)
        if number == self.latest:
            if self.outage is not None:
                return RunState("unknown", str(self.outage))
            if self.is_going_on:
                return RunState("starting" if status.elapsed_s < 0 else "running")
            if recorded.name == "finished" and not self.has_ended:
                return RunState("unfinished", "it is trained, but its command has not reached its end")
        if status.elapsed_s < 0:
            return RunState("not started")
        return RunState("interrupted", "its server was killed") if recorded.name == "unfinished" else recorded

    def describe(self) -> str:
        """Return a sentence with the state of the selected training."""
        state, status = self.find_state(self.selected), self.statuses[self.selected]
        verb = "has" if state.name in ("finished", "failed", "diverged", "not started") else "is"
        step = f" at step {status.step:,}" if status.step else ""
        return f"{self.name(self.selected)} {verb} {state.name}{step}{f': {state.cause}' if state.cause else ''}."

    def advise(self) -> list[str]:
        """Return sentences with the commands that the user may want next."""
        name, advice = self.run.arguments, []
        if self.run.remote is not None:
            advice.append(f"`loscar fetch {name}` brings its files from {self.run.remote.record.main_host}.")
        if not (self.is_going_on or self.has_ended):
            can_continue = self.run.remote is not None or has_checkpoint(self.run.directory)
            advice.append(f"`loscar resume {name}` {'continues it' if can_continue else 'starts it again'}.")
        return advice


async def observe(run: Run, timeout_s: float | None = None) -> Observation:
    """Describe a run, even if its main host does not answer within `timeout_s`. Raises ConfigError for no such run."""
    on_host = outage = None
    if (remote := run.remote) is not None:
        try:
            on_host = await asyncio.wait_for(remote.describe(), timeout_s)
        except asyncio.TimeoutError:
            outage = ConnectError(f"{remote.record.main_host} has not answered within {timeout_s:g} s")
        except ConnectError as error:
            outage = error

    if on_host is None:
        lines, trainings = read_last_statuses(run.directory), read_trainings(run.directory)
        has_ended = has_launch_ended(run.directory)
        is_going_on = (run.has_launcher and remote is None) or (run.has_container and not has_ended)
    else:
        lines = dict(on_host.statuses)
        trainings = msgspec.convert(on_host.trainings, dict[int, TrainingRecord], str_keys=True)
        has_ended, is_going_on = on_host.has_ended, on_host.is_going_on
    observation = Observation(run, parse_statuses(lines), trainings, has_ended, is_going_on, on_host, outage)
    if run.number is not None and run.number not in lines:
        raise outage or unknown_name_error(f"{run.name}/{run.number}", list(map(observation.name, lines)))
    return observation


async def observe_reachable(run: Run) -> Observation:
    """Like `observe`, but raise ConnectError if the run's main host does not answer."""
    observation = await observe(run)
    if (outage := observation.outage) is not None:
        has_copy = run.record is not None and run.record.find_copy_host() is not None
        hint = f". If that host is lost for good, `loscar resume {run.arguments}` continues from a copy" * has_copy
        raise outage.with_hint(outage.hint + hint)
    return observation


@asynccontextmanager
async def reach_servers(run: Run | None, given: str | None) -> AsyncIterator[list[str]]:
    """Yield the server of a run that is going on, or without one, the `given` servers. Raises ConnectError."""
    if run is None:
        yield list(parse_servers(given))
    elif run.remote is not None:
        async with run.remote.forward_server() as url:
            yield list(parse_servers(url))
    elif (address := run.directory.with_name(JoinUrlIssuer.LOCAL_URL_FILE)).exists():
        yield list(parse_servers(f"@{address}"))
    else:
        raise ConnectError(f"{run.name} is starting").with_hint("try again")
