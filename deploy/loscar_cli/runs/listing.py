"""Describes each training of a directory's runs, for `loscar runs` and `loscar fetch --json`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from loscar_cli.hosts.remote.workspace import measure_size
from loscar_cli.launch.worker_names import find_machine
from loscar_cli.runs.catalog import Run
from loscar_cli.runs.observation import Observation, observe
from loscar_core.errors import UnreadableFileError
from loscar_core.project.trainings import find_training_dir

log = logging.getLogger("loscar")

HOST_TIMEOUT_S = 10.0


class RunEntry(msgspec.Struct, kw_only=True):
    """One object of `loscar runs --json`. docs/many-runs.md describes the fields."""

    name: str
    state: str
    cause: str
    is_fetched: bool
    command: list[str]
    script: list[str]
    commit: str | None
    machines: list[str]
    steps: int
    total_steps: int | None
    loss: float | None
    validation_loss: float | None
    started_at: float
    bytes: int
    directory: str


async def observe_all(runs: Sequence[Run]) -> list[Observation]:
    """Observe runs, and ask their hosts at the same time. A run with unreadable records only gets a warning."""

    async def try_observe(run: Run) -> Observation | None:
        try:
            return await observe(run, HOST_TIMEOUT_S)
        except UnreadableFileError as error:
            log.warning("%s is left out: %s", run.name, error)
            return None

    return list(filter(None, await asyncio.gather(*map(try_observe, runs))))


def list_entries(observation: Observation) -> list[RunEntry]:
    """Return an entry for each of a launch's trainings. The first has the size of all that they share."""
    run = observation.run
    sizes = {number: measure_size(find_training_dir(run.directory, number)) for number in observation.statuses}
    if 1 in sizes:
        sizes[1] -= sum(sizes.values()) - sizes[1]
    if observation.on_host is not None:
        sizes[observation.latest] += observation.on_host.num_bytes

    launched_at = run.invocation.started_at
    with suppress(OSError):
        launched_at = launched_at or run.directory.stat().st_mtime
    entries = []
    for number, status in observation.statuses.items():
        state, training = observation.find_state(number), observation.trainings.get(number)
        machines = [find_machine(worker.name) for workers in (status.shares, status.members) for worker in workers]
        entry = RunEntry(
            name=observation.name(number),
            state=state.name,
            cause=state.cause,
            is_fetched=run.remote is None,
            command=run.invocation.command,
            script=[] if training is None else training.arguments,
            commit=run.invocation.commit or None,
            machines=list(dict.fromkeys(machines or (run.record.config.hosts if run.record else []))),
            steps=status.step,
            total_steps=status.total_steps,
            loss=status.loss,
            validation_loss=status.validation_loss,
            started_at=launched_at if training is None or number == 1 else training.started_at,
            bytes=sizes[number],
            directory=str(find_training_dir(run.directory, number)),
        )
        entries.append(entry)
    return entries
