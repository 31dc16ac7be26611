"""Tests of recovery from crashed, stalled or partitioned servers and workers, with an audit of all contributions."""

from __future__ import annotations

import json
import signal
import threading
from contextlib import closing

import numpy as np
import pytest
from torch import nn

import loscar
from loscar_core.errors import ReplicaDivergedError
from tests.harness.processes.audited_workers import CONFIG, AuditedWorkers, SwitchableProxy
from tests.harness.processes.commands import DEADLINE_S, Processes, Server, status_of
from tests.harness.protocol.session_engine import engine_of

pytestmark = pytest.mark.timeout(120)


@pytest.mark.smoke
def test_server_crash_loses_no_contributions_in_flight(processes: Processes, crew: AuditedWorkers) -> None:
    """The server is killed after two of three workers have contributed to the open round.

    Its successor has no checkpoint. It recovers the workers' state and receives both contributions again.
    """
    first = processes.server(*crew.server_flags, "--min-workers", "3")
    crew.join(dict.fromkeys(("w0", "w1", "w2"), first.address))
    crew.wait_for_rounds(first)
    held = crew.hold_round_open()
    first.signal(signal.SIGKILL)
    first.wait()
    second = processes.server(*crew.server_flags, "--min-workers", "3", listen=first.address)
    crew.assert_round_resumes(second, held)
    assert "the workers hold this run's model; recovering it" in second.err
    crew.end_and_audit(second)


@pytest.mark.slow
def test_server_with_other_options_refuses_to_recover_the_run(processes: Processes, crew: AuditedWorkers) -> None:
    first = processes.server(*crew.server_flags, "--min-workers", "1")
    crew.join({"w0": first.address})
    crew.wait_for_rounds(first)
    first.signal(signal.SIGKILL)
    first.wait()
    mistaken = processes.server(*crew.server_flags, "--seed", "77", listen=first.address)
    mistaken.wait_for_output("cannot continue with --seed 77")
    assert "resumed training" not in mistaken.err
    mistaken.signal(signal.SIGKILL)
    mistaken.wait()
    corrected = processes.server(*crew.server_flags, listen=first.address)
    corrected.wait_for_output("resumed training")
    crew.end_and_audit(corrected)


@pytest.mark.slow
def test_stop_request_survives_a_server_crash(processes: Processes, crew: AuditedWorkers) -> None:
    """The server is killed right after `loscar stop` returns, while the open round is still waiting for a worker."""
    first = processes.server(*crew.server_flags, "--min-workers", "3")
    crew.join(dict.fromkeys(("w0", "w1", "w2"), first.address))
    crew.wait_for_rounds(first)
    crew.hold_round_open()
    assert processes.loscar("stop", first.address).wait() == 0
    first.signal(signal.SIGKILL)
    first.wait()
    second = processes.server(*crew.server_flags, listen=first.address)
    audit = crew.finish_and_audit()
    assert audit.failures == []
    assert audit.lost == audit.doubled == 0
    second.signal(signal.SIGTERM)  # The server would otherwise linger.
    assert second.wait() == 0


@pytest.mark.slow
def test_replaced_server_refuses_the_workers_when_they_reach_it_again(
    processes: Processes, crew: AuditedWorkers
) -> None:
    """The workers' address moves to a replacement, back to the first server, which never stopped, and away again."""
    flags = [*crew.server_flags, "--min-workers", "3", "--recovery-timeout", "1s", "--start-delay", "300ms"]
    first, replacement = processes.server(*flags), processes.server(*flags)
    gate = SwitchableProxy(first.address)

    def move_address_to(server: Server) -> None:
        gate.disable()
        gate.target = server.address
        gate.enable()

    try:
        crew.join(dict.fromkeys(("w0", "w1", "w2"), gate.address))
        crew.wait_for_rounds(first)
        move_address_to(replacement)
        crew.train_until(lambda: all(engine_of(s).replica.position.term == 2 for s in crew.sessions.values()), "term 2")
        move_address_to(first)
        crew.train_until(lambda: "from a newer server" in str(status_of(first.address).warnings), "a worker is refused")
        assert not status_of(first.address).members
        move_address_to(replacement)
        crew.train_until(lambda: len(status_of(replacement.address).members) == 3, "all workers return")
        crew.wait_for_rounds(replacement)
        assert [e["term"] for e in crew.events("running")] == [1, 2]
        crew.end_and_audit(replacement)
    finally:
        gate.close()


@pytest.mark.slow
def test_stalled_worker_is_suspended_removed_and_can_return(processes: Processes, crew: AuditedWorkers) -> None:
    """A stalled worker is suspended and then removed. When it continues, it rejoins and sends its progress.

    When it stalls again, it keeps its name until its lease expires, and then a new process takes the name.
    """
    server = processes.server(
        *crew.server_flags, "--min-workers", "3", "--worker-timeout", "3s", "--round-timeout", "1s"
    )
    command = [
        "-m",
        "tests.harness.processes.chaos_run.worker",
        "--server",
        server.address,
        "--name",
        "stalling",
        "--slot",
        "2",
    ]
    command += ["--num-partitions", "3", "--folder", str(crew.directory)]
    command += ["--seed", str(CONFIG.seed), "--step-time", "0.01"]
    process = processes.python(*command)
    crew.join(dict.fromkeys(("w0", "w1"), server.address))
    crew.wait_for_rounds(server)

    def state() -> str | None:
        return next((m.state for m in status_of(server.address).members if m.name == "stalling"), None)

    process.signal(signal.SIGSTOP)
    crew.train_until(lambda: state() == "suspended", "the worker is suspended")
    crew.wait_for_rounds(server)
    crew.train_until(lambda: state() is None, "the worker is removed")
    status = processes.loscar("status", server.address, "--json")
    assert status.wait() == 0
    gone = [d for d in json.loads(status.out)["departures"] if d["name"] == "stalling"]
    assert [d["reason"] for d in gone] == ["lease-expired"]
    assert [e["reason"] for e in crew.events("gone")] == ["lease-expired"]
    assert "stalling left: no message for 3 s" in server.err
    crew.wait_for_rounds(server)

    process.signal(signal.SIGCONT)
    crew.train_until(lambda: state() == "active", "the worker rejoins")
    crew.wait_for_rounds(server)
    process.signal(signal.SIGSTOP)
    again = processes.python(*command)
    crew.train_until(lambda: len(crew.events("gone")) == 2, "the old process is removed")
    process.signal(signal.SIGKILL)
    crew.train_until(lambda: state() == "active", "the new process is active")
    crew.wait_for_rounds(server)
    crew.end_and_audit(server, stalling=again)


@pytest.mark.slow
def test_worker_with_a_diverging_replica_leaves(processes: Processes, crew: AuditedWorkers) -> None:
    """The worker receives one snapshot. When it diverges again, it fails and the other workers continue."""
    server = processes.server(*crew.server_flags, "--min-workers", "3")
    crew.join(dict.fromkeys(("w0", "w1", "bad"), server.address))
    crew.wait_for_rounds(server)
    replica = engine_of(crew.sessions["bad"]).replica
    next_digest = replica.next_digest
    replica.next_digest = lambda *round_: next_digest(*round_) ^ 1  # type: ignore[method-assign]
    with pytest.raises(ReplicaDivergedError, match="copy of the global model differs again"):
        crew.train_until(lambda: False, "the worker fails")
    bad = crew.sessions.pop("bad")
    crew.train_until(lambda: len(status_of(server.address).members) == 2, "the worker is removed")
    [gone] = [d for d in status_of(server.address).departures if d.name == "bad"]
    assert gone.reason == "diverged"
    crew.wait_for_rounds(server)
    bad.close()
    server.end_run()
    crew.train_until(lambda: all(s.finished for s in crew.sessions.values()), "the run ends")


def test_draining_worker_sends_all_its_progress(processes: Processes, crew: AuditedWorkers) -> None:
    server = processes.server(*crew.server_flags, "--min-workers", "3")
    crew.join(dict.fromkeys(("w0", "w1", "leaver"), server.address))
    crew.wait_for_rounds(server)
    leaver = crew.sessions["leaver"]
    crew.paused = {"leaver"}
    outcome: list[bool] = []
    draining = threading.Thread(target=lambda: outcome.append(leaver.drain(DEADLINE_S)))
    draining.start()
    crew.train_until(lambda: not draining.is_alive(), "the worker drains")
    assert outcome == [True]
    unsent = crew.audit_logs["leaver"].live() - engine_of(leaver).replica.vector
    np.testing.assert_allclose(unsent, 0, atol=1e-6)
    crew.sessions.pop("leaver").close()
    crew.audit_logs["leaver"].close(leaver)
    crew.wait_for_rounds(server)
    server.end_run()
    audit = crew.finish_and_audit(["leaver"])
    assert audit.failures == ["leaver holds another state than w0"], (
        "the only difference must be that the worker left at an earlier round"
    )


@pytest.mark.slow
def test_server_waits_until_its_workers_have_the_final_model(processes: Processes) -> None:
    """The transfer takes longer than the server's shutdown timeout, and `--linger` is zero."""
    server = processes.server("--min-workers", "1", "--rounds", "2", "--density", "0.01", "--linger", "0s")
    gate = SwitchableProxy(server.address, "down=8mbit")
    with closing(gate), loscar.join(gate.address, nn.Linear(2_000_000, 1)) as session:
        assert session.finish(timeout_s=60)
        assert server.wait() == 0, "the server must exit while the session is still open"
