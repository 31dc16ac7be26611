"""Tests that a worker whose replica has the wrong digest is resynchronized with a full snapshot."""

from __future__ import annotations

import numpy as np
import pytest

from loscar_core.errors import ReplicaDivergedError
from loscar_core.protocol.blocks import Block
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import CatchUp, ResyncRequest
from loscar_core.server import effects as fx
from loscar_core.server.membership.member import MemberState
from tests.harness.protocol.cluster import Cluster, SimWorker
from tests.harness.protocol.scripted_server import ScriptedServer


def one_round(run: Cluster) -> None:
    """Let all workers contribute to the open round and receive its aggregate."""
    run.drain()
    for w in run.workers:
        w.merge()
        if w.open is not None and not w.open.contributed:
            w.step()
            w.capture()
            w.run_io_callbacks()
    run.drain()


def corrupt(worker: SimWorker) -> None:
    worker.engine.replica.vector += np.float32(0.5)


def start_cluster() -> tuple[Cluster, SimWorker]:
    run = Cluster(2, RunConfig(density=0.5, local_steps=1), seed=1, with_oracle=False)
    run.connect_all()
    one_round(run)
    one_round(run)
    return run, run.workers[0]


def test_diverged_replica_is_resynchronized() -> None:
    run, victim = start_cluster()
    corrupt(victim)
    one_round(run)
    assert run.machine.replica is not None
    assert victim.engine.replica.vector.tobytes() == run.machine.replica.vector.tobytes()
    assert victim.engine.replica.digest == run.machine.replica.digest
    for _ in range(3):
        one_round(run)
    assert victim.engine.replica.position == run.machine.replica.position
    corrupt(victim)  # A second divergence is tolerated if it does not follow immediately.
    one_round(run)
    one_round(run)
    assert victim.engine.replica.vector.tobytes() == run.machine.replica.vector.tobytes()


def test_rounds_continue_while_a_member_is_resynchronized() -> None:
    server = ScriptedServer().start(1, 2, 3)
    server.contribute(1)
    server.contribute(2)
    server.send(3, ResyncRequest(0))
    assert server.round == 1, "the round must not wait for a worker that cannot contribute"
    server.contribute(1)
    server.ready(3)
    server.contribute(2)
    assert server.round == 2
    assert server.member(3).state is MemberState.ACTIVE


def test_two_consecutive_divergences_raise() -> None:
    run, victim = start_cluster()
    corrupt(victim)
    one_round(run)
    corrupt(victim)
    with pytest.raises(ReplicaDivergedError, match="again in round 4"):
        one_round(run)


@pytest.mark.parametrize("when", ["before the resync request", "before the snapshot arrives"])
def test_interrupted_resync_is_repeated_on_the_next_stream(when: str) -> None:
    run, victim = start_cluster()
    corrupt(victim)
    other = run.workers[1]
    for w in run.workers:
        w.step()
        w.capture()
        w.run_io_callbacks()
    while victim.stream is not None and not any(isinstance(m, ResyncRequest) for m in victim.stream.up):
        run.drain(other)
        run.deliver_up(victim) if len(victim.stream.up) else run.deliver_down(victim)
    if when == "before the snapshot arrives":
        while victim.stream is not None and victim.stream.up:
            run.deliver_up(victim)
    run.cut(victim)
    run.connect(victim)
    run.deliver_up(victim)
    assert victim.stream is not None
    assert next(m for m in victim.stream.outbox if isinstance(m, CatchUp)).stale == (Block(0, victim.live.size),)
    for _ in range(3):
        one_round(run)
    assert run.machine.replica is not None
    assert victim.engine.replica.vector.tobytes() == run.machine.replica.vector.tobytes()


def test_contribution_log_survives_a_resync() -> None:
    run = Cluster(2, RunConfig(density=0.5, local_steps=1, rounds=8), seed=1)
    run.connect_all()
    run.run(until=lambda: run.workers[0].merged_round >= 2)
    victim = run.workers[0]
    victim.engine.replica.digest ^= 1  # Only the digest is wrong, so the checks of the values still apply.
    check, run.check_worker = run.check_worker, lambda worker: None  # type: ignore[method-assign]
    run.run(until=lambda: any(isinstance(e, fx.LogLine) and "differ" in e.text for e in run.events))
    run.run(until=lambda: victim.engine.replica.digest == run.machine.replica.digest)  # type: ignore[union-attr]
    run.check_worker = check  # type: ignore[method-assign]
    run.run()
    run.check_end()
