"""Workers of which one has a far slower link than the others."""

from __future__ import annotations

from typing import Any

import numpy as np
from cluster import Cluster, SimWorker

from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import WorkerReport
from loscar_core.protocol.replica import Replica
from loscar_core.protocol.sizes import Sizes
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member import Member, MemberState

SLOW_S, QUICK_S = 1.0, 0.05
"""From a round's opening to the slow worker's contribution, and to the others'."""
LEASE_S = 60.0


class Steady(np.random.Generator):
    """Steps that add the same to every coordinate."""

    def __init__(self, value: float) -> None:
        super().__init__(np.random.PCG64(0))
        self._value = value

    def normal(self, *_: object, size: int) -> np.ndarray:  # type: ignore[override]
        return np.full(size, self._value)


class Road(Cluster):
    """Workers of which the last one, `thin`, hears and is heard only every `slow_s`."""

    slow_s = SLOW_S

    def __init__(
        self,
        workers: int = 3,
        dimension: int = 40,
        identical: bool = True,
        seed: int = 0,
        sizes: Sizes = Sizes(),
        limits: dict[str, Any] | None = None,
        **config: object,
    ) -> None:
        patient = ServerLimits(
            min_workers=workers,
            worker_timeout_s=LEASE_S,
            round_timeout_s=1e6,
            recovery_timeout_s=60.0,
            start_delay_s=0.5,
            slot_ttl_s=30.0,
            **(limits or {}),
        )
        settings: Any = {"seed": 5} | config
        made = RunConfig(**settings)
        given: Any = {"limits": patient, "sizes": sizes, "identical": identical, "seed": seed}
        super().__init__(workers, made, dimension=dimension, **given)
        self.watchful = False  # these runs are long
        self.connect_all()
        for worker in self.workers:
            self.deliver_up(worker)
        self.thin = self.workers[-1]
        self.quick = self.workers[:-1]
        self.heard = 0.0

    def go(self, seconds: float) -> None:
        until = self.now + seconds
        while self.now < until:
            self.pass_time(QUICK_S)
            if self.quick:
                self.turn(*self.quick)
            if self.now - self.heard >= self.slow_s:
                self.heard = self.now
                self.turn(self.thin)

    def turn(self, *workers: SimWorker) -> None:
        self.exchange(*workers)
        for worker in workers:
            if worker.stream is not None:
                self.train(worker)
                self.hand_over(worker)
                took_s = self.slow_s if worker is self.thin else QUICK_S
                report = WorkerReport(steps=worker.steps, elapsed_s=self.now, rtt_s=took_s)
                worker.send([worker.engine.make_heartbeat(0, report)])
        self.exchange(*workers)

    def exchange(self, *workers: SimWorker) -> None:
        """All that is on its way arrives; behind the thin link not the answers to that."""
        if workers != (self.thin,) or self.slow_s <= QUICK_S:
            self.drain(*workers)
            return
        stream = self.thin.stream
        for deliver, queue in (self.deliver_up, "up"), (self.deliver_down, "down"):
            for _ in range(0 if stream is None else len(getattr(stream, queue))):
                deliver(self.thin)

    def until_aside(self) -> None:
        for _ in range(100):
            if self.member(self.thin).state is MemberState.STRAGGLER:
                return
            self.go(SLOW_S)
        raise AssertionError(self.describe())

    def member(self, worker: SimWorker) -> Member:
        assert worker.peer is not None
        return self.machine.members.by_peer[worker.peer]

    def stop(self) -> None:
        self.carry_out(self.machine, self.machine.request_stop("enough", self.now))

    def until_finished(self) -> None:
        for _ in range(100):
            if all(w.finished for w in self.workers if not w.crashed):
                return
            self.go(SLOW_S)
        raise AssertionError(self.describe())

    def end_with_one_model(self) -> None:
        self.stop()
        self.until_finished()
        for worker in self.workers:
            assert worker.live.tobytes() == self.replica.vector.tobytes()

    @property
    def held(self) -> np.ndarray:
        """What the rounds have carried, and what they still have to carry, float64."""
        assert self.machine.residual is not None
        return self.replica.vector.astype(float) + self.machine.residual

    @property
    def replica(self) -> Replica:
        assert self.machine.replica is not None
        return self.machine.replica

    @property
    def learned(self) -> np.ndarray:
        """What the workers' contributions have in them, as their mean, float64."""
        self.drain(*(self.quick if self.slow_s > QUICK_S else self.workers))
        total = np.zeros(self.replica.vector.size)
        for worker in self.workers:
            worker.merge()
            total += worker.progress - (worker.live.astype(float) - worker.engine.anchor.vector)
        return total / len(self.workers)
