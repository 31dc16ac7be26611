"""Delays the announcement that a run has finished until its final checkpoint is written."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from loscar_core.errors import LoscarError
from loscar_core.protocol.messages import HeartbeatReply
from loscar_core.server import effects as fx
from loscar_core.split_work.micro_batches import MicroBatchAssignment


class FinalCheckpointGate:
    """Defers the state machine's effects while the final checkpoint is being written.

    Workers exit as soon as they learn that the run has finished. If the server crashed after that but before saving,
    no process would be left to recover the final model from.

    Args:
        save: Writes the final checkpoint. If None, no effect is ever deferred.
        apply_effects: Called with the deferred effects once `save` has returned.
    """

    def __init__(
        self, save: Callable[[], Awaitable[None]] | None, apply_effects: Callable[[list[fx.ServerEffect]], None]
    ) -> None:
        self._save = save
        self._apply_effects = apply_effects
        self._task: asyncio.Task[None] | None = None
        self._deferred: list[fx.ServerEffect] = []
        self.is_saving = False

    def filter(self, effects: list[fx.ServerEffect]) -> list[fx.ServerEffect]:
        """Return the effects to carry out now, and defer the others until the final model is saved.

        The first `RunFinished` among them starts the save.
        """
        if self._save is not None and any(isinstance(effect, fx.RunFinished) for effect in effects):
            self.is_saving = True
            self._task = asyncio.create_task(self._save_and_release(self._save), name="final save")
            self._save = None
        if not self.is_saving:
            return effects
        self._deferred.extend(effect for effect in effects if not _is_urgent(effect))
        return [effect for effect in effects if _is_urgent(effect)]

    async def wait(self) -> None:
        """Wait until a final checkpoint in progress is written, and the deferred effects are applied."""
        if self._task is not None:
            await self._task

    async def _save_and_release(self, save: Callable[[], Awaitable[None]]) -> None:
        await save()
        self.is_saving = False
        deferred, self._deferred = self._deferred, []
        self._apply_effects(deferred)


def _is_urgent(effect: fx.ServerEffect) -> bool:
    """Return whether an effect keeps a stream alive or rejects it, and so must not wait for the checkpoint."""
    match effect:
        case (
            fx.SendToPeers(message=HeartbeatReply() | MicroBatchAssignment())
            | fx.StreamRejected()
            | fx.CloseStream(error=LoscarError())
        ):
            return True
        case _:
            return False
