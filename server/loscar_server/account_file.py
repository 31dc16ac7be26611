"""Keeps the workers' accounts on disk between two checkpoints.

A worker that survives the crash of the server's machine brings back a model with later steps than the checkpoint's.
The workers that have crashed with the server cannot report their part of these steps again, so this file has it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import msgspec

from loscar_core.server.accounting import LatestAccounts
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.system.atomic_files import write_atomic

ACCOUNT_FILE = "account.json"
WRITE_INTERVAL_S = 1.0


class AccountFile:
    """The file in a checkpoint directory. The accounts are only displayed, so its errors never stop a run."""

    def __init__(self, directory: Path, machine: ServerStateMachine) -> None:
        self._path = directory / ACCOUNT_FILE
        self._machine = machine

    def restore(self) -> None:
        """Offer the accounts that the previous server has left to the accountant of a server that has just started."""
        with suppress(OSError, msgspec.DecodeError):
            latest = msgspec.json.decode(self._path.read_bytes(), type=LatestAccounts)
            if latest.run_id == self._machine.run_id:
                self._machine.accountant.offer(latest, self._machine.checkpoint_step)

    async def run(self) -> None:
        """Write the accounts whenever they have changed, until canceled."""
        machine = self._machine
        written = tuple(machine.accountant.workers.values())
        while True:
            await asyncio.sleep(WRITE_INTERVAL_S)
            workers = tuple(machine.accountant.workers.values())
            if workers != written:
                content = msgspec.json.encode(LatestAccounts(machine.run_id, machine.run_steps, workers))
                with suppress(OSError):
                    await asyncio.to_thread(write_atomic, self._path, content)
                    written = workers

    def remove(self) -> None:
        """Delete the file, because a checkpoint has the same accounts."""
        with suppress(OSError):
            self._path.unlink()
