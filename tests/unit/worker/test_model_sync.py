"""Tests of `ModelSync` with real models and a `ServerStateMachine`, without threads, sockets or real time."""

from __future__ import annotations

import tracemalloc
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from torch import nn

from loscar._sync import communicator
from loscar._sync.communicator import make_status
from loscar._sync.model_sync import MIN_MERGE_TIME_BUDGET_S, SyncScheduleOverrides
from loscar._sync.server_group import make_shard_report
from loscar._sync.training_stats import TrainingStats
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar.round_record import RoundRecord
from loscar.simulation import SimulatedSync
from loscar_core.array_pool import ArrayPool
from loscar_core.compression.dtypes import WireDtype
from loscar_core.methods import MergeInput
from loscar_core.methods.base import Merge
from loscar_core.methods.loscar_sgd import LoscarSgd
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import StopRun, WorkerMessage
from loscar_core.protocol.shard import Shard
from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.encodings import Encoding
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import CloseStream, SendToPeers
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.system.memory import allocate_in_temp_file_or_warn
from loscar_core.worker.state_machine import WorkerStateMachine
from tests.harness.protocol.small_sizes import SMALL

RUN_ID = b"r" * 16


STEP_SIZE = 2.0**-7
"""Distance from 1 to the next larger bfloat16 value."""


class Worker(SimulatedSync):
    """A worker whose model has one row of ones for each dtype.

    Attributes:
        trained_slice: The coordinates of each row to which a step adds `STEP_SIZE`.
        total_change: Sum of the changes that this worker's steps made to its model.
        records: Records of the merged rounds.
    """

    def __init__(
        self,
        name: str,
        size: int,
        dtypes: Sequence[torch.dtype],
        send: Callable[[WorkerMessage], None],
        call_later: Callable[[float, Callable[[], None]], None],
        clock: Callable[[], float],
        sizes: TransferSizes,
    ) -> None:
        self.model = nn.ParameterList(torch.ones(size, dtype=dtype) for dtype in dtypes)
        self.trained_slice = slice(0, 0)
        self.total_change = np.zeros(size * len(dtypes))
        view = FlatModel(self.model, sizes=sizes)
        state = view.layout, view.read_parameters(), view.read_buffers()
        engine = WorkerStateMachine(
            name,
            name.encode().ljust(16, b"."),
            *state,
            sizes=sizes,
            array_pool=ArrayPool(allocate_in_temp_file_or_warn),
        )
        overrides = SyncScheduleOverrides(sync_interval_s=1.0)
        self.records: list[RoundRecord] = []
        super().__init__(
            view, engine, send, overrides, clock=clock, call_later=call_later, on_round=self.records.append
        )

    def train(self) -> None:
        before = self.flat_model.read_values().astype(np.float64)
        with torch.no_grad():
            for row in self.model:
                row[self.trained_slice] += STEP_SIZE
        self.total_change += self.flat_model.read_values() - before
        self.record_step()


class InMemoryCluster:
    """A run whose messages all arrive when `deliver` is called.

    Timers fire at the next call of `deliver`. If `tick_s` is set, each reading of the clock advances it by that
    much, and timers fire when they are due.
    """

    def __init__(
        self,
        num_workers: int,
        *,
        size: int = 40,
        dtypes: Sequence[torch.dtype] = (torch.float32,),
        tick_s: float = 0.0,
        sizes: TransferSizes = TransferSizes(),
        **config: Any,
    ) -> None:
        self.now_s, self.tick_s = 0.0, tick_s
        self.config = RunConfig(
            **(
                {"seed": 5, "local_steps": 1, "selection": SelectionKind.SWEEP, "aggregation": Aggregation.MEAN}
                | config
            )
        )
        self.limits = ServerLimits(
            min_workers=num_workers,
            start_delay_s=0.0,
            worker_timeout_s=1e6,
            round_timeout_s=1e6,
            recovery_timeout_s=1e6,
            sizes=sizes,
        )
        # In some tests, only one worker trains, the others send rounding errors, and no worker reports a loss.
        self.limits = replace(self.limits, divergence_factor=np.inf)
        self.to_server: deque[tuple[int, WorkerMessage]] = deque()
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self.workers = [
            Worker(f"w{i}", size, dtypes, partial(self.send, i), self.call_later, self.clock, sizes)
            for i in range(num_workers)
        ]
        self.start_server()

    def clock(self) -> float:
        self.now_s += self.tick_s
        return self.now_s

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        self.timers.append((self.now_s + seconds if self.tick_s else 0.0, callback))

    def send(self, peer: int, message: WorkerMessage) -> None:
        self.to_server.append((peer, message))

    def start_server(self) -> None:
        """Start a new server and connect all workers to it."""
        self.to_server.clear()
        self.machine = ServerStateMachine(self.config, self.limits, RUN_ID, 0.0)
        for peer, worker in enumerate(self.workers):
            worker.on_disconnect()
            self.to_server.append((peer, worker.engine.make_hello()))

    def step(self, worker: Worker) -> None:
        """Take an optimizer step if the worker may train, and deliver the resulting messages."""
        if worker.advance_until_trainable():
            worker.train()
            worker.advance_until_trainable()
        self.deliver()

    def finish(self) -> None:
        """Let the workers take turns until all have finished."""
        for _ in range(1500):
            if all(worker.finished for worker in self.workers):
                return
            for worker in self.workers:
                self.step(worker)
        raise AssertionError("the run does not end")

    def deliver(self) -> None:
        waiting, self.timers = self.timers, []
        for due_s, callback in waiting:
            if due_s <= self.now_s:
                callback()
            else:
                self.timers.append((due_s, callback))
        while self.to_server:
            peer, message = self.to_server.popleft()
            for effect in [*self.machine.on_message(peer, message, 0.0), *self.machine.on_outbox_empty(peer, 0.0)]:
                assert not isinstance(effect, CloseStream), effect
                for to in effect.peers if isinstance(effect, SendToPeers) else ():
                    self.workers[to].receive(effect.message)
        for worker in self.workers:
            worker.has_joined or worker.try_join()


def test_captured_values_are_not_used_for_the_same_round_with_another_plan() -> None:
    """A new server makes the open round final while the values for a sparse round are in flight."""
    bench = InMemoryCluster(1, density=0.2)
    (worker,) = bench.workers
    bench.deliver()
    while worker.engine.replica.position.round < 2:
        bench.step(worker)
    in_flight: list[Any] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(worker.communicator, "_call_soon", in_flight.append)
        while not in_flight:
            bench.step(worker)
        bench.start_server()
        bench.to_server.append((0, StopRun("enough")))
        bench.deliver()
    for callback in in_flight:
        callback()
    for _ in range(9):
        bench.step(worker)
    assert worker.finished
    assert worker.engine.contribution_log.record is None


def run_with_server_crash(bench: InMemoryCluster) -> None:
    """Complete a run in which each worker trains its own coordinates and the server crashes once."""
    for i, worker in enumerate(bench.workers):
        worker.trained_slice = slice(10 * i, 10 * i + 10)
    bench.deliver()
    for worker in bench.workers * 40:
        bench.step(worker)
    bench.start_server()
    bench.finish()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("density", "local_steps"),
    [(0.3, None), *(pytest.param(*case, marks=pytest.mark.slow) for case in ((1.0, None), (1.0, 3), (0.3, 3)))],
)
def test_models_of_every_dtype_end_with_the_mean_progress(density: float, local_steps: int | None) -> None:
    """Steps are as small as bfloat16 allows, and their averages are smaller. The server crashes once."""
    dtypes = torch.float32, torch.bfloat16, torch.float16, torch.float64
    rounds = 60 if local_steps else 300  # Without a fixed step count, rounds follow each other faster.
    bench = InMemoryCluster(4, dtypes=dtypes, density=density, local_steps=local_steps, rounds=rounds)
    run_with_server_crash(bench)
    learned = np.mean([worker.total_change for worker in bench.workers], axis=0)
    assert learned.min() > 10 * STEP_SIZE
    for worker in bench.workers:
        np.testing.assert_allclose(worker.flat_model.read_values(), 1 + learned, atol=STEP_SIZE / 2)


def test_only_shard_0_is_notified_that_a_worker_is_draining() -> None:
    """Another shard would end its run on its own, possibly while a returning worker still trains at shard 0."""
    view, training = FlatModel(nn.Linear(2, 2)), TrainingStats(lambda: 0.0)
    training.draining = True
    for index in (0, 1):
        shard = Shard(index, 2)
        engine = WorkerStateMachine(
            "w", bytes(16), view.layout, view.read_parameters(), view.read_buffers(), shard=shard
        )
        assert make_shard_report(shard, training, make_status(engine), (0, 1)).done == (index == 0)


@pytest.mark.extended
def test_rounds_do_not_wait_for_a_slow_step() -> None:
    """One worker's step lasts as long as sixty steps of the others. It contributes to all rounds in the meantime."""
    bench = InMemoryCluster(3, density=0.25, local_steps=None, rounds=400, wire_dtype=WireDtype.FLOAT32)
    *quick, slow = bench.workers
    for i, worker in enumerate(bench.workers):
        worker.trained_slice = slice(10 * i, 10 * i + 10)
    bench.deliver()
    for _ in range(3):
        for worker in bench.workers:
            bench.step(worker)
    rounds, steps = bench.machine.handler.aggregator.replica.position.round, slow.stats.steps
    for _ in range(60):
        for worker in quick:
            bench.step(worker)
    assert bench.machine.handler.aggregator.replica.position.round > rounds + 30
    assert slow.stats.steps == steps
    assert slow.engine.contribution_log.sent >= quick[0].engine.contribution_log.sent - 1
    assert len([waiting for waiting in slow.mailbox.updates if waiting.selection.size]) <= 4, "more than a sweep"
    assert slow.communicator._is_prefetching
    assert not any(copies.values for copies in slow.communicator._prefetcher.used_values.values()), (
        "values were kept after their contribution"
    )
    bench.finish()
    assert max(record.overlap_steps for record in slow.records) <= 2
    learned = np.mean([worker.total_change for worker in bench.workers], axis=0)
    for worker in bench.workers:
        np.testing.assert_allclose(worker.flat_model.read_values(), 1 + learned, atol=1e-5)


@pytest.mark.parametrize("extra_steps", [0, 1, 2])
def test_worker_that_drains_while_a_round_waits_for_its_prefetch_loses_nothing(extra_steps: int) -> None:
    """The wait for staged values times out while values for the same round are in flight to the event loop."""
    bench = InMemoryCluster(2, density=0.25, local_steps=None, wire_dtype=WireDtype.FLOAT32)
    leaver, other = bench.workers
    leaver.trained_slice = slice(0, 40)
    bench.deliver()
    for _ in range(20 + extra_steps):
        for worker in bench.workers:
            bench.step(worker)
    while leaver.communicator._prefetcher._awaiting_copy is None:
        bench.step(other)
    leaver.train()
    leaver.primary.start_drain(leave_when_drained=True)
    in_flight: list[Any] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leaver.communicator, "_call_soon", in_flight.append)
        leaver.advance_until_trainable()
        bench.deliver()
    assert in_flight, "values for that round are in flight"
    for callback in in_flight:
        callback()
    for _ in range(40):
        leaver.advance_until_trainable()
        bench.step(other)
    assert leaver.primary.drained
    np.testing.assert_allclose(bench.machine.handler.aggregator.replica.vector, 1 + leaver.total_change / 2, atol=1e-6)


class InPlaceMethod(LoscarSgd):
    """A method that tries to modify its input arrays in place."""

    given: ClassVar[list[MergeInput]] = []

    def merge(self, merge_input: MergeInput) -> Merge:
        self.given.append(merge_input)
        for values in (merge_input.replica, merge_input.sent):
            with pytest.raises(ValueError, match="read-only"):
                np.multiply(values, 0.0, out=values)  # type: ignore[call-overload]
        return Merge(merge_input.replica, keep=0.0)


def test_method_cannot_modify_arrays_that_the_worker_still_needs() -> None:
    """The worker reports the previous replica when a server has lost its state, and may have to resend its values."""
    bench = InMemoryCluster(1, density=0.5, local_steps=None)
    (worker,) = bench.workers
    worker.trained_slice = slice(0, 40)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(communicator, "load_run_method", lambda _: InPlaceMethod())
        bench.deliver()
        while worker.engine.replica.position.round < 12:
            bench.step(worker)
    assert len(InPlaceMethod.given) > 5
    view = InPlaceMethod.given[-1].replica
    (merged,) = FlatModel.split_by_segment(worker.flat_model.select(slice(0, view.size)), view)
    assert not np.shares_memory(merged.numpy(), view), "pending aggregates are summed in place"


@pytest.mark.slow
def test_workers_learn_with_incremental_copies_and_merges() -> None:
    """Many steps pass between the first and the last coordinate of each copy and each merge."""
    config = {"density": 0.5, "local_steps": None, "rounds": 100, "wire_dtype": WireDtype.FLOAT32}
    bench = InMemoryCluster(
        3, tick_s=MIN_MERGE_TIME_BUDGET_S, sizes=TransferSizes(merge_block_size=3, gather_block_size=3), **config
    )
    for i, worker in enumerate(bench.workers):
        worker.trained_slice = slice(10 * i, 10 * i + 10)
    bench.deliver()

    def train(turns: int) -> NDArray[np.float64]:
        """Take twelve steps per worker between message deliveries, and return the expected progress of the run."""
        for _ in range(turns):
            for worker in bench.workers * 12:
                if worker.advance_until_trainable():
                    worker.train()
            bench.deliver()
        return np.mean([worker.total_change for worker in bench.workers], axis=0)

    learned = train(80)
    for worker in bench.workers:
        copies = worker.communicator._prefetcher._staged
        assert copies
        assert copies.num_step_boundaries > 3
        for copy, record in product(copies.values.values(), filter(None, [worker.engine.contribution_log.record])):
            payloads = [np.frombuffer(message.values, np.uint8) for message in record.messages]
            is_shared = copy is not None and any(np.may_share_memory(copy.values(), sent) for sent in payloads)
            assert not is_shared, "it may be sent again"
    assert (bench.machine.handler.aggregator.replica.vector - 1 >= 0.9 * learned).all(), "rounds went without progress"
    learned = train(130)
    for worker in bench.workers:
        assert worker.finished
        np.testing.assert_allclose(worker.flat_model.read_values(), 1 + learned, atol=1e-5)


@pytest.mark.parametrize("local_steps", [1, None])
def test_nothing_is_lost_while_a_gpu_lags_behind_its_host(
    local_steps: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Copies arrive several steps after they were requested, and the server crashes once.

    The event loop serves the connection, so it must never wait for a copy.
    """
    polls: Counter[HostCopy] = Counter()
    arrives_after, values_of = 5, HostCopy.values

    def arrived(copy: HostCopy) -> bool:
        polls[copy] += 1
        return polls[copy] > arrives_after

    def values(copy: HostCopy) -> Floats:
        assert polls.get(copy, arrives_after + 1) > arrives_after, "the event loop waits for a GPU"
        return values_of(copy)

    monkeypatch.setattr(HostCopy, "is_ready", property(arrived))
    monkeypatch.setattr(HostCopy, "values", values)
    bench = InMemoryCluster(3, density=0.25, local_steps=local_steps, rounds=60, wire_dtype=WireDtype.FLOAT32)
    run_with_server_crash(bench)
    assert len(polls) > 60
    learned = np.mean([worker.total_change for worker in bench.workers], axis=0)
    assert learned[:30].min() > 10 * STEP_SIZE
    for worker in bench.workers:
        np.testing.assert_allclose(worker.flat_model.read_values(), 1 + learned, atol=1e-5)


@pytest.mark.parametrize("density", [0.3, None])
@pytest.mark.parametrize(
    ("local_steps", "very_large_size"),
    [(1, SMALL.memory.very_large_model_size), (None, SMALL.memory.very_large_model_size), (None, 1)],
)
@pytest.mark.slow
def test_large_model_ends_with_the_mean_progress(
    density: float | None, local_steps: int | None, very_large_size: int
) -> None:
    """Rounds cover ranges, only a few of which are prefetched, and the final rounds together cover the model."""
    config = {"density": density, "local_steps": local_steps, "wire_dtype": WireDtype.FLOAT32, "selection": None}
    bench = InMemoryCluster(
        4,
        rounds=300,
        sizes=replace(SMALL, memory=replace(SMALL.memory, very_large_model_size=very_large_size)),
        **config,
    )
    run_with_server_crash(bench)
    plans = [entry.plan for entry in bench.machine.handler.aggregator.replica.history.last(306)]
    assert {plan.selection for plan in plans} == {SelectionKind.RANGE}
    learned = np.mean([worker.total_change for worker in bench.workers], axis=0)
    for worker in bench.workers:
        np.testing.assert_allclose(worker.flat_model.read_values(), 1 + learned, atol=1e-5)


def test_pending_aggregates_of_a_very_large_model_are_merged_without_loss() -> None:
    bench = InMemoryCluster(
        3,
        rounds=200,
        sizes=replace(SMALL, memory=replace(SMALL.memory, very_large_model_size=1)),
        local_steps=None,
        density=1 / 32,
        wire_dtype=WireDtype.FLOAT32,
    )
    *quick, slow = bench.workers
    quick[0].trained_slice = slice(0, 40)
    bench.deliver()
    for worker in [*bench.workers * 3, *quick * 20]:
        bench.step(worker)
    assert len(slow.mailbox.updates) > 16
    bench.finish()
    learned = np.mean([worker.total_change for worker in bench.workers], axis=0)
    assert learned.min() > 10 * STEP_SIZE
    for worker in bench.workers:
        np.testing.assert_allclose(worker.flat_model.read_values(), 1 + learned, atol=1e-5)


def test_a_worker_keeps_the_indices_of_one_sweep_only() -> None:
    """The server may change the size and the wire dtype of rounds any number of times."""
    size = 1 << 16
    bench = InMemoryCluster(1, size=size, local_steps=None)
    (worker,) = bench.workers
    bench.deliver()
    assert bench.machine.handler.aggregator is not None
    tuner = bench.machine.handler.aggregator.planner.tuner
    tracemalloc.start()
    try:
        for length, wire_dtype in product((4, 8), WireDtype):
            tuner.count, tuner.encoding, last = size // length, Encoding(wire_dtype), worker.primary.round + 2 * length
            while worker.primary.round < last:
                bench.step(worker)
        kept = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert kept < 3 * 8 * size


def test_low_precision_weights_merge_without_an_extra_copy_of_the_replica() -> None:
    def peak(dtype: torch.dtype) -> int:
        sizes = TransferSizes(max_bucket_size=1 << 12, memory=MemoryLimits(very_large_model_size=1))
        bench = InMemoryCluster(
            1, size=1 << 19, dtypes=[dtype], sizes=sizes, selection=SelectionKind.RANGE, density=0.25
        )
        (worker,) = bench.workers
        bench.deliver()
        worker.trained_slice = slice(None)
        worker.train()
        worker.advance_until_trainable()
        effects = [effect for _, message in bench.to_server for effect in bench.machine.on_message(0, message, 0.0)]
        tracemalloc.start()
        try:
            for effect in effects:
                if isinstance(effect, SendToPeers):
                    worker.receive(effect.message)
            assert worker.status.position.round == 1
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak(torch.bfloat16) - peak(torch.float32) < 4 * (1 << 17)  # Less than one round in float32.
