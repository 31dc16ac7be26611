"""Tests of `Session.all_reduce` against real servers, including broken connections and restarts."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest
import torch
from audited_workers import Crew, Gate, crew_in
from processes import DEADLINE_S, Processes, Server, status_of, wait_until
from raw_client import RawStream
from torch import Tensor

from loscar_core.errors import (
    ConfigError,
    InterruptedRunError,
    LoscarError,
    MalformedMessageError,
    NonFiniteError,
    RejectedError,
    SessionFailedError,
)
from loscar_core.protocol.allreduce import AllReduceChunk
from loscar_core.protocol.identity import make_incarnation
from loscar_core.worker.machine import WorkerEngine

pytestmark = pytest.mark.timeout(120)
NAMES = ("w0", "w1", "w2")


@pytest.fixture
def crew(tmp_path: Path) -> Iterator[Crew]:
    with crew_in(tmp_path) as found:
        yield found


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    found = ThreadPoolExecutor(8)
    yield found
    found.shutdown(wait=False, cancel_futures=True)  # who waits for an average is freed by the session's end


def joined(processes: Processes, crew: Crew, *flags: str, names: Sequence[str] = NAMES) -> Server:
    server = processes.server(*crew.flags, "--min-workers", str(len(names)), *flags)
    crew.join(dict.fromkeys(names, server.address))
    return server


def together(crew: Crew, pool: ThreadPoolExecutor, tensors: dict[str, Tensor], **options: object) -> list[Tensor]:
    """What each worker gets when all of them call at once."""
    calls = [pool.submit(crew.sessions[name].all_reduce, tensor, **options) for name, tensor in tensors.items()]  # type: ignore[arg-type]
    return [call.result(DEADLINE_S) for call in calls]


def offered(server: Server, count: int) -> Callable[[], bool]:
    return lambda: [a.offered for a in status_of(server.address).all_reduces] == [count]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_everybody_gets_the_mean_in_the_tensors_own_form(
    processes: Processes, crew: Crew, pool: ThreadPoolExecutor, dtype: torch.dtype
) -> None:
    """More than one message's worth of values; the second call without a label is another average."""
    joined(processes, crew)
    for shape in ((3, 200_001), ()):
        given = {name: torch.randn(shape, dtype=torch.float64).to(dtype) for name in NAMES}
        before = {name: tensor.clone() for name, tensor in given.items()}
        got = together(crew, pool, given)
        mean = torch.stack([t.double() for t in given.values()]).mean(0).to(dtype)
        for result in got:
            assert (result.shape, result.dtype) == (mean.shape, dtype)
            torch.testing.assert_close(result, mean)
            assert torch.equal(result, got[0])
        assert all(torch.equal(given[name], before[name]) for name in NAMES)


def test_rounds_go_on_afterwards_and_the_books_balance(
    processes: Processes, crew: Crew, pool: ThreadPoolExecutor
) -> None:
    server = joined(processes, crew)
    crew.train_until(lambda: status_of(server.address).round >= 3, "rounds go on")
    [first, *others] = together(crew, pool, {name: torch.full((5,), float(i)) for i, name in enumerate(NAMES)})
    assert torch.equal(first, torch.ones(5))
    assert all(torch.equal(first, other) for other in others)
    wait_until(lambda: not status_of(server.address).all_reduces, "the average is forgotten")
    goal = status_of(server.address).round + 3
    crew.train_until(lambda: status_of(server.address).round >= goal, "rounds go on")
    server.end_run()
    found = crew.audited()
    assert found.failures == []
    assert server.wait() == 0
    assert "Traceback" not in server.err


def test_it_is_still_possible_when_the_run_is_over(processes: Processes, crew: Crew, pool: ThreadPoolExecutor) -> None:
    joined(processes, crew, "--rounds", "2")
    crew.train_until(lambda: all(s.finished for s in crew.sessions.values()), "the run ends")
    got = together(crew, pool, {name: torch.tensor(float(i)) for i, name in enumerate(NAMES)})
    assert [float(x) for x in got] == [1.0] * 3


def test_a_worker_that_leaves_is_not_waited_for(processes: Processes, crew: Crew, pool: ThreadPoolExecutor) -> None:
    server = joined(processes, crew)
    calls = [pool.submit(crew.sessions[name].all_reduce, torch.tensor(v)) for name, v in (("w0", 1.0), ("w1", 2.0))]
    wait_until(offered(server, 2), "two vectors are there")
    crew.sessions.pop("w2").close()
    assert [float(call.result(DEADLINE_S)) for call in calls] == [1.5, 1.5]


@pytest.mark.slow
def test_who_does_not_come_in_time_gets_the_others_average(
    processes: Processes, crew: Crew, pool: ThreadPoolExecutor, caplog: pytest.LogCaptureFixture
) -> None:
    server = joined(processes, crew)
    on_time = {name: torch.tensor(v) for name, v in (("w0", 1.0), ("w1", 2.0))}
    assert [float(x) for x in together(crew, pool, on_time, label="early", timeout_s=4.0)] == [1.5, 1.5]
    assert float(crew.sessions["w2"].all_reduce(torch.tensor(100.0), "early")) == 1.5
    assert "all-reduce 'early': this worker called too late; using the mean of 2 others" in caplog.text
    with pytest.raises(RejectedError, match=r"'many': only 1 of at least 3 workers called within 0\.5 s"):
        crew.sessions["w0"].all_reduce(torch.tensor(1.0), "many", timeout_s=0.5, at_least=3)
    # What one of three wants does not bind the others.
    assert float(crew.sessions["w1"].all_reduce(torch.tensor(5.0), "many", timeout_s=0.5)) == 5.0
    assert "Traceback" not in server.err


def test_a_worker_that_joins_meanwhile_gets_the_others_average(
    processes: Processes, crew: Crew, pool: ThreadPoolExecutor
) -> None:
    server = joined(processes, crew, names=("w0", "w1"))
    crew.train_until(lambda: status_of(server.address).round >= 2, "rounds go on")
    first = pool.submit(crew.sessions["w0"].all_reduce, torch.tensor(1.0), "epoch 1")
    wait_until(offered(server, 1), "its vector is there")
    crew.join({"late": server.address})
    assert float(crew.sessions["w1"].all_reduce(torch.tensor(3.0), "epoch 1")) == 2.0
    assert float(first.result(DEADLINE_S)) == 2.0
    wait_until(lambda: not status_of(server.address).all_reduces, "all have it that were waited for")
    assert float(crew.sessions["late"].all_reduce(torch.tensor(100.0), "epoch 1")) == 2.0


@pytest.mark.slow
@pytest.mark.parametrize(("size", "options"), [(8, {"timeout_s": 0.01}), (8, {"at_least": 1 << 30}), (9, {})], ids=str)
def test_the_first_call_does_not_decide_for_the_others(
    processes: Processes, crew: Crew, pool: ThreadPoolExecutor, size: int, options: dict[str, Any]
) -> None:
    """A member with the token calls before the others, under the label that comes next."""
    server = joined(processes, crew, names=(*NAMES, "bad"))
    bad = pool.submit(crew.sessions["bad"].all_reduce, torch.full((size,), 2.0), **options)
    if "timeout_s" in options:
        bad.result(DEADLINE_S)
    else:
        wait_until(offered(server, 1), "its vector is there")
    got = together(crew, pool, {name: torch.full((8,), float(i + 1)) for i, name in enumerate(NAMES)}, timeout_s=5.0)
    assert all(torch.equal(mean, torch.full((8,), 2.0)) for mean in got)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "paused"])
def test_a_server_that_ends_while_vectors_are_gathered_changes_nothing(
    processes: Processes, crew: Crew, pool: ThreadPoolExecutor, number: signal.Signals
) -> None:
    """Two have offered and wait when it goes; its successor, without a disk, waits for the third as well."""
    first = joined(processes, crew)
    crew.train_until(lambda: status_of(first.address).round >= 2, "rounds go on")
    values = {"w0": 1.0, "w1": 2.0, "w2": 6.0}
    calls = [pool.submit(crew.sessions[name].all_reduce, torch.tensor(values[name])) for name in ("w0", "w1")]
    wait_until(offered(first, 2), "two vectors are there")
    first.signal(number)
    first.wait()
    assert not any(call.done() for call in calls)
    second = processes.server(*crew.flags, listen=first.address)
    wait_until(offered(second, 2), "both have offered again")
    assert not any(call.done() for call in calls)
    last = crew.sessions["w2"].all_reduce(torch.tensor(values["w2"]))
    assert [float(call.result(DEADLINE_S)) for call in calls] == [3.0, 3.0]
    assert float(last) == 3.0
    assert "Traceback" not in second.err


def test_worker_that_reconnects_during_a_call_gets_the_same_mean(
    processes: Processes, crew: Crew, pool: ThreadPoolExecutor
) -> None:
    server = processes.server(*crew.flags, "--min-workers", "3")
    gate = Gate(server.address)
    try:
        crew.join({"w0": server.address, "w1": server.address, "w2": gate.address})
        values = {name: torch.randn(600_000) for name in NAMES}
        calls = [pool.submit(crew.sessions["w2"].all_reduce, values["w2"])]
        wait_until(offered(server, 1), "its vector is there")
        gate.shut()
        wait_until(lambda: not status_of(server.address).all_reduces, "the call has ended with its stream")
        gate.open()
        wait_until(offered(server, 1), "it has sent its vector again")
        calls += [pool.submit(crew.sessions["w0"].all_reduce, values["w0"])]
        wait_until(offered(server, 2), "two vectors are there")
        gate.shut()
        wait_until(offered(server, 1), "the connection has broken again")
        calls += [pool.submit(crew.sessions["w1"].all_reduce, values["w1"])]
        wait_until(offered(server, 2), "the others wait for it")
        gate.open()
        means = [call.result(DEADLINE_S) for call in calls]
        torch.testing.assert_close(means[0], torch.stack(list(values.values())).mean(0))
        assert all(torch.equal(mean, means[0]) for mean in means)
    finally:
        gate.close()


def test_what_makes_no_sense_is_refused_before_anything_is_sent(processes: Processes, crew: Crew) -> None:
    server = joined(processes, crew, names=("w0",))
    session = crew.sessions["w0"]
    for error, message, call in (
        (ConfigError, "needs a floating-point tensor", lambda: session.all_reduce(torch.arange(3))),
        (NonFiniteError, "NaN or infinity", lambda: session.all_reduce(torch.tensor([1.0, float("nan")]))),
        (ConfigError, "out of range", lambda: session.all_reduce(torch.ones(1), timeout_s=0.0)),
        (ConfigError, "out of range", lambda: session.all_reduce(torch.ones(1), at_least=0)),
        (ConfigError, "out of range", lambda: session.all_reduce(torch.ones(1), at_least=1 << 31)),
        (ConfigError, "1 to 200 printable", lambda: session.all_reduce(torch.ones(1), "a\n")),
        (ConfigError, "up to 86400 s", lambda: session.all_reduce(torch.ones(1), timeout_s=1e6)),
    ):
        with pytest.raises(error, match=message):
            call()
    assert session.all_reduce(torch.empty(0, 3)).shape == (0, 3)
    assert not status_of(server.address).rejection_counts
    session.close()
    with pytest.raises(SessionFailedError, match="after the session was closed"):
        session.all_reduce(torch.ones(1))


def test_another_size_is_refused_and_the_others_have_theirs(
    processes: Processes, crew: Crew, pool: ThreadPoolExecutor
) -> None:
    server = joined(processes, crew)
    calls = [pool.submit(crew.sessions[name].all_reduce, torch.ones(3)) for name in ("w0", "w1")]
    wait_until(offered(server, 2), "two vectors are there")
    with pytest.raises(
        MalformedMessageError, match="'#1': other workers sent 3 values of float32, this worker 4 values"
    ):
        crew.sessions["w2"].all_reduce(torch.ones(4))
    assert torch.equal(crew.sessions["w2"].all_reduce(torch.full((3,), 4.0), "#1"), torch.full((3,), 2.0))
    assert all(torch.equal(call.result(DEADLINE_S), torch.full((3,), 2.0)) for call in calls)


def test_a_server_without_room_says_so(processes: Processes, crew: Crew) -> None:
    joined(processes, crew, "--max-all-reduce", "1000", names=("w0",))
    session = crew.sessions["w0"]
    assert torch.equal(session.all_reduce(torch.ones(125)), torch.ones(125))
    with pytest.raises(RejectedError, match="needs 1008 bytes, but its limit is 1000"):
        session.all_reduce(torch.ones(126))


def test_a_session_that_ends_does_not_leave_its_caller_waiting(
    processes: Processes, crew: Crew, pool: ThreadPoolExecutor
) -> None:
    server = joined(processes, crew)
    coming: Future[Tensor] = pool.submit(crew.sessions["w0"].all_reduce, torch.ones(1))
    wait_until(offered(server, 1), "its vector is there")
    old = crew.sessions["w0"]._engine
    vectors = old.anchor.vector, old.anchor.buffers
    heir = WorkerEngine("w0", make_incarnation(old.secret, bytes(16)), old.layout, *vectors, secret=old.secret)
    with grpc.insecure_channel(server.address) as channel, RawStream(channel) as stream:
        stream.send(heir.make_hello())  # as a process that goes on from its saved state
        with pytest.raises(LoscarError):
            coming.result(DEADLINE_S)


def test_a_call_that_fails_counts_so_that_the_next_ones_go_together(
    processes: Processes, crew: Crew, pool: ThreadPoolExecutor
) -> None:
    joined(processes, crew, names=("w0", "w1"))
    with pytest.raises(NonFiniteError):
        crew.sessions["w0"].all_reduce(torch.tensor(float("inf")))
    assert float(crew.sessions["w1"].all_reduce(torch.tensor(7.0), timeout_s=0.5)) == 7.0
    got = together(crew, pool, {"w0": torch.tensor(1.0), "w1": torch.tensor(3.0)})
    assert [float(x) for x in got] == [2.0, 2.0]


@pytest.mark.parametrize("how", ["interrupt", "close"])
def test_who_waits_is_freed_by_its_own_session(
    processes: Processes, crew: Crew, pool: ThreadPoolExecutor, how: str
) -> None:
    server = joined(processes, crew)
    coming = pool.submit(crew.sessions["w0"].all_reduce, torch.ones(1))
    wait_until(offered(server, 1), "its vector is there")
    getattr(crew.sessions["w0"], how)()
    with pytest.raises(InterruptedRunError if how == "interrupt" else SessionFailedError):
        coming.result(DEADLINE_S)


@pytest.mark.slow
def test_a_label_is_not_used_twice(processes: Processes, crew: Crew, pool: ThreadPoolExecutor) -> None:
    joined(processes, crew)
    on_time = {name: torch.tensor(v) for name, v in (("w0", 1.0), ("w1", 2.0))}
    together(crew, pool, on_time, label="epoch", timeout_s=4.0)
    with pytest.raises(RejectedError, match="'epoch': this worker has used the label already"):
        crew.sessions["w0"].all_reduce(torch.tensor(5.0), "epoch")


def test_invalid_chunks_end_the_stream_and_hold_no_memory(processes: Processes, crew: Crew) -> None:
    server = joined(processes, crew, names=("w0",))
    engine = crew.sessions["w0"]._engine
    first = AllReduceChunk(1, "x", 4, "float32", 30.0, values=bytes(8))
    cases = (
        ([replace(first, label="")], "MalformedMessageError: an all-reduce label must have"),
        ([replace(first, size=0)], "MalformedMessageError: all-reduce 'x': expected float32 or float64 values, got 0"),
        ([replace(first, dtype="int8")], "MalformedMessageError: all-reduce 'x': expected float32 or float64 values"),
        ([replace(first, timeout_s=float("nan"))], "MalformedMessageError: timeout_s must be between"),
        ([replace(first, values=bytes(7))], "MalformedMessageError: all-reduce 'x': 7 bytes at offset 0 do not fit"),
        ([replace(first, values=bytes(20))], "MalformedMessageError: all-reduce 'x': 20 bytes at offset 0 do not fit"),
        ([first, replace(first, offset=4)], "MalformedMessageError: all-reduce 'x': expected the chunk at byte 8"),
        (
            [first, replace(first, offset=8, size=9)],
            "MalformedMessageError: all-reduce 'x': expected the chunk at byte 8",
        ),
        ([replace(first, values=np.float32("nan").tobytes())], "NonFiniteError: all-reduce 'x': the tensor contains"),
    )
    with grpc.insecure_channel(server.address) as channel:
        with RawStream(channel) as stream:
            stream.send(first)
            assert "must be a hello" in stream.status()[1]
        for number, (chunks, reason) in enumerate(cases):
            vectors = engine.anchor.vector, engine.anchor.buffers
            other = WorkerEngine(f"bad{number}", bytes([number + 1]) * 16, engine.layout, *vectors)
            with RawStream(channel) as stream:
                for message in (other.make_hello(), *chunks):
                    stream.send(message)
                assert stream.status()[1].startswith(reason)
    wait_until(lambda: not status_of(server.address).all_reduces, "the calls are dropped")
    assert "Traceback" not in server.err
