"""The server's side of `session.all_reduce`: one-off averages between the workers of a run, apart from its rounds."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterator

import grpc
import numpy as np

from loscar_core.averages import Answer, Gathering, Gatherings, Values
from loscar_core.errors import ConnectError, LoscarError, MalformedError, NonFiniteError, WrongRunError
from loscar_core.protocol.history import Position, require_owner
from loscar_core.protocol.messages import COMEBACK, Reason
from loscar_core.server.machine import ServerMachine
from loscar_core.server.members import Departure
from loscar_core.server.stage import Phase
from loscar_core.server.status import AverageStatus
from loscar_server.admission import Context, Door, stalled
from loscar_wire.averages import (
    MOST_WORKERS,
    AverageCall,
    Taken,
    chunks,
    decode_request,
    encode_accepted,
    encode_answer_values,
    encode_head,
)
from loscar_wire.pieces import text_of

SENT_AWAY = (Reason.CUT_OFF, Reason.STEPPED_DOWN, Reason.SERVER_STOPPED)
BACK_S = 20.0
"""How long averages wait for a recovered run's workers; longer than a worker waits between attempts to connect."""


class AverageDesk:
    """Answers calls for averages; lives on the server's loop.

    Args:
        machine: its members may call, and averages wait for them.
        door: limits calls and counts refusals.
        limit_bytes: most memory for all vectors and answers together.
        clock: the server's.
    """

    def __init__(self, machine: ServerMachine, door: Door, limit_bytes: int, clock: Callable[[], float]) -> None:
        self.bytes_in = 0
        self.bytes_out = 0
        self._machine = machine
        self._clock = clock
        self._door = door
        self._gatherings = Gatherings(limit_bytes)
        self._changed = asyncio.Event()
        self._known: dict[bytes, float] = {}  # incarnations that averages wait for, and until when if they are gone
        self._elsewhere: set[bytes] = set()  # those that were sent to other servers
        self._were = 0  # number of workers before a recovery
        self._back_by_s = -math.inf  # averages wait for them until then
        self._tasks: set[asyncio.Task[None]] = set()

    # --- what has changed -----------------------------------------------------------------------------------

    def look(self) -> None:
        """Compute the averages that are complete, and end those that are out of time; called about every second."""
        before = len(self._gatherings)
        if before == 0:
            return
        now = self._clock()
        self._know(now)
        ready = self._gatherings.look(self._known.keys(), now)
        for gathering in ready:
            self._tasks.add(task := asyncio.create_task(self._average(gathering), name=f"average {gathering.label}"))
            task.add_done_callback(self._tasks.discard)
        if len(self._gatherings) != before:
            self._wake()

    def gone(self, departure: Departure) -> None:
        """A member is gone. If it may come back, averages wait for it for the length of a lease."""
        who = departure.incarnation
        if not len(self._gatherings):
            return
        if departure.reason in COMEBACK:
            self._known[who] = self._clock() + self._machine.limits.worker_timeout_s
            if departure.reason in SENT_AWAY:
                self._elsewhere.add(who)
        else:
            self._known.pop(who, None)
        self.look()
        self._wake()

    def started(self, position: Position) -> None:
        """The run goes on here. After a recovery some of its workers may still be on their way."""
        replica = self._machine.replica
        if position.round > 0 and replica is not None:
            self._were, self._back_by_s = replica.members, self._clock() + BACK_S

    async def close(self) -> None:
        """Cancel the averages that are being computed."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _wake(self) -> None:
        """Make every call check its gathering again."""
        self._changed.set()
        self._changed = asyncio.Event()

    def _know(self, now: float) -> dict[bytes, int]:
        """Update the workers that averages wait for; returns the members' slots by incarnation."""
        slots = {m.incarnation: m.slot for m in self._machine.members.workers()}
        self._known = {who: until for who, until in self._known.items() if until > now} | dict.fromkeys(slots, math.inf)
        self._elsewhere.intersection_update(self._known.keys() - slots.keys())
        return slots

    async def _average(self, gathering: Gathering) -> None:
        """Compute a mean on another thread, since large vectors take seconds."""
        outcome = await asyncio.to_thread(gathering.average)
        gathering.conclude(outcome, self._clock())
        self._wake()
        self.look()

    def status(self) -> list[AverageStatus]:
        """The averages that some worker still needs."""
        known = self._known.keys()
        return [
            AverageStatus(
                label=text_of(g.label),
                offered=g.offered,
                missing=len(g.without(known) if g.closed else g.missing(known)),
                answered=g.closed,
            )
            for g in self._gatherings
            if g.needed(known)
        ]

    # --- a call ---------------------------------------------------------------------------------------------

    async def serve(self, context: Context) -> None:
        """One call; it lasts until all workers that need the answer have it."""
        async with self._door.call(context):
            try:
                call = await self._said(context, self._door.limits.hello_s)
                if not isinstance(call, AverageCall):
                    raise MalformedError("a call for an average has to begin with its description")
                gathering, slot = self._enter(call)
                try:
                    await self._serve(context, call, gathering, slot)
                finally:
                    self._gatherings.leave(gathering, self._clock())
            except LoscarError as error:
                await self._door.refuse(context, error)

    async def _serve(self, context: Context, call: AverageCall, gathering: Gathering, slot: int) -> None:
        who, early_bytes = call.incarnation, 0
        if gathering.wants(who):
            with self._arriving(gathering, call):
                await self._write(context, encode_accepted(True, sorted(gathering.awaited)[:MOST_WORKERS]))
                known = Answer(await self._values(context, call), call.settled) if call.settled else None
                values = await self._values(context, call)
            gathering.add(who, slot, values, known)
            del values, known  # this call may go on for long
        else:
            early_bytes = call.size * np.dtype(call.dtype).itemsize  # the values may be on their way nevertheless
            await self._write(context, encode_accepted(False, sorted(gathering.awaited)[:MOST_WORKERS]))
        self.look()
        while not gathering.closed:
            await self._change(who)
        if not call.settled:
            await self._tell(context, gathering.answer_for(who))
            said = await self._said(context, self._door.limits.stall_s)
            while early_bytes > 0 and isinstance(said, bytes):
                early_bytes -= len(said)
                said = await self._said(context, self._door.limits.stall_s)
            if not isinstance(said, Taken):
                raise MalformedError("the worker did not confirm the answer to its call for an average")
        gathering.take(who)
        self.look()
        self._wake()
        while gathering in self._gatherings and gathering.needed(self._known.keys()):
            await self._change(who)

    async def _change(self, who: bytes) -> None:
        """Wait for the next change. Raises ConnectError when this worker has moved to another server, or is lost."""
        await self._changed.wait()
        if who in self._elsewhere or who not in self._known:
            raise ConnectError("this worker is no longer a member here")

    def _enter(self, call: AverageCall) -> tuple[Gathering, int]:
        """The gathering that a call belongs to, and the worker's slot."""
        machine, now = self._machine, self._clock()
        slots = self._know(now)
        if call.run_id != machine.run_id:  # The caller's ticket may have expired, so the error reveals nothing.
            raise WrongRunError(f"this server does not hold run {call.run_id.hex()}")
        require_owner(call.secret, call.incarnation)
        if machine.phase not in (Phase.RUNNING, Phase.FINISHED) or call.incarnation not in slots:
            # ConnectError, since it may try again: its stream may not be open yet, or the run not recovered.
            raise ConnectError("this worker is not a member of the run yet")
        if now < self._back_by_s and len(slots) < self._were:
            raise ConnectError(f"{len(slots)} of the run's {self._were} workers are back: waiting for the others")
        # Like rounds (R11), averages wait only for members that contribute.
        giving = [
            m.incarnation for m in machine.members.workers() if m.contributes or m.incarnation == call.incarnation
        ]
        gathering = self._gatherings.enter(
            call.label,
            call.incarnation,
            call.size,
            call.dtype,
            present=giving,
            told=call.awaited if now < self._back_by_s + BACK_S else (),  # only after a recovery
            vectors=2 if call.settled else 1,
            wait_s=call.wait_s,
            at_least=call.at_least,
            now=now,
        )
        return gathering, slots[call.incarnation]

    @contextlib.contextmanager
    def _arriving(self, gathering: Gathering, call: AverageCall) -> Iterator[None]:
        try:
            yield
        finally:
            gathering.arrived(call.incarnation, 2 if call.settled else 1)

    async def _values(self, context: Context, call: AverageCall) -> Values:
        values = np.empty(call.size, np.dtype(call.dtype).newbyteorder("<"))
        room = memoryview(values.view(np.uint8))  # type: ignore[arg-type]
        filled = 0
        while filled < room.nbytes:
            chunk = await self._said(context, self._door.limits.stall_s)
            if not isinstance(chunk, bytes) or not 1 <= len(chunk) <= room.nbytes - filled:
                raise MalformedError(
                    f"the average {call.label!r}: {room.nbytes - filled} more bytes of values expected"
                )
            room[filled : filled + len(chunk)] = chunk
            filled += len(chunk)
        if not np.isfinite(values).all():
            raise NonFiniteError(f"the average {call.label!r}: NaN or infinity in the vector")
        return values

    async def _tell(self, context: Context, answer: Answer) -> None:
        await self._write(context, encode_head(answer.offered))
        for chunk in chunks(answer.values):
            await self._write(context, encode_answer_values(chunk))

    async def _write(self, context: Context, data: bytes) -> None:
        await self._door.taken(context, data)
        self.bytes_out += len(data)

    async def _said(self, context: Context, patience_s: float) -> AverageCall | bytes | Taken:
        """The next request of a call.

        Raises:
            MalformedError: it cannot be decoded, or the peer has ended its half of the stream.
            RefusedError: nothing arrived in time.
        """
        reading = asyncio.ensure_future(context.read())
        try:
            await asyncio.wait({reading}, timeout=patience_s)
        finally:
            if not reading.done():
                reading.cancel()
        if reading.cancelled() or not reading.done():
            raise stalled(patience_s)
        data = reading.result()
        if data is grpc.aio.EOF:
            raise MalformedError("a call for an average ended in the middle")
        self.bytes_in += len(data)
        return decode_request(data)
