"""Random schedules in which links slow down and recover, streams break, and servers crash or shut down."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any

from loscar_core.errors import RejectedError, RoundMismatchError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.server.state import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine
from tests.harness.protocol.audit_records import AuditRecords
from tests.harness.protocol.slow_link import FAST_S, SlowLink


class UnstableLinks(SlowLink):
    """A cluster whose links change speed at random."""

    def __init__(self, seed: int, **config: Any) -> None:
        self.link_rng = random.Random(f"weather {seed}")
        super().__init__(workers=self.link_rng.choice([2, 3, 4]), seed=seed, **config)
        self.retried_errors = (RoundMismatchError, RejectedError)
        self.slow_s = self.link_rng.choice([1.0, 2.0, 4.0])
        self.fast_workers = list(self.workers)

    def change(self, what: str) -> None:
        match what:
            case "a slow link":
                self.slow_worker = self.link_rng.choice(self.workers)
                self.fast_workers = [w for w in self.workers if w is not self.slow_worker]
            case "good links":
                self.fast_workers = list(self.workers)
            case "a cut":
                self.cut(self.link_rng.choice(self.workers), noticed=self.link_rng.random() < 0.5)
            case "a checkpoint":
                self.save()
            case "the server dies":
                self.kill_server()
                self.start_server()
            case "the server is paused":
                self.apply_effects(self.machine, self.machine.shut_down(self.now))
                self.save()
                self.resume(self.checkpoints[-1:])
        disconnected = [w for w in self.workers if w.stream is None]
        for worker in self.link_rng.sample(disconnected, len(disconnected)):
            self.connect(worker)
            self.run_for(self.link_rng.choice([0.0, FAST_S]))

    def resume(self, checkpoints: list[SavedState]) -> ServerStateMachine:
        """Restart the server from the given checkpoints."""
        self.kill_server()
        self.checkpoints, self.random = checkpoints, random.Random(1)
        while self.start_server().phase is ServerPhase.WAITING and checkpoints:
            pass
        return self.machine

    def reconnect_all(self) -> None:
        for worker in self.workers:
            if worker.stream is None and not worker.stopped:
                self.connect(worker)


CHANGES = ("a slow link", "a slow link", "good links", "a cut", "nothing")
CHANGES_WITH_CRASHES = (*CHANGES, "a checkpoint", "the server dies", "the server is paused")


@dataclass(frozen=True)
class LinkSchedule:
    """Specification of a schedule: the events to draw from, and the sizes of the run."""

    changes: tuple[str, ...] = CHANGES
    sizes: TransferSizes = TransferSizes()

    def play(self, seed: int) -> UnstableLinks:
        """Run one schedule with default settings. Raises AssertionError unless all workers end with the same model."""
        run = UnstableLinks(seed, sizes=self.sizes)
        for _ in range(6):
            run.change(run.link_rng.choice(self.changes))
            run.run_for(run.link_rng.random() * 20)
            run.reconnect_all()
        run.fast_workers = list(run.workers)
        run.run_for(20)
        run.reconnect_all()
        run.run_for(5)
        run.finish_and_check_models()
        return run

    def run(self, seed: int) -> UnstableLinks:
        """Run and audit one schedule. Raises AssertionError if any progress was lost or counted twice."""
        run = self.play(seed)
        assert AuditRecords.from_cluster(run).run_audit().failures == []
        return run
