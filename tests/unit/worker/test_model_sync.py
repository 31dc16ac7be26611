"""Training halves of sessions with their real models, beside a server machine; without threads, sockets and clocks."""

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
from small_sizes import SMALL
from torch import nn

from loscar._sync import communicator
from loscar._sync.communicator import make_status
from loscar._sync.model_sync import MIN_TIME_SLICE_S, SyncOverrides
from loscar._sync.round_reporter import SessionHooks
from loscar._sync.training_stats import TrainingStats
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar.round_record import RoundRecord
from loscar_core.array_pool import ArrayPool
from loscar_core.compression.dtypes import WireDtype
from loscar_core.methods import MergeInput
from loscar_core.methods.loscar_sgd import LoscarSgd
from loscar_core.methods.merge import Merge
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.layout import Shard
from loscar_core.protocol.messages import StopRun, WorkerMessage
from loscar_core.protocol.replica import Floats
from loscar_core.protocol.sizes import MemoryLimits, Sizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import Close, Send
from loscar_core.server.machine import ServerMachine
from loscar_core.worker.machine import WorkerEngine
from loscar_lab.simulator.worker import SimulatedSync
from loscar_proto.system.memory import allocate_in_temp_file_or_warn

RUN = b"r" * 16


PLACE = 2.0**-7
"""What bfloat16 can tell 1 from."""


class Half(SimulatedSync):
    """One worker. Its model is a row of ones for each dtype.

    Attributes:
        steps_on: the coordinates of each row that its steps add `PLACE` to.
        walked: how far its steps have moved its model.
        records: of the rounds that it has merged.
    """

    def __init__(
        self,
        name: str,
        size: int,
        dtypes: Sequence[torch.dtype],
        send: Callable[[WorkerMessage], None],
        later: Callable[[float, Callable[[], None]], None],
        clock: Callable[[], float],
        sizes: Sizes,
    ) -> None:
        self.model = nn.ParameterList(torch.ones(size, dtype=dtype) for dtype in dtypes)
        self.steps_on = slice(0, 0)
        self.walked = np.zeros(size * len(dtypes))
        view = FlatModel(self.model, sizes=sizes)
        state = view.layout, view.read_parameters(), view.read_buffers()
        engine = WorkerEngine(
            name,
            name.encode().ljust(16, b"."),
            *state,
            sizes=sizes,
            array_pool=ArrayPool(allocate_in_temp_file_or_warn),
        )
        pace = SyncOverrides(sync_interval_s=1.0)
        self.records: list[RoundRecord] = []
        hooks = SessionHooks(self.records.append)
        super().__init__(view, engine, send, pace, clock=clock, call_later=later, hooks=hooks)

    def train(self) -> None:
        before = self.copy_local_values().astype(np.float64)
        with torch.no_grad():
            for row in self.model:
                row[self.steps_on] += PLACE
        self.walked += self.copy_local_values() - before
        self.record_step()


class Bench:
    """A run whose messages all arrive when `deliver` is called. What is to happen later happens at the next call, or
    in time if readings of the clock take `tick_s`."""

    def __init__(
        self,
        workers: int,
        *,
        size: int = 40,
        dtypes: Sequence[torch.dtype] = (torch.float32,),
        tick_s: float = 0.0,
        sizes: Sizes = Sizes(),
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
            min_workers=workers, worker_timeout_s=1e6, round_timeout_s=1e6, recovery_timeout_s=1e6, sizes=sizes
        )
        # In some tests only one worker moves, while the others send rounding errors and nobody reports a loss.
        self.limits = replace(self.limits, divergence_factor=np.inf)
        self.up: deque[tuple[int, WorkerMessage]] = deque()
        self.later: list[tuple[float, Callable[[], None]]] = []
        self.halves = [
            Half(f"w{i}", size, dtypes, partial(self.send, i), self.call_later, self.clock, sizes)
            for i in range(workers)
        ]
        self.start_server()

    def clock(self) -> float:
        self.now_s += self.tick_s
        return self.now_s

    def call_later(self, seconds: float, what: Callable[[], None]) -> None:
        self.later.append((self.now_s + seconds if self.tick_s else 0.0, what))

    def send(self, peer: int, message: WorkerMessage) -> None:
        self.up.append((peer, message))

    def start_server(self) -> None:
        """A new process, which everybody connects to."""
        self.up.clear()
        self.machine = ServerMachine(self.config, self.limits, RUN, 0.0)
        for peer, half in enumerate(self.halves):
            half.on_disconnect()
            self.up.append((peer, half.engine.make_hello()))

    def step(self, half: Half) -> None:
        """An optimizer step, if one may be taken, and all that follows from it."""
        if half.advance_until_trainable():
            half.train()
            half.advance_until_trainable()
        self.deliver()

    def deliver(self) -> None:
        waiting, self.later = self.later, []
        for due_s, what in waiting:
            if due_s <= self.now_s:
                what()
            else:
                self.later.append((due_s, what))
        while self.up:
            peer, message = self.up.popleft()
            for effect in [*self.machine.on_message(peer, message, 0.0), *self.machine.on_drained(peer, 0.0)]:
                assert not isinstance(effect, Close), effect
                for to in effect.peers if isinstance(effect, Send) else ():
                    self.halves[to].receive(effect.message)
        for half in self.halves:
            half.has_joined or half.try_join()


def test_a_snapshot_does_not_enter_the_same_round_by_another_plan() -> None:
    """The next server makes the open round the final one while the values for a sparse one are on their way."""
    bench = Bench(1, density=0.2)
    (half,) = bench.halves
    bench.deliver()
    while half.engine.anchor.position.round < 2:
        bench.step(half)
    on_its_way: list[Any] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(half.communicator, "_call_soon", on_its_way.append)
        while not on_its_way:
            bench.step(half)
        bench.start_server()
        bench.up.append((0, StopRun("enough")))
        bench.deliver()
    for hand_over in on_its_way:
        hand_over()
    for _ in range(9):
        bench.step(half)
    assert half.finished
    assert half.engine.contribution_log.outstanding == 0


def run_through_a_death(bench: Bench, turns: int) -> None:
    """A whole run in which each worker trains coordinates of its own, and the server dies once."""
    for i, half in enumerate(bench.halves):
        half.steps_on = slice(10 * i, 10 * i + 10)
    bench.deliver()
    for turn in range(turns):
        if turn == 40:
            bench.start_server()
        for half in bench.halves:
            bench.step(half)
    assert all(half.finished for half in bench.halves)


@pytest.mark.parametrize(
    ("density", "local_steps"),
    [(0.3, None), *(pytest.param(*case, marks=pytest.mark.slow) for case in ((1.0, None), (1.0, 3), (0.3, 3)))],
)
def test_models_of_every_dtype_learn_what_their_workers_do(density: float, local_steps: int | None) -> None:
    """Steps are as small as bfloat16 allows, their averages smaller; the server dies once."""
    dtypes = torch.float32, torch.bfloat16, torch.float16, torch.float64
    rounds = 60 if local_steps else 300  # without fixed steps rounds follow each other more quickly
    bench = Bench(4, dtypes=dtypes, density=density, local_steps=local_steps, rounds=rounds)
    run_through_a_death(bench, turns=1000)
    learned = np.mean([half.walked for half in bench.halves], axis=0)
    assert learned.min() > 10 * PLACE
    for half in bench.halves:
        np.testing.assert_allclose(half.copy_local_values(), 1 + learned, atol=PLACE / 2)


def test_only_shard_0_is_told_that_a_worker_is_done() -> None:
    """A further shard would end its run by itself, perhaps while a worker that comes back trains on at shard 0."""
    view, training = FlatModel(nn.Linear(2, 2)), TrainingStats(lambda: 0.0)
    training.draining = True
    for index in (0, 1):
        shard = Shard(index, 2)
        engine = WorkerEngine("w", bytes(16), view.layout, view.read_parameters(), view.read_buffers(), shard=shard)
        assert training.make_report(make_status(engine), is_primary=index == 0).done == (index == 0)


def test_rounds_do_not_wait_for_a_slow_step() -> None:
    """One worker's step lasts as long as sixty of the others'. It answers all rounds meanwhile."""
    bench = Bench(3, density=0.25, local_steps=None, rounds=400, wire_dtype=WireDtype.FLOAT32)
    *quick, slow = bench.halves
    for i, half in enumerate(bench.halves):
        half.steps_on = slice(10 * i, 10 * i + 10)
    bench.deliver()
    for _ in range(3):
        for half in bench.halves:
            bench.step(half)
    rounds, steps = bench.machine.aggregator.replica.position.round, slow.steps
    for _ in range(60):
        for half in quick:
            bench.step(half)
    assert bench.machine.aggregator.replica.position.round > rounds + 30
    assert slow.steps == steps
    assert slow.engine.contribution_log.sent >= quick[0].engine.contribution_log.sent - 1
    assert len([waiting for waiting in slow.mailbox.updates if waiting.selection.size]) <= 4, "more than a sweep"
    assert slow.communicator._prefetcher is not None
    assert not any(copies.values for copies in slow.communicator._prefetcher.used_snapshots.values()), (
        "kept after their contribution"
    )
    for _ in range(1000):
        for half in bench.halves:
            bench.step(half)
    assert all(half.finished for half in bench.halves)
    assert max(record.overlap_steps for record in slow.records) <= 2
    learned = np.mean([half.walked for half in bench.halves], axis=0)
    for half in bench.halves:
        np.testing.assert_allclose(half.copy_local_values(), 1 + learned, atol=1e-5)


@pytest.mark.parametrize("more", [0, 1, 2])
def test_a_worker_that_leaves_while_a_round_waits_for_its_copies_loses_nothing(more: int) -> None:
    """The time for the copies is over while a snapshot for the same round is on its way to the loop."""
    bench = Bench(2, density=0.25, local_steps=None, wire_dtype=WireDtype.FLOAT32)
    leaver, other = bench.halves
    leaver.steps_on = slice(0, 40)
    bench.deliver()
    for _ in range(20 + more):
        for half in bench.halves:
            bench.step(half)
    while leaver.communicator._prefetcher is None or leaver.communicator._prefetcher._awaiting_copy is None:
        bench.step(other)
    leaver.train()
    leaver.primary.start_drain(leave_when_drained=True)
    on_its_way: list[Any] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leaver.communicator, "_call_soon", on_its_way.append)
        leaver.advance_until_trainable()
        bench.deliver()
    assert on_its_way, "a snapshot for that round"
    for hand_over in on_its_way:
        hand_over()
    for _ in range(40):
        leaver.advance_until_trainable()
        bench.step(other)
    assert leaver.primary.drained
    np.testing.assert_allclose(bench.machine.aggregator.replica.vector, 1 + leaver.walked / 2, atol=1e-6)


class Careless(LoscarSgd):
    """A method that computes in the arrays that it is given."""

    given: ClassVar[list[MergeInput]] = []

    def merge(self, merge_input: MergeInput) -> Merge:
        self.given.append(merge_input)
        for values in (merge_input.anchor, merge_input.sent):
            with pytest.raises(ValueError, match="read-only"):
                np.multiply(values, 0.0, out=values)  # type: ignore[call-overload]
        return Merge(merge_input.anchor, keep=0.0)


def test_a_method_cannot_change_what_the_worker_still_needs() -> None:
    """The anchor before the last round is claimed when a server has lost its state, and what was sent may have to be
    sent again."""
    bench = Bench(1, density=0.5, local_steps=None)
    (half,) = bench.halves
    half.steps_on = slice(0, 40)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(communicator, "load_run_method", lambda _: Careless())
        bench.deliver()
        while half.engine.anchor.position.round < 12:
            bench.step(half)
    assert len(Careless.given) > 5
    anchor, replaced = half.engine.anchor, half.engine.anchor.previous_values
    assert replaced is not None
    assert np.shares_memory(replaced[1], Careless.given[-1].anchor)
    assert anchor.checksums()[1] is not None
    lent = Careless.given[-1].anchor
    (merged,) = FlatModel.split_by_storage(half.flat_model.select(slice(0, lent.size)), lent)
    assert not np.shares_memory(merged.numpy(), lent), "averages that wait are added up in place"


@pytest.mark.slow
def test_workers_learn_from_copies_and_merges_in_slices() -> None:
    """Many steps lie between the first and the last coordinate of a copy, and of a merge."""
    config = {"density": 0.5, "local_steps": None, "rounds": 100, "wire_dtype": WireDtype.FLOAT32}
    bench = Bench(3, tick_s=MIN_TIME_SLICE_S, sizes=Sizes(merge_block_size=3, gather_block_size=3), **config)
    for i, half in enumerate(bench.halves):
        half.steps_on = slice(10 * i, 10 * i + 10)
    bench.deliver()

    def train(turns: int) -> NDArray[np.float64]:
        """With twelve steps between the messages of two rounds; returns what the run should have learned."""
        for _ in range(turns):
            for half in bench.halves * 12:
                if half.advance_until_trainable():
                    half.train()
            bench.deliver()
        return np.mean([half.walked for half in bench.halves], axis=0)

    learned = train(80)
    for half in bench.halves:
        copies = half.communicator._prefetcher and half.communicator._prefetcher._staged
        assert copies
        assert copies.num_step_boundaries > 3
        for copy, record in product(copies.values.values(), half.engine.contribution_log.records.values()):
            assert copy is None or not np.may_share_memory(copy.values(), record.sent), "it may be sent again"
    assert (bench.machine.aggregator.replica.vector - 1 >= 0.9 * learned).all(), "rounds went without progress"
    learned = train(130)
    for half in bench.halves:
        assert half.finished
        np.testing.assert_allclose(half.copy_local_values(), 1 + learned, atol=1e-5)


@pytest.mark.parametrize("local_steps", [1, None])
def test_nothing_is_lost_while_a_gpu_is_behind_its_host(
    local_steps: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Copies arrive some steps after they were asked for. The event loop, which the connection needs, never waits for
    them; the server dies meanwhile."""
    looks: Counter[HostCopy] = Counter()
    arrives_after, values_of = 5, HostCopy.values

    def arrived(copy: HostCopy) -> bool:
        looks[copy] += 1
        return looks[copy] > arrives_after

    def values(copy: HostCopy) -> Floats:
        assert looks.get(copy, arrives_after + 1) > arrives_after, "the event loop waits for a GPU"
        return values_of(copy)

    monkeypatch.setattr(HostCopy, "is_ready", property(arrived))
    monkeypatch.setattr(HostCopy, "values", values)
    bench = Bench(3, density=0.25, local_steps=local_steps, rounds=60, wire_dtype=WireDtype.FLOAT32)
    run_through_a_death(bench, turns=1500)
    assert len(looks) > 60
    learned = np.mean([half.walked for half in bench.halves], axis=0)
    assert learned[:30].min() > 10 * PLACE
    for half in bench.halves:
        np.testing.assert_allclose(half.copy_local_values(), 1 + learned, atol=1e-5)


@pytest.mark.parametrize("density", [0.3, None])
@pytest.mark.parametrize(
    ("local_steps", "rounded"),
    [(1, SMALL.memory.very_large_model_size), (None, SMALL.memory.very_large_model_size), (None, 1)],
)
@pytest.mark.slow
def test_a_large_model_learns_what_its_workers_do(
    density: float | None, local_steps: int | None, rounded: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rounds carry ranges, few of which are copied ahead, and the last ones carry the model together. What copies of a
    very large one round off is not lost, whether it is merged in parts or at once."""
    monkeypatch.setattr(LoscarSgd, "elementwise", density is None)
    config = {"density": density, "local_steps": local_steps, "wire_dtype": WireDtype.FLOAT32, "selection": None}
    bench = Bench(
        4, rounds=300, sizes=replace(SMALL, memory=replace(SMALL.memory, very_large_model_size=rounded)), **config
    )
    run_through_a_death(bench, turns=1500)
    plans = [entry.plan for entry in bench.machine.aggregator.replica.history.last(306)]
    assert {plan.selection for plan in plans} == {SelectionKind.RANGE}
    learned = np.mean([half.walked for half in bench.halves], axis=0)
    for half in bench.halves:
        np.testing.assert_allclose(half.copy_local_values(), 1 + learned, atol=1e-5)


def test_averages_of_a_very_large_model_wait_in_half_the_memory() -> None:
    bench = Bench(
        3,
        rounds=200,
        sizes=replace(SMALL, memory=replace(SMALL.memory, very_large_model_size=1)),
        local_steps=None,
        wire_dtype=WireDtype.FLOAT32,
    )
    *quick, slow = bench.halves
    quick[0].steps_on = slice(0, 40)
    bench.deliver()
    for half in [*bench.halves * 3, *quick * 20]:
        bench.step(half)
    waiting = {values.dtype for update in slow.mailbox.updates for values in update.values}
    assert waiting == {torch.bfloat16, torch.float32}, "single averages are bfloat16, and their sums float32"
    for _ in range(1000):
        for half in bench.halves:
            bench.step(half)
    learned = np.mean([half.walked for half in bench.halves], axis=0)
    assert learned.min() > 10 * PLACE
    for half in bench.halves:
        np.testing.assert_allclose(half.copy_local_values(), 1 + learned, rtol=0.01)


def test_a_worker_keeps_the_indices_of_one_sweep_only() -> None:
    """The server may change the size and the value type of rounds any number of times."""
    size = 1 << 16
    bench = Bench(1, size=size, local_steps=None)
    (half,) = bench.halves
    bench.deliver()
    assert bench.machine.aggregator is not None
    tuning = bench.machine.aggregator.tuner
    tracemalloc.start()
    try:
        for length, kind in product((4, 8), WireDtype):
            tuning.count, tuning.wire_dtype, last = size // length, kind, half.round + 2 * length
            while half.round < last:
                bench.step(half)
        kept = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert kept < 3 * 8 * size


def test_narrow_weights_take_an_average_without_another_copy_of_the_anchors_values() -> None:
    def peak(dtype: torch.dtype) -> int:
        sizes = Sizes(max_bucket_size=1 << 12, memory=MemoryLimits(very_large_model_size=1))
        bench = Bench(1, size=1 << 19, dtypes=[dtype], sizes=sizes, selection=SelectionKind.RANGE, density=0.25)
        (half,) = bench.halves
        bench.deliver()
        half.steps_on = slice(None)
        half.train()
        half.advance_until_trainable()
        effects = [effect for _, message in bench.up for effect in bench.machine.on_message(0, message, 0.0)]
        tracemalloc.start()
        try:
            for effect in effects:
                if isinstance(effect, Send):
                    half.receive(effect.message)
            assert half.position.round == 1
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak(torch.bfloat16) - peak(torch.float32) < 4 * (1 << 17)  # less than the round as float32
