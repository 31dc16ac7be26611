"""Serves the finished trainings of a launched command beside its current one.

A restarted command, or one on a machine that comes late, must get through its earlier trainings. It needs their final
models for that. Each is loaded from its checkpoint when a worker asks for it, and dropped when none does anymore.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Any

import grpc

from loscar_core.errors import ConfigError, LoscarError
from loscar_core.project.trainings import find_training_dir, name_training, split_training
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.server.state_machine import ServerStateMachine
from loscar_proto.rpc.channel import SERVICE_NAME, TRAINING_HEADER
from loscar_server.admission import Context, Continuation
from loscar_server.checkpoint import load_newest_checkpoint
from loscar_server.config import ServerOptions
from loscar_server.service import ParameterService

log = logging.getLogger("loscar.server")

IDLE_TIMEOUT_S = 10.0
"""A model stays in memory for this long after its last call."""


class EarlierTrainings(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    """Passes each authenticated call that names an earlier training to a service with that training's run.

    Args:
        current: The service of the training that `options` describe.
        make_machine: Returns the state machine for the run with the given name and checkpoint.
    """

    def __init__(
        self,
        options: ServerOptions,
        current: ParameterService,
        make_machine: Callable[[str, SavedState], ServerStateMachine],
    ) -> None:
        self._options = options
        self._current = current
        self._make_machine = make_machine
        self._numbers = {str(number): number for number in range(1, options.training)}
        self._services: dict[int, ParameterService] = {}
        self._called: set[int] = set()  # Since the last search for idle services.
        self._tasks: set[asyncio.Task[None]] = set()
        self._loading = asyncio.Lock()

    async def intercept_service(self, continuation: Continuation, details: Any) -> grpc.RpcMethodHandler:
        number = self._numbers.get(dict(details.invocation_metadata).get(TRAINING_HEADER, ""))
        if number is None or not details.method.startswith(f"/{SERVICE_NAME}/"):
            return await continuation(details)
        try:
            async with self._loading:
                self._called.add(number)
                service = self._services.get(number) or await self._open(number)
        except LoscarError as error:
            return grpc.stream_stream_rpc_method_handler(partial(self._refuse, error))
        return service.make_rpc_handler().service(details)

    async def _refuse(self, error: LoscarError, _: object, context: Context) -> None:
        await self._current.admission.reject(context, error)

    async def _open(self, number: int) -> ParameterService:
        """Load a training's run. Raises ConfigError if it has no final model."""
        assert self._options.checkpoint_dir is not None
        directory = find_training_dir(self._options.checkpoint_dir.parents[1], number) / "checkpoints"
        name = name_training(split_training(self._current.machine.run_name)[0], number)
        newest = await asyncio.to_thread(load_newest_checkpoint, directory) if directory.is_dir() else None
        if newest is None or not newest.state.finish_reason:
            raise ConfigError(f"training {number} of this command has failed, and the command has continued without it")

        log.info("serving the final model of run %s", name)
        machine = self._make_machine(name, newest.state)
        service = ParameterService(machine, None, lambda _: None, admission=self._current.admission)
        service.training = number
        self._services[number] = service
        self._tasks.add(task := asyncio.create_task(self._serve(number), name=f"run {name}"))
        task.add_done_callback(self._tasks.discard)
        return service

    async def _serve(self, number: int) -> None:
        service = self._services[number]
        timer = asyncio.create_task(service.run_timer())
        try:
            while number in self._called or service.streams.by_peer:
                self._called.discard(number)
                await asyncio.sleep(IDLE_TIMEOUT_S)
        finally:
            timer.cancel()
            del self._services[number]

    async def close(self) -> None:
        """Disconnect the workers, which ask the next server again."""
        await asyncio.gather(*(service.shut_down() for service in self._services.values()))
        for task in self._tasks:
            task.cancel()
