"""Random schedules in which power failures end a run that splits work, and it resumes from its last checkpoint.

Each step adds 1 to every weight, so a weight's value is the number of steps that it contains. The workers run the real
code that copies their models, which the workers of `RandomSchedule` replace.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from dataclasses import replace

import pytest
import torch
from torch import nn

from loscar._sync.model_sync import SyncScheduleOverrides
from loscar._torch.flat_model import FlatModel
from loscar.simulation import SimulatedSync
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import ServerMessage, WorkerMessage, make_incarnation_id
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import CloseStream, SendToPeers
from loscar_core.server.membership.member import CallerIdentity
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.split_work.ledger import Ledger
from loscar_core.split_work.micro_batches import TICKS_PER_STEP
from loscar_core.worker.state_machine import WorkerStateMachine
from tests.harness.protocol.small_sizes import POLICY_SIZES, SMALL
from tests.harness.protocol.split_loop import PER_STEP, SplitLoop

STEPS, MAX_EVENTS = 300, 50_000
SIZES = *POLICY_SIZES.values(), SMALL, replace(POLICY_SIZES["large"], min_bucket_size=4)


class Machine:
    """A server and its lone worker, from their start to the next power failure."""

    def __init__(
        self,
        rng: random.Random,
        config: RunConfig,
        sizes: TransferSizes,
        saved: SavedState | None,
        overrides: SyncScheduleOverrides = SyncScheduleOverrides(),
    ) -> None:
        self.now = 0.0
        self.server = ServerStateMachine(
            config, ServerLimits(min_workers=1, start_delay_s=0.0, sizes=sizes), b"r" * 16, 0.0, saved
        )
        self.weights = nn.Parameter(torch.zeros(40))
        self._rng = rng
        self._up: deque[WorkerMessage] = deque()
        self._down: deque[ServerMessage] = deque()
        self._io_calls: deque[Callable[[], None]] = deque()
        self._timers: list[tuple[float, Callable[[], None]]] = []
        model = FlatModel(nn.ParameterList([self.weights]), sizes=sizes)
        incarnation = make_incarnation_id(rng.randbytes(12))
        engine = WorkerStateMachine(
            "w", incarnation, model.layout, model.read_parameters(), model.read_buffers(), sizes=sizes
        )
        self.worker = SimulatedSync(
            model,
            engine,
            self._up.append,
            overrides,
            clock=lambda: self.now,
            call_later=lambda delay_s, call: self._timers.append((self.now + delay_s, call)),
            call_soon=self._io_calls.append,
        )
        self.loop = SplitLoop(STEPS, self.worker.cursor)
        self._up.append(engine.make_hello())

    def run_event(self) -> None:
        self.now += self._rng.uniform(0, 0.2)
        self._rng.choice([self._train, self._run_io_thread, self._serve])()

    def _train(self) -> None:
        worker = self.worker
        if not worker.try_join() or not worker.advance_until_trainable():
            return
        if not worker.primary.drain_started and self.loop.advance_to_update():
            self.weights.data += 1
            worker.stats.script_steps.append(self.loop.cursor.position // TICKS_PER_STEP)
            worker.record_step()
        if self.loop.has_ended and not worker.primary.drain_started:
            worker.start_drain(leave_when_drained=False)
            worker.stats.draining = True
        self._up.append(replace(worker.make_heartbeat(0, 0.0), micro_batches=self.loop.make_report()))

    def _run_io_thread(self) -> None:
        self._io_calls += (call for due_s, call in self._timers if due_s <= self.now)
        self._timers = [(due_s, call) for due_s, call in self._timers if due_s > self.now]
        while self._io_calls:
            self._io_calls.popleft()()
        for _ in range(self._rng.randint(0, len(self._down))):
            self.worker.receive(self._down.popleft())

    def _serve(self) -> None:
        effects = []
        for _ in range(self._rng.randint(0, len(self._up))):
            effects += self.server.on_message(0, self._up.popleft(), self.now, CallerIdentity("127.0.0.1"))
        for effect in effects + self.server.on_outbox_empty(0, self.now):
            assert not isinstance(effect, CloseStream), effect
            if isinstance(effect, SendToPeers) and effect.peers:
                self._down.append(effect.message)

    def save(self) -> SavedState | None:
        """Return the checkpoint that the server would write now, if any."""
        return None if self.server.is_model_torn else next(filter(None, self.server.iter_saved_state()), None)


@pytest.mark.extended
@pytest.mark.parametrize("seed", [*range(10), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(10, 20))])
def test_every_checkpoint_holds_one_step_and_resuming_trains_exactly_the_rest(seed: int) -> None:
    rng = random.Random(seed)
    config = RunConfig(split_work=True, selection=rng.choice([None, SelectionKind.SWEEP, SelectionKind.RANDOM]))
    sizes, saved = SIZES[seed % len(SIZES)], None
    machine = Machine(rng, config, sizes, saved)
    periodic_steps = set()
    for _ in range(MAX_EVENTS):
        machine.run_event()
        sync = machine.worker.primary
        if sync.finished:
            break
        if (sync.drained or rng.random() < 0.1) and (state := machine.save()) is not None:
            saved = state
            assert set(saved.replica.vector.tolist()) == {Ledger(saved.micro_batches).end / TICKS_PER_STEP}
            if not sync.drain_started:
                periodic_steps.add(saved.replica.steps)
        if machine.loop.has_ended or not machine.worker.has_joined:
            continue
        if sync.drained:
            assert saved.replica.vector.tolist() == machine.weights.tolist(), "an interrupt loses nothing"
        if sync.drained or rng.random() < 0.001:
            machine = Machine(rng, config, sizes, saved)
        elif rng.random() < 0.001 and not sync.drain_started:
            machine.worker.start_drain(leave_when_drained=True)
    assert set(machine.server.replica.vector.tolist()) == {STEPS}
    assert machine.server.split_run.scheduler.counts[:3] == (STEPS * PER_STEP, 0, 0)
    assert len(periodic_steps) > 2


def test_worker_with_its_own_local_steps_still_gets_checkpoints() -> None:
    overrides = SyncScheduleOverrides(local_steps=2)
    machine = Machine(random.Random(0), RunConfig(split_work=True), POLICY_SIZES["large"], None, overrides)
    while (saved := machine.save()) is None or not saved.replica.steps:
        machine.run_event()
        assert not machine.loop.has_ended
