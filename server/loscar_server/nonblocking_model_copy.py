"""Copies the run's state without blocking the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.server.state import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine

CopyAllocator = Callable[[int], Floats | None]
"""Returns a float32 array of the given size to copy into, or None to use ordinary memory. Called in a thread."""


async def copy_state(machine: ServerStateMachine, allocate: CopyAllocator | None) -> SavedState | None:
    """Return a consistent copy of the run's state as of one commit, or None if the server has no state.

    The arrays are copied in steps, and rounds continue between the steps.
    """

    async def allocate_for(values: Floats | None) -> Floats | None:
        if machine.phase is ServerPhase.FINISHED:
            return values  # The state of a finished run never changes, so it needs no copy.
        if values is None or allocate is None:
            return None
        return await asyncio.to_thread(allocate, values.size)

    vector_out = await allocate_for(None if machine.replica is None else machine.replica.vector)
    residual_out = await allocate_for(machine.residual)
    for state in machine.iter_saved_state(vector_out, residual_out):
        if state is not None:
            return state  # At once, so that the caller still finds the machine in this state.
        await asyncio.sleep(0)
    return None
