"""Tests of `Session.all_reduce` against real servers, including broken connections and restarts."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

import grpc
import numpy as np
import pytest
import torch
from audited_workers import AuditedWorkers, SwitchableProxy
from processes import DEADLINE_S, Processes, Server, status_of, wait_until
from raw_client import RawStream
from session_engine import engine_of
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
from loscar_core.worker.state_machine import WorkerStateMachine

pytestmark = pytest.mark.timeout(120)
NAMES = ("w0", "w1", "w2")


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    executor = ThreadPoolExecutor(8)
    yield executor
    executor.shutdown(wait=False, cancel_futures=True)  # Closing a session releases its waiting callers.


def start_and_join(processes: Processes, crew: AuditedWorkers, *flags: str, names: Sequence[str] = NAMES) -> Server:
    server = processes.server(*crew.server_flags, "--min-workers", str(len(names)), *flags)
    crew.join(dict.fromkeys(names, server.address))
    return server


def all_reduce_concurrently(
    crew: AuditedWorkers, pool: ThreadPoolExecutor, tensors: dict[str, Tensor], **options: object
) -> list[Tensor]:
    """Call `all_reduce` on all given workers at once and return their results."""
    calls = [pool.submit(crew.sessions[name].all_reduce, tensor, **options) for name, tensor in tensors.items()]  # type: ignore[arg-type]
    return [call.result(DEADLINE_S) for call in calls]


def has_pending_calls(server: Server, count: int) -> Callable[[], bool]:
    return lambda: [a.offered for a in status_of(server.address).all_reduces] == [count]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_every_worker_gets_the_mean_with_the_input_shape_and_dtype(
    processes: Processes, crew: AuditedWorkers, pool: ThreadPoolExecutor, dtype: torch.dtype
) -> None:
    """The first tensor spans several chunks. The second call without a label starts a new all-reduce."""
    start_and_join(processes, crew)
    for shape in ((3, 200_001), ()):
        inputs = {name: torch.randn(shape, dtype=torch.float64).to(dtype) for name in NAMES}
        before = {name: tensor.clone() for name, tensor in inputs.items()}
        results = all_reduce_concurrently(crew, pool, inputs)
        mean = torch.stack([t.double() for t in inputs.values()]).mean(0).to(dtype)
        for result in results:
            assert (result.shape, result.dtype) == (mean.shape, dtype)
            torch.testing.assert_close(result, mean)
            assert torch.equal(result, results[0])
        assert all(torch.equal(inputs[name], before[name]) for name in NAMES)


def test_rounds_continue_after_all_reduce_and_the_audit_passes(
    processes: Processes, crew: AuditedWorkers, pool: ThreadPoolExecutor
) -> None:
    server = start_and_join(processes, crew)
    crew.train_until(lambda: status_of(server.address).round >= 3, "rounds advance")
    [first, *others] = all_reduce_concurrently(
        crew, pool, {name: torch.full((5,), float(i)) for i, name in enumerate(NAMES)}
    )
    assert torch.equal(first, torch.ones(5))
    assert all(torch.equal(first, other) for other in others)
    wait_until(lambda: not status_of(server.address).all_reduces, "the server drops the all-reduce")
    crew.wait_for_rounds(server)
    crew.end_and_audit(server)


def test_all_reduce_works_after_the_run_has_finished(
    processes: Processes, crew: AuditedWorkers, pool: ThreadPoolExecutor
) -> None:
    start_and_join(processes, crew, "--rounds", "2")
    crew.train_until(lambda: all(s.finished for s in crew.sessions.values()), "the run ends")
    results = all_reduce_concurrently(crew, pool, {name: torch.tensor(float(i)) for i, name in enumerate(NAMES)})
    assert [float(x) for x in results] == [1.0] * 3


def test_a_worker_that_leaves_is_not_waited_for(
    processes: Processes, crew: AuditedWorkers, pool: ThreadPoolExecutor
) -> None:
    server = start_and_join(processes, crew)
    calls = [pool.submit(crew.sessions[name].all_reduce, torch.tensor(v)) for name, v in (("w0", 1.0), ("w1", 2.0))]
    wait_until(has_pending_calls(server, 2), "two tensors have arrived")
    crew.sessions.pop("w2").close()
    assert [float(call.result(DEADLINE_S)) for call in calls] == [1.5, 1.5]


@pytest.mark.slow
def test_late_caller_gets_the_mean_of_the_others(
    processes: Processes, crew: AuditedWorkers, pool: ThreadPoolExecutor, caplog: pytest.LogCaptureFixture
) -> None:
    server = start_and_join(processes, crew)
    on_time = {name: torch.tensor(v) for name, v in (("w0", 1.0), ("w1", 2.0))}
    assert [float(x) for x in all_reduce_concurrently(crew, pool, on_time, label="early", timeout_s=4.0)] == [1.5, 1.5]
    with pytest.raises(RejectedError, match="'early': this worker has used the label already"):
        crew.sessions["w0"].all_reduce(torch.tensor(5.0), "early")
    assert float(crew.sessions["w2"].all_reduce(torch.tensor(100.0), "early")) == 1.5
    assert "all-reduce 'early': this worker called too late; using the mean of 2 others" in caplog.text
    with pytest.raises(RejectedError, match=r"'many': only 1 of at least 3 workers called within 0\.5 s"):
        crew.sessions["w0"].all_reduce(torch.tensor(1.0), "many", timeout_s=0.5, at_least=3)
    # One caller's `at_least` does not apply to the other callers.
    assert float(crew.sessions["w1"].all_reduce(torch.tensor(5.0), "many", timeout_s=0.5)) == 5.0
    assert "Traceback" not in server.err


def test_worker_that_joins_during_a_call_gets_the_mean_of_the_others(
    processes: Processes, crew: AuditedWorkers, pool: ThreadPoolExecutor
) -> None:
    server = start_and_join(processes, crew, names=("w0", "w1"))
    crew.train_until(lambda: status_of(server.address).round >= 2, "rounds advance")
    first = pool.submit(crew.sessions["w0"].all_reduce, torch.tensor(1.0), "epoch 1")
    wait_until(has_pending_calls(server, 1), "the first tensor has arrived")
    crew.join({"late": server.address})
    assert float(crew.sessions["w1"].all_reduce(torch.tensor(3.0), "epoch 1")) == 2.0
    assert float(first.result(DEADLINE_S)) == 2.0
    wait_until(lambda: not status_of(server.address).all_reduces, "all expected workers have the result")
    assert float(crew.sessions["late"].all_reduce(torch.tensor(100.0), "epoch 1")) == 2.0


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "paused"])
def test_all_reduce_survives_a_server_restart(
    processes: Processes, crew: AuditedWorkers, pool: ThreadPoolExecutor, number: signal.Signals
) -> None:
    """Two workers are waiting when the server exits. The new server has no checkpoint and waits for the third."""
    first = start_and_join(processes, crew)
    crew.train_until(lambda: status_of(first.address).round >= 2, "rounds advance")
    values = {"w0": 1.0, "w1": 2.0, "w2": 6.0}
    calls = [pool.submit(crew.sessions[name].all_reduce, torch.tensor(values[name])) for name in ("w0", "w1")]
    wait_until(has_pending_calls(first, 2), "two tensors have arrived")
    first.signal(number)
    first.wait()
    assert not any(call.done() for call in calls)
    second = processes.server(*crew.server_flags, listen=first.address)
    wait_until(has_pending_calls(second, 2), "both workers have resent their tensors")
    assert not any(call.done() for call in calls)
    last = crew.sessions["w2"].all_reduce(torch.tensor(values["w2"]))
    assert [float(call.result(DEADLINE_S)) for call in calls] == [3.0, 3.0]
    assert float(last) == 3.0
    assert "Traceback" not in second.err


def test_worker_that_reconnects_during_a_call_gets_the_same_mean(
    processes: Processes, crew: AuditedWorkers, pool: ThreadPoolExecutor
) -> None:
    server = processes.server(*crew.server_flags, "--min-workers", "3")
    with closing(SwitchableProxy(server.address)) as gate:
        crew.join({"w0": server.address, "w1": server.address, "w2": gate.address})
        values = {name: torch.randn(600_000) for name in NAMES}
        calls = [pool.submit(crew.sessions["w2"].all_reduce, values["w2"])]
        wait_until(has_pending_calls(server, 1), "the first tensor has arrived")
        gate.disable()
        wait_until(lambda: not status_of(server.address).all_reduces, "the call has ended with its stream")
        gate.enable()
        wait_until(has_pending_calls(server, 1), "w2 has resent its tensor")
        calls += [pool.submit(crew.sessions["w0"].all_reduce, values["w0"])]
        wait_until(has_pending_calls(server, 2), "two tensors have arrived")
        gate.disable()
        wait_until(has_pending_calls(server, 1), "the connection has broken again")
        calls += [pool.submit(crew.sessions["w1"].all_reduce, values["w1"])]
        wait_until(has_pending_calls(server, 2), "the others wait for w2")
        gate.enable()
        means = [call.result(DEADLINE_S) for call in calls]
        torch.testing.assert_close(means[0], torch.stack(list(values.values())).mean(0))
        assert all(torch.equal(mean, means[0]) for mean in means)


def test_invalid_arguments_are_rejected_before_anything_is_sent(processes: Processes, crew: AuditedWorkers) -> None:
    server = start_and_join(processes, crew, names=("w0",))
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


def test_tensor_of_another_size_is_rejected_without_affecting_the_others(
    processes: Processes, crew: AuditedWorkers, pool: ThreadPoolExecutor
) -> None:
    server = start_and_join(processes, crew)
    calls = [pool.submit(crew.sessions[name].all_reduce, torch.ones(3)) for name in ("w0", "w1")]
    wait_until(has_pending_calls(server, 2), "two tensors have arrived")
    with pytest.raises(
        MalformedMessageError, match="'#1': other workers sent 3 values of float32, this worker 4 values"
    ):
        crew.sessions["w2"].all_reduce(torch.ones(4))
    assert torch.equal(crew.sessions["w2"].all_reduce(torch.full((3,), 4.0), "#1"), torch.full((3,), 2.0))
    assert all(torch.equal(call.result(DEADLINE_S), torch.full((3,), 2.0)) for call in calls)


def test_tensor_above_the_server_limit_is_rejected(processes: Processes, crew: AuditedWorkers) -> None:
    start_and_join(processes, crew, "--max-all-reduce", "1000", names=("w0",))
    session = crew.sessions["w0"]
    assert torch.equal(session.all_reduce(torch.ones(125)), torch.ones(125))
    with pytest.raises(RejectedError, match="needs 1008 bytes, but its limit is 1000"):
        session.all_reduce(torch.ones(126))


def test_pending_call_fails_when_the_session_is_replaced(
    processes: Processes, crew: AuditedWorkers, pool: ThreadPoolExecutor
) -> None:
    server = start_and_join(processes, crew)
    pending: Future[Tensor] = pool.submit(crew.sessions["w0"].all_reduce, torch.ones(1))
    wait_until(has_pending_calls(server, 1), "the first tensor has arrived")
    old = engine_of(crew.sessions["w0"])
    vectors = old.replica.vector, old.replica.buffers
    successor = WorkerStateMachine("w0", old.membership.incarnation[:-4] + bytes(4), old.layout, *vectors)
    with grpc.insecure_channel(server.address) as channel, RawStream(channel) as stream:
        stream.send(successor.make_hello())  # Imitate a process that resumes from the worker's checkpoint.
        with pytest.raises(LoscarError):
            pending.result(DEADLINE_S)


def test_failed_call_uses_up_its_label_so_that_later_calls_match(
    processes: Processes, crew: AuditedWorkers, pool: ThreadPoolExecutor
) -> None:
    start_and_join(processes, crew, names=("w0", "w1"))
    with pytest.raises(NonFiniteError):
        crew.sessions["w0"].all_reduce(torch.tensor(float("inf")))
    assert float(crew.sessions["w1"].all_reduce(torch.tensor(7.0), timeout_s=0.5)) == 7.0
    results = all_reduce_concurrently(crew, pool, {"w0": torch.tensor(1.0), "w1": torch.tensor(3.0)})
    assert [float(x) for x in results] == [2.0, 2.0]


@pytest.mark.parametrize("method", ["interrupt", "close"])
def test_interrupt_and_close_release_a_waiting_caller(
    processes: Processes, crew: AuditedWorkers, pool: ThreadPoolExecutor, method: str
) -> None:
    server = start_and_join(processes, crew)
    pending = pool.submit(crew.sessions["w0"].all_reduce, torch.ones(1))
    wait_until(has_pending_calls(server, 1), "the first tensor has arrived")
    getattr(crew.sessions["w0"], method)()
    with pytest.raises(InterruptedRunError if method == "interrupt" else SessionFailedError):
        pending.result(DEADLINE_S)


def test_invalid_chunks_end_the_stream_and_hold_no_memory(processes: Processes, crew: AuditedWorkers) -> None:
    server = start_and_join(processes, crew, names=("w0",))
    engine = engine_of(crew.sessions["w0"])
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
            vectors = engine.replica.vector, engine.replica.buffers
            other = WorkerStateMachine(f"bad{number}", bytes([number + 1]) * 16, engine.layout, *vectors)
            with RawStream(channel) as stream:
                for message in (other.make_hello(), *chunks):
                    stream.send(message)
                assert stream.status()[1].startswith(reason)
    wait_until(lambda: not status_of(server.address).all_reduces, "the calls are dropped")
    assert "Traceback" not in server.err
