"""Tests of the server in runs that split a script's work."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from recovery_scenarios import RecoveryScenario
from scripted_server import RUN_ID, ScriptedServer, incarnation

from loscar_core.data.micro_batch_schedule import MicroBatchAssignment, MicroBatchReport
from loscar_core.errors import ConfigError, RejectedError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import Heartbeat, HeartbeatReply, Leave, LeaveReason, WorkerReport
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import LogLine
from loscar_core.server.phases.base import ServerPhase
from loscar_core.server.phases.training import Training
from loscar_core.server.recovery.unconfirmed_run import UnconfirmedRun
from loscar_core.server.state_machine import ServerStateMachine
from loscar_server.checkpoint import CheckpointStore
from loscar_server.config import ServerOptions
from loscar_server.resume import load_start_state


def start(*peers: int) -> ScriptedServer:
    return ScriptedServer(config={"steps": 100}).start(*peers)


def report(server: ScriptedServer, peer: int, per_step: int = 4, position: int = 0) -> MicroBatchAssignment | None:
    """Send a heartbeat that asks for three micro-batches, and return the assignment, or None if there is no reply."""
    loop = MicroBatchReport(100, per_step, position, num_queued=int(position > 0), compute_s=1.0, lookahead_s=2.0)
    server.send(peer, Heartbeat(0, 0, WorkerReport(), micro_batches=loop))
    reply = server.last(peer, HeartbeatReply)
    return None if reply is None else reply.micro_batches


# --- workers whose loops differ -----------------------------------------------------------------------------


@pytest.mark.parametrize("crashes", [False, True])
def test_misconfigured_worker_does_not_block_the_run_after_it_has_left(crashes: bool) -> None:
    """The run continues at step 10, which that worker had reached, although the micro-batches have new numbers."""
    server = start(1, 2, 3)
    report(server, 1, per_step=64, position=640)
    report(server, 2)
    assert isinstance(server.error(2), ConfigError)
    if crashes:
        server.drop(1)
    else:
        server.send(1, Leave(LeaveReason.LEFT))
    assert report(server, 3) == MicroBatchAssignment(43, (40, 41, 42))
    assert server.machine.micro_batches.progress == 0.1


# --- the warning about micro-batches that are not trained ---------------------------------------------------


def warnings(server: ScriptedServer) -> list[str]:
    return [line.text for line in server.logged(LogLine) if "micro-batches" in line.text]


LOST = ["worker w1 held about 3 micro-batches, which no other worker will train"]


def test_worker_that_returns_after_a_cut_causes_no_warning() -> None:
    server = start(1, 2)
    report(server, 1)
    server.drop(1)
    server.hello(3, "w1", was_cut=True)
    assert report(server, 3) == MicroBatchAssignment(3, (0, 1, 2))
    server.tick(server.now + 100)
    assert warnings(server) == []


def test_worker_that_leaves_causes_a_warning_at_once() -> None:
    server = start(1, 2)
    report(server, 1)
    server.send(1, Leave(LeaveReason.LEFT))
    assert warnings(server) == LOST


def test_crashed_worker_causes_a_warning_after_the_recovery_timeout_although_it_was_restarted() -> None:
    server = start(1, 2)
    report(server, 1)
    server.drop(1)
    deadline_s = server.now + server.machine.limits.recovery_timeout_s
    server.hello(3, "w1", incarnation=incarnation("another process"))
    report(server, 3)
    server.tick(deadline_s - 1)
    assert warnings(server) == []
    assert server.machine.next_wakeup() == deadline_s
    server.tick(deadline_s)
    server.tick(deadline_s + 1)
    assert warnings(server) == LOST


def test_absent_worker_causes_a_warning_when_the_run_ends() -> None:
    server = ScriptedServer(config={"steps": 100, "rounds": 1}, limits={"round_timeout_s": 10.0}).start(1, 2)
    report(server, 1)
    server.drop(1)
    server.contribute(2)
    server.contribute(2)
    assert warnings(server) == []
    server.tick(server.now + 10)
    assert server.machine.phase is ServerPhase.FINISHED
    assert warnings(server) == LOST


# --- a server whose options conflict with the run's ---------------------------------------------------------


@pytest.fixture
def saved() -> SavedState:
    server = start(1)
    server.contribute(1)
    *_, state = server.machine.iter_saved_state()
    assert state is not None
    return state


def test_server_does_not_start_with_options_that_conflict_with_its_checkpoint(saved: SavedState) -> None:
    with pytest.raises(ConfigError, match="--max-steps"):
        ServerStateMachine(RunConfig(max_steps=100), ServerLimits(min_workers=2), RUN_ID, 0.0, saved)


def test_finished_run_is_not_extended_with_conflicting_options(saved: SavedState, tmp_path: Path) -> None:
    store = CheckpointStore(tmp_path)
    path = store.write(replace(saved, finish_reason="done"))
    with pytest.raises(ConfigError, match="--max-steps"):
        load_start_state(store, ServerOptions(config=RunConfig(max_steps=100), checkpoint_dir=tmp_path, resume=True))
    assert store.list_paths() == [path]
    store.close()


def test_failed_start_of_training_leaves_the_server_unchanged(saved: SavedState) -> None:
    machine = ServerStateMachine(RunConfig(max_steps=100), ServerLimits(), RUN_ID, 0.0)
    machine.layout = saved.layout
    machine.enter_phase(ServerPhase.RECOVERING)
    with pytest.raises(ConfigError):
        Training(machine, saved.replica, UnconfirmedRun(machine.limits, 0.0), saved.config)
    assert (machine.phase, machine.terms.current) == (ServerPhase.RECOVERING, 1)


@pytest.mark.parametrize("splitting", [(1, 2, 3), (3,)], ids=["all workers", "one false report"])
def test_conflicting_options_do_not_end_the_workers_that_hold_the_run(splitting: tuple[int, ...]) -> None:
    """The workers retry until the server is restarted with other options. A single report is outvoted."""
    run = RecoveryScenario(1, 2, 3)
    run.server = ScriptedServer(config={"max_steps": 100})
    for peer in (3, 1, 2):
        run.reconnect(peer, config=replace(run.report["config"], split_work=peer in splitting))
    run.send_snapshot(1)
    if len(splitting) > 1:
        assert isinstance(run.server.error(1), RejectedError)
        assert run.server.machine.replica is None
    else:
        assert run.server.machine.phase is ServerPhase.SYNCING
