"""An in-memory cluster in which one worker has a much slower link than the others."""

from __future__ import annotations

from typing import Any

import numpy as np

from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.messages import WorkerReport
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member import Member, MemberState
from tests.harness.protocol.cluster import Cluster, SimWorker

SLOW_S, FAST_S = 1.0, 0.05
"""Seconds from the opening of a round to the contribution of the slow worker and of the other workers."""
LEASE_S = 60.0


class ConstantSteps(np.random.Generator):
    """A generator whose training steps add the same value to every coordinate."""

    def __init__(self, value: float) -> None:
        super().__init__(np.random.PCG64(0))
        self._value = value

    def normal(self, *_: object, size: int) -> np.ndarray:  # type: ignore[override]
        return np.full(size, self._value)


class SlowLink(Cluster):
    """A cluster whose last worker, `slow_worker`, exchanges messages only every `slow_s` seconds."""

    slow_s = SLOW_S

    def __init__(
        self,
        workers: int = 3,
        num_parameters: int = 40,
        identical: bool = True,
        seed: int = 0,
        sizes: TransferSizes = TransferSizes(),
        limits: dict[str, Any] | None = None,
        **config: object,
    ) -> None:
        server_limits = ServerLimits(
            min_workers=workers,
            worker_timeout_s=LEASE_S,
            round_timeout_s=1e6,
            recovery_timeout_s=60.0,
            start_delay_s=0.5,
            slot_ttl_s=30.0,
            min_sync_workers=min(2, workers - 1),
            **(limits or {}),
        )
        settings: Any = {"seed": 5} | config
        run_config = RunConfig(**settings)
        options: Any = {"limits": server_limits, "sizes": sizes, "identical": identical, "seed": seed}
        super().__init__(workers, run_config, num_parameters=num_parameters, **options)
        self.check_continuously = False  # These runs are too long to check after every event.
        self.connect_all()
        for worker in self.workers:
            self.deliver_up(worker)
        self.slow_worker = self.workers[-1]
        self.fast_workers = self.workers[:-1]
        self.last_slow_turn_s = 0.0

    def run_for(self, seconds: float) -> None:
        until = self.now + seconds
        while self.now < until:
            self.pass_time(FAST_S)
            if self.fast_workers:
                self.turn(*self.fast_workers)
            if self.now - self.last_slow_turn_s >= self.slow_s:
                self.last_slow_turn_s = self.now
                self.turn(self.slow_worker)

    def turn(self, *workers: SimWorker) -> None:
        self.exchange(*workers)
        for worker in workers:
            if worker.stream is not None:
                self.train(worker)
                self.run_io_callbacks(worker)
                took_s = self.slow_s if worker is self.slow_worker else FAST_S
                report = WorkerReport(steps=worker.steps, elapsed_s=self.now, rtt_s=took_s)
                worker.send([worker.engine.make_heartbeat(0, report)])
        self.exchange(*workers)

    def exchange(self, *workers: SimWorker) -> None:
        """Deliver the messages in flight. On the slow link, the replies to them wait for the next turn."""
        if workers != (self.slow_worker,) or self.slow_s <= FAST_S:
            self.drain(*workers)
            return
        stream = self.slow_worker.stream
        for deliver, queue in (self.deliver_up, "up"), (self.deliver_down, "down"):
            for _ in range(0 if stream is None else len(getattr(stream, queue))):
                deliver(self.slow_worker)

    def run_until_straggler(self) -> None:
        for _ in range(100):
            if self.member(self.slow_worker).state is MemberState.STRAGGLER:
                return
            self.run_for(SLOW_S)
        raise AssertionError(self.describe())

    def member(self, worker: SimWorker) -> Member:
        assert worker.peer is not None
        return self.machine.members.by_peer[worker.peer]

    def stop(self) -> None:
        self.apply_effects(self.machine, self.machine.request_stop("enough", self.now))

    def run_until_finished(self) -> None:
        for _ in range(100):
            if all(w.finished for w in self.workers if not w.crashed):
                return
            self.run_for(SLOW_S)
        raise AssertionError(self.describe())

    def finish_and_check_models(self) -> None:
        self.stop()
        self.run_until_finished()
        for worker in self.workers:
            assert worker.live.tobytes() == self.replica.vector.tobytes()

    @property
    def model_plus_residual(self) -> np.ndarray:
        """The global model plus the error-feedback residual, float64."""
        assert self.machine.residual is not None
        return self.replica.vector.astype(float) + self.machine.residual

    @property
    def replica(self) -> GlobalModelReplica:
        assert self.machine.replica is not None
        return self.machine.replica

    @property
    def contributed_mean(self) -> np.ndarray:
        """Mean over the workers of the progress that they have contributed, float64."""
        self.drain(*(self.fast_workers if self.slow_s > FAST_S else self.workers))
        total = np.zeros(self.replica.vector.size)
        for worker in self.workers:
            worker.merge()
            total += worker.progress - (worker.live.astype(float) - worker.engine.replica.vector)
        return total / len(self.workers)
