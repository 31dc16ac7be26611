"""The worker's side of `session.all_reduce`: calls the server until all workers have the answer.

It runs on the event loop; the training thread waits only for the answer. Vector and answer are kept until the server
says that all workers have the answer: if the server dies before that, the next one needs them again.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import grpc
import numpy as np

from loscar_core.averages import Answer, Values
from loscar_core.errors import (
    AuthenticationError,
    ConnectError,
    LoscarError,
    MalformedError,
    ServerLostError,
    SessionFailedError,
    WrongRunError,
)
from loscar_wire.averages import (
    TAKEN,
    Accepted,
    AnswerHead,
    AverageCall,
    chunks,
    decode_reply,
    encode_call,
    encode_values,
)
from loscar_wire.errors import from_status
from loscar_wire.transport import AVERAGE, Opened

_JITTER = random.Random()  # separate from the generators that training uses

log = logging.getLogger("loscar.worker")

FIRST_BACKOFF_S = 0.1
MAX_BACKOFF_S = 2.0

EARLY_BYTES = 1 << 20
"""Vectors up to this size are sent with the call, since waiting for the server's consent takes a round trip."""


class OneOffAverage:
    """One vector on its way to an average, and the answer.

    Args:
        call: the request; its vector is `values`.
        opened: returns the channel to the worker's present server, and what to send with every call; None without one.

    Attributes:
        answer: the average or an error; set once, from the loop.
    """

    def __init__(self, call: AverageCall, values: Values, opened: Callable[[], Opened | None]) -> None:
        self.answer: Future[Answer] = Future()
        self._call = call
        self._values = values
        self._opened = opened
        self._awaited: tuple[bytes, ...] = ()

    async def run(self) -> None:
        """Call until all participants have the answer, or until an error that a retry cannot cure."""
        backoff = FIRST_BACKOFF_S
        while True:
            try:
                await self._one_call()
                return
            except LoscarError as error:
                # Another server may be in the right one's place for a while.
                if not isinstance(error, (ConnectError, ServerLostError, WrongRunError, AuthenticationError)):
                    if not self.answer.done():
                        self.answer.set_exception(error)
                    return
                log.debug("average %r: %s", self._call.label, error)
            except BaseException as error:
                if not self.answer.done():
                    self.answer.set_exception(SessionFailedError(f"the average {self._call.label!r} ended: {error!r}"))
                raise
            await asyncio.sleep(backoff * _JITTER.uniform(0.5, 1.5))
            backoff = min(MAX_BACKOFF_S, backoff * 2)

    async def _one_call(self) -> None:
        """Make one call. Raises the error that ended it, unless all participants have the answer."""
        opened = self._opened()
        if opened is None:
            raise ConnectError("no server is connected")
        channel, metadata = opened
        stream = channel.stream_stream(AVERAGE)(metadata=metadata)
        try:
            await self._converse(stream)
        except (grpc.RpcError, asyncio.InvalidStateError):
            raise from_status(await stream.code(), await stream.details()) from None
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            raise ConnectError("the connection was closed") from None
        finally:
            stream.cancel()

    async def _converse(self, stream: Any) -> None:
        settled = self.answer.result() if self.answer.done() else None
        said = replace(self._call, awaited=self._awaited, settled=() if settled is None else settled.offered)
        await stream.write(encode_call(said))
        early = settled is None and self._values.nbytes <= EARLY_BYTES
        if early:
            await self._give(stream, self._values)
        accepted = await self._heard(stream)
        if not isinstance(accepted, Accepted):
            raise MalformedError("the server did not say whether it accepts the call for an average")
        self._awaited = accepted.awaited
        if accepted.wanted and not early:
            for values in (self._values,) if settled is None else (settled.values, self._values):
                await self._give(stream, values)
        if settled is None:
            self.answer.set_result(await self._read_answer(stream))
            await stream.write(TAKEN)
        if await stream.read() is not grpc.aio.EOF:
            raise MalformedError("the server sent more than the answer of an average")
        code = await stream.code()
        if code is not grpc.StatusCode.OK:
            raise from_status(code, await stream.details())

    @staticmethod
    async def _give(stream: Any, values: Values) -> None:
        for chunk in chunks(values):
            await stream.write(encode_values(chunk))

    async def _read_answer(self, stream: Any) -> Answer:
        head = await self._heard(stream)
        if not isinstance(head, AnswerHead):
            raise MalformedError("an average's answer did not begin with its description")
        values = np.empty(self._call.size, np.dtype(self._call.dtype).newbyteorder("<"))
        room = memoryview(values.view(np.uint8))  # type: ignore[arg-type]
        filled = 0
        while filled < room.nbytes:
            chunk = await self._heard(stream)
            if not isinstance(chunk, bytes) or not 1 <= len(chunk) <= room.nbytes - filled:
                raise MalformedError(f"an average's answer does not have {self._call.size} values")
            room[filled : filled + len(chunk)] = chunk
            filled += len(chunk)
        return Answer(values, head.offered)

    async def _heard(self, stream: Any) -> Accepted | AnswerHead | bytes:
        data = await stream.read()
        if data is grpc.aio.EOF:
            code = await stream.code()
            raise from_status(code, await stream.details() or "the server ended the call")
        return decode_reply(data)
