"""The server's side of `Session.all_reduce`: a blocking mean of one tensor per worker, independent of the rounds.

A worker uploads its tensor on its Train stream and has at most one call at a time. The call belongs to the stream: if
the stream breaks, the call is dropped, and the worker sends it again on its next stream. Results are cached for workers
that reconnect or call late. Nothing is saved, so a restarted server knows no earlier result.

The server's event loop owns this state. Like the state machine, the module has no sockets and no clock.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median_high, median_low
from typing import Any

import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import LoscarError, MalformedMessageError, NonFiniteError, RejectedError
from loscar_core.protocol.allreduce import AllReduceChunk, AllReduceResult
from loscar_core.protocol.messages import RECONNECT_REASONS
from loscar_core.server.membership.member import Member
from loscar_core.server.membership.member_table import Departure
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.server.status import AllReduceStatus

MAX_MISSED_CALLS = 2
"""Number of all-reduces in a row that wait for a worker which does not call."""
RESTART_GRACE_S = 20.0
"""Time to wait for the workers of a recovered run; longer than a worker's pause between attempts to connect."""
RESULT_TTL_S = 120.0
MAX_CACHED_RESULTS = 256
MAX_CACHED_BYTES = 1 << 26
"""Memory for cached results other than the newest one."""
MAX_EXPIRED_LABELS = 4096
_BLOCK_VALUES = 1 << 18


def mean_of(tensors: Sequence[NDArray[Any]]) -> NDArray[Any]:
    """Return the mean of flat arrays in their dtype. They are summed in the given order, in float64."""
    mean = np.empty_like(tensors[0])
    for start in range(0, mean.size, _BLOCK_VALUES):
        block = slice(start, start + _BLOCK_VALUES)
        total = tensors[0][block].astype(np.float64)
        with np.errstate(over="ignore"):
            for tensor in tensors[1:]:
                total += tensor[block]
        mean[block] = total / len(tensors)
    return mean


@dataclass(frozen=True, slots=True)
class _Result:
    """The mean of a finished all-reduce.

    Attributes:
        call_ids: The calls whose tensors are in the mean, by incarnation.
        has_quorum: Whether at least half of the expected workers took part. Only then do other callers receive this
            result, so that a single worker with a short timeout cannot decide for the run.
    """

    label: str
    values: NDArray[Any]
    call_ids: dict[bytes, int]
    has_quorum: bool
    expires_s: float


@dataclass(slots=True)
class _Call:
    """One worker's call, from its first chunk until the last chunk of the reply is sent."""

    member: Member
    request: AllReduceChunk
    deadline_s: float
    data: bytearray = field(default_factory=bytearray)
    reply: _Result | LoscarError | None = None
    sent: int = 0

    @property
    def spec(self) -> tuple[int, str]:
        return self.request.size, self.request.dtype

    @property
    def is_uploaded(self) -> bool:
        return len(self.data) == self.request.total_bytes

    def finish(self, reply: _Result | LoscarError) -> None:
        """Set the reply and release the tensor. A result of another size or dtype becomes an error."""
        if isinstance(reply, _Result) and (reply.values.size, reply.values.dtype.name) != self.spec:
            reply = self.mismatch((reply.values.size, reply.values.dtype.name))
        self.reply = reply
        self.data = bytearray()

    def mismatch(self, expected: tuple[int, str]) -> MalformedMessageError:
        """Return the error for a tensor that differs from the other workers' in size or dtype."""
        theirs, ours = (f"{size} values of {dtype}" for size, dtype in (expected, self.spec))
        return MalformedMessageError(f"other workers sent {theirs}, this worker {ours}")


class AllReducer:
    """Collects the workers' tensors by label and returns their mean.

    Args:
        limit_bytes: Memory for all tensors and results together.
    """

    def __init__(self, machine: ServerStateMachine, limit_bytes: int) -> None:
        self._machine = machine
        self._limit_bytes = limit_bytes
        self._calls: dict[int, _Call] = {}  # By stream.
        self._expected: dict[str, set[bytes]] = {}  # The incarnations that each open label waits for.
        self._results: deque[_Result] = deque()
        self._expired_labels: deque[str] = deque(maxlen=MAX_EXPIRED_LABELS)
        self._missed_calls: Counter[bytes] = Counter()
        self._reconnect_deadlines: dict[bytes, float] = {}
        self._workers_before_restart = 0
        self._restart_deadline_s = -math.inf

    def on_chunk(self, member: Member, chunk: AllReduceChunk, now: float) -> bool:
        """Store a chunk of a member's tensor, and return whether it opened or completed the upload.

        Raises:
            MalformedMessageError: If the chunk breaks the protocol. Errors of the call itself are sent as its reply.
            NonFiniteError: If the chunk contains NaN or infinity.
        """
        chunk.validate()
        if chunk.offset == 0:
            self._open_call(member, chunk, now)
        call = self._calls.get(member.peer)
        if call is None or call.reply is not None:  # The reply did not need the rest of the tensor.
            return chunk.offset == 0
        if chunk.header() != call.request or chunk.offset != len(call.data):
            raise MalformedMessageError(
                f"all-reduce {call.request.label!r}: expected the chunk at byte {len(call.data)}"
            )
        call.data += chunk.values
        return chunk.offset == 0 or call.is_uploaded

    def on_departure(self, departure: Departure, now: float) -> None:
        """Let open all-reduces wait one worker timeout for a disconnected worker that may reconnect."""
        self._reconnect_deadlines.pop(departure.incarnation, None)
        if departure.reason in RECONNECT_REASONS and self._expected:
            self._reconnect_deadlines[departure.incarnation] = now + self._machine.limits.worker_timeout_s

    def on_recovery(self, num_workers: int, now: float) -> None:
        """Wait for the workers of a recovered run, since some of them may not have reconnected yet."""
        self._workers_before_restart = num_workers
        self._restart_deadline_s = now + RESTART_GRACE_S

    def poll(self, now: float) -> list[int]:
        """Finish the all-reduces that are complete or have timed out. Return the streams that have a reply to send."""
        members = self._machine.members.by_peer
        self._calls = {peer: call for peer, call in self._calls.items() if peer in members}
        self._reconnect_deadlines = {
            worker: deadline_s for worker, deadline_s in self._reconnect_deadlines.items() if deadline_s > now
        }
        alive = {member.incarnation for member in members.values()} | self._reconnect_deadlines.keys()
        self._missed_calls = Counter({worker: count for worker, count in self._missed_calls.items() if worker in alive})
        is_returning = now < self._restart_deadline_s and len(members) < self._workers_before_restart
        is_stable = self._machine.has_opened_round and not is_returning
        # Like a round, an all-reduce waits only for members that contribute (R11).
        active = {member.incarnation for member in members.values() if member.is_contributing}
        active -= {worker for worker, count in self._missed_calls.items() if count >= MAX_MISSED_CALLS}
        open_calls = self._open_calls()
        self._expected = {label: self._expected[label] & alive for label in open_calls if label in self._expected}
        for label, calls in open_calls.items():
            expected = self._expected.setdefault(label, set(active)) if is_stable else alive
            expected.update(call.member.incarnation for call in calls)
            uploaded = [call for call in calls if call.is_uploaded]
            if not uploaded:
                continue
            missing = expected - {call.member.incarnation for call in uploaded}
            # Medians keep a single worker's arguments from deciding for the others.
            has_enough = len(uploaded) >= median_low(call.request.at_least for call in uploaded)
            if (is_stable and has_enough and not missing) or now >= median_high(call.deadline_s for call in uploaded):
                self._reduce(label, calls, missing, now)
        self._evict(now)
        return [peer for peer, call in self._calls.items() if call.reply is not None]

    def next_chunk(self, peer: int, max_bytes: int) -> AllReduceResult | None:
        """Take the next chunk of the reply for a stream, or return None if there is nothing to send."""
        call = self._calls.get(peer)
        if call is None or call.reply is None:
            return None
        request, reply = call.request, call.reply
        if isinstance(reply, LoscarError):
            del self._calls[peer]
            error = f"{type(reply).__name__}: all-reduce {request.label!r}: {reply}"
            return AllReduceResult(request.call_id, error=error)
        offset = call.sent
        values = reply.values.view(np.uint8)[offset : offset + max_bytes].tobytes()
        call.sent += len(values)
        if call.sent == request.total_bytes:
            del self._calls[peer]
        included = call.member.incarnation in reply.call_ids
        return AllReduceResult(request.call_id, offset, values, len(reply.call_ids), included)

    def status(self) -> list[AllReduceStatus]:
        """Return the all-reduces that are waiting for tensors."""
        statuses = []
        for label, calls in self._open_calls().items():
            uploaded = {call.member.incarnation for call in calls if call.is_uploaded}
            missing = self._expected.get(label, set()) - uploaded
            statuses.append(AllReduceStatus(label=label, offered=len(uploaded), missing=len(missing)))
        return statuses

    def _open_calls(self) -> dict[str, list[_Call]]:
        """Return the all-reduce calls that have no reply yet, grouped by label and in slot order."""
        by_label: dict[str, list[_Call]] = {}
        for call in sorted(self._calls.values(), key=lambda call: call.member.slot):
            if call.reply is None:
                by_label.setdefault(call.request.label, []).append(call)
        return by_label

    def _open_call(self, member: Member, chunk: AllReduceChunk, now: float) -> None:
        """Replace the member's call by a new one, and reply at once if that does not need its tensor."""
        worker, label = member.incarnation, chunk.label
        call = self._calls[member.peer] = _Call(member, chunk.header(), now + chunk.timeout_s)
        self._missed_calls.pop(worker, None)
        result = next((r for r in self._results if r.label == label and (r.has_quorum or worker in r.call_ids)), None)
        num_workers = len(self._machine.members.by_peer)
        peers = [other for other in self._calls.values() if other.request.label == label and other.reply is None]
        [(usual_spec, votes)] = Counter(other.spec for other in peers).most_common(1)
        needed_bytes = chunk.total_bytes + max(chunk.total_bytes * num_workers, self._reserved_bytes())
        if result is not None and result.call_ids.get(worker, chunk.call_id) != chunk.call_id:
            call.finish(RejectedError("this worker has used the label already; use each label once"))
        elif needed_bytes > self._limit_bytes:
            call.finish(RejectedError(f"the server needs {needed_bytes} bytes, but its limit is {self._limit_bytes}"))
        elif result is not None:
            call.finish(result)
        elif label in self._expired_labels:
            call.finish(RejectedError("it has finished, and the server no longer has the result"))
        elif usual_spec != call.spec and 2 * votes > num_workers:
            call.finish(call.mismatch(usual_spec))

    def _reduce(self, label: str, calls: list[_Call], missing: set[bytes], now: float) -> None:
        """Average the uploaded tensors of the most common size and dtype, and reply to the calls."""
        self._expected.pop(label, None)
        uploaded = [call for call in calls if call.is_uploaded]
        (spec, votes), *other_specs = Counter(call.spec for call in uploaded).most_common(2)
        if other_specs and other_specs[0][1] == votes:  # After a tie, no size is the right one.
            for call in uploaded:
                call.finish(call.mismatch(other_specs[0][0] if call.spec == spec else spec))
            return
        included = [call for call in uploaded if call.spec == spec]
        mean = mean_of([np.frombuffer(call.data, call.request.dtype) for call in included])
        if not np.isfinite(mean).all():
            for call in uploaded:
                call.finish(NonFiniteError(f"the sum of {len(included)} tensors overflows {mean.dtype}"))
            return
        call_ids = {call.member.incarnation: call.request.call_id for call in included}
        result = _Result(label, mean, call_ids, len(included) >= len(missing), now + RESULT_TTL_S)
        self._results.append(result)
        if result.has_quorum:
            self._missed_calls.update(missing)
        for call in calls if result.has_quorum else uploaded:
            call.finish(result)

    def _reserved_bytes(self) -> int:
        """Return the memory of all calls: each holds either its tensor or its result."""
        return sum(call.request.total_bytes for call in self._calls.values() if not isinstance(call.reply, LoscarError))

    def _evict(self, now: float) -> None:
        """Drop the oldest cached results until the cache is within its limits."""
        cached_bytes = sum(result.values.nbytes for result in self._results)
        free_bytes = self._limit_bytes - self._reserved_bytes()
        while self._results:
            oldest = self._results[0]
            max_bytes = min(free_bytes, MAX_CACHED_BYTES + self._results[-1].values.nbytes)
            if now < oldest.expires_s and cached_bytes <= max_bytes and len(self._results) <= MAX_CACHED_RESULTS:
                return
            cached_bytes -= self._results.popleft().values.nbytes
            if oldest.has_quorum:
                self._expired_labels.append(oldest.label)
