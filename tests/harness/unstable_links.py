"""Random schedules in which links slow down and recover, streams break, and servers crash or shut down."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any

from audit_records import Records
from slow_link import QUICK_S, Road

from loscar_core.errors import RejectedError, RoundMismatchError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.server.phases.base import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine


class Weather(Road):
    """A cluster whose links change speed at random."""

    def __init__(self, seed: int, **config: Any) -> None:
        self.draw = random.Random(f"weather {seed}")
        super().__init__(workers=self.draw.choice([2, 3, 4]), seed=seed, **config)
        self.retried = (RoundMismatchError, RejectedError)
        self.slow_s = self.draw.choice([1.0, 2.0, 4.0])
        self.quick = list(self.workers)

    def change(self, what: str) -> None:
        match what:
            case "a thin link":
                self.thin = self.draw.choice(self.workers)
                self.quick = [w for w in self.workers if w is not self.thin]
            case "good links":
                self.quick = list(self.workers)
            case "a cut":
                self.cut(self.draw.choice(self.workers), noticed=self.draw.random() < 0.5)
            case "a checkpoint":
                self.save()
            case "the server dies":
                self.kill_server()
                self.start_server()
            case "the server is paused":
                self.carry_out(self.machine, self.machine.shut_down(self.now))
                self.save()
                self.resume(self.checkpoints[-1:])
        disconnected = [w for w in self.workers if w.stream is None]
        for worker in self.draw.sample(disconnected, len(disconnected)):
            self.connect(worker)
            self.go(self.draw.choice([0.0, QUICK_S]))

    def resume(self, checkpoints: list[SavedState]) -> ServerStateMachine:
        """Restart the server from the given checkpoints."""
        self.kill_server()
        self.checkpoints, self.random = checkpoints, random.Random(1)
        while self.start_server().phase is ServerPhase.WAITING and checkpoints:
            pass
        return self.machine

    def come_back(self) -> None:
        for worker in self.workers:
            if worker.stream is None and not worker.out:
                self.connect(worker)


CHANGES = ("a thin link", "a thin link", "good links", "a cut", "nothing")
DEATHS = (*CHANGES, "a checkpoint", "the server dies", "the server is paused")


@dataclass(frozen=True)
class Links:
    """Specification of a schedule: the events to draw from, and the sizes of the run."""

    changes: tuple[str, ...] = CHANGES
    sizes: TransferSizes = TransferSizes()

    def play(self, seed: int) -> Weather:
        """Run one schedule with default settings. Raises AssertionError unless all workers end with the same model."""
        run = Weather(seed, sizes=self.sizes)
        for _ in range(6):
            run.change(run.draw.choice(self.changes))
            run.go(run.draw.random() * 20)
            run.come_back()
        run.quick = list(run.workers)
        run.go(20)
        run.come_back()
        run.go(5)
        run.end_with_one_model()
        return run

    def run(self, seed: int) -> Weather:
        """Run and audit one schedule. Raises AssertionError if any progress was lost or counted twice."""
        run = self.play(seed)
        assert Records.of(run).audited().failures == []
        return run
