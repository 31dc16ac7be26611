"""Tests that stopping a server pauses its run, with real processes and an audit of all contributions."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from audited_workers import AuditedWorkers, open_audited_workers
from processes import Processes, Server, free_address, status_of, token_flags, wait_until
from session_engine import engine_of

import loscar
from loscar_server.checkpoint import CheckpointStore
from loscar_server.event_log import read_events

pytestmark = pytest.mark.timeout(180)

PAUSED = 128 + signal.SIGTERM
GATED = """
import os, sys, time
from pathlib import Path
from loscar_cli.main import main
from loscar_server.checkpoint import CheckpointStore

gate, write = Path(os.environ["GATE"]), CheckpointStore.write

def slowly(*args):
    gate.with_suffix(".reached").touch()
    while not gate.exists():
        time.sleep(0.01)
    return write(*args)

CheckpointStore.write = slowly
sys.exit(main(sys.argv[1:]))
"""
"""Script of a server whose checkpoint writes block until the file $GATE exists."""


@pytest.fixture
def crew(tmp_path: Path) -> Iterator[AuditedWorkers]:
    with open_audited_workers(tmp_path) as workers:
        yield workers


def events(crew: AuditedWorkers, kind: str) -> list[dict[str, Any]]:
    return [e for e in read_events(crew.directory / "events.jsonl") if e["event"] == kind]


def wait_for_rounds(crew: AuditedWorkers, server: Server, rounds: int = 3) -> None:
    goal = status_of(server.address).round + rounds
    crew.train_until(lambda: status_of(server.address).round >= goal, "rounds advance")


def pause(server: Server) -> None:
    """Stop the server with SIGTERM, as a supervisor does, and check that it tells the workers to reconnect."""
    server.signal(signal.SIGTERM)
    assert server.wait() == PAUSED, server.err
    assert "pausing the run" in server.err
    assert "ending the run" not in server.err
    assert server.err.count("left: server-stopped (the server is shutting down)") == 3
    assert "Traceback" not in server.err


def assert_run_resumed(
    crew: AuditedWorkers, server: Server, contributors: list[str], digests: set[int], round_: int
) -> None:
    """Check that the run resumes in a new term with the contributions in flight, and that the audit passes."""
    crew.train_until(lambda: len(events(crew, "running")) == 2, "the run resumes")
    running = events(crew, "running")[1]
    assert (running["term"], running["position"], running["recovered"]) == (2, [1, round_], True)
    crew.paused = set()
    wait_for_rounds(crew, server)
    next_ = next(e for e in events(crew, "round") if e["term"] == 2)
    assert (next_["round"], next_["previous"] in digests) == (round_ + 1, True)
    assert set(contributors) <= {i for bucket in next_["buckets"] for i in bucket}
    assert all(s.status.reconnects == 1 for s in crew.sessions.values())
    assert all(s.status.contributions["deferred"] == 0 for s in crew.sessions.values())
    server.end_run()
    audit = crew.finish_and_audit()
    assert audit.failures == []
    assert audit.lost == audit.doubled == 0
    assert server.wait() == 0, server.err


@pytest.mark.parametrize("checkpoints", [True, False], ids=["from its checkpoint", "from its workers"])
@pytest.mark.slow
def test_paused_run_resumes_without_losing_contributions(
    processes: Processes, crew: AuditedWorkers, *, checkpoints: bool
) -> None:
    directory = crew.directory / "checkpoints"
    disk = ["--checkpoint-dir", str(directory), "--checkpoint-every", "1h", "--resume"] if checkpoints else []
    first = processes.server(*crew.server_flags, *disk, "--min-workers", "3")
    crew.join(dict.fromkeys(("w0", "w1", "w2"), first.address))
    wait_for_rounds(crew, first)
    contributors = [engine_of(s).membership.incarnation.hex() for s in crew.hold_round_open()]
    anchors = [engine_of(s).anchor for s in crew.sessions.values()]
    digests, [round_] = {a.digest for a in anchors}, {a.position.round for a in anchors}
    pause(first)
    if checkpoints:
        assert f"paused run crew at 1:{round_}, which is saved" in first.err
        store = CheckpointStore(directory)
        saved = store.load_newest()
        store.close()  # Release the directory's lock for the next server.
        assert saved is not None
        assert saved.replica.position.round == round_
        assert {saved.replica.digest} == digests
    else:
        assert f"at 1:{round_}, which the workers hold" in first.err
    assert not any(s.finished for s in crew.sessions.values())
    steps = {name: s.steps for name, s in crew.sessions.items()}
    crew.paused = {"w2"}
    for _ in range(5):  # Workers keep training without a server.
        crew.step()
    assert [s.steps - steps[name] for name, s in crew.sessions.items()] == [5, 5, 0]
    crew.paused = {"w0", "w1", "w2"}
    second = processes.server(*crew.server_flags, *disk, listen=first.address)
    assert ("resuming run" in second.err) == checkpoints
    assert_run_resumed(crew, second, contributors, digests, round_)


@pytest.mark.slow
def test_second_signal_does_not_wait_for_the_checkpoint(
    processes: Processes, crew: AuditedWorkers, tmp_path: Path
) -> None:
    """The server exits without a checkpoint, and its successor recovers the run from the workers."""
    gate, directory = tmp_path / "gate", tmp_path / "checkpoints"
    disk = ["--checkpoint-dir", str(directory), "--checkpoint-every", "1h"]
    address = free_address()
    arguments = ["server", "--listen", address, "--json", *crew.server_flags, *disk, "--min-workers", "3"]
    first = processes.python("-c", GATED, *arguments, GATE=str(gate))
    first.wait_for_output("listening")
    crew.join(dict.fromkeys(("w0", "w1", "w2"), address))
    crew.train_until(lambda: status_of(address).round >= 3, "rounds advance")
    contributors = [engine_of(s).membership.incarnation.hex() for s in crew.hold_round_open()]
    anchors = [engine_of(s).anchor for s in crew.sessions.values()]
    digests, [round_] = {a.digest for a in anchors}, {a.position.round for a in anchors}
    first.signal(signal.SIGTERM)
    wait_until(gate.with_suffix(".reached").exists, "the checkpoint write starts")
    assert first.popen.poll() is None
    first.signal(signal.SIGTERM)
    assert first.wait() == 130, first.err
    assert not list(directory.glob("*.safetensors"))
    second = processes.server(*crew.server_flags, *disk, "--resume", listen=address)
    assert "no checkpoint to resume from" in second.err
    assert_run_resumed(crew, second, contributors, digests, round_)


@pytest.mark.slow
def test_server_without_an_active_run_exits_on_the_first_signal(processes: Processes, crew: AuditedWorkers) -> None:
    waiting = processes.server(*crew.server_flags)
    waiting.signal(signal.SIGINT)
    assert waiting.wait() == PAUSED
    assert "Ctrl+C again" not in waiting.err
    assert "paused; this server had no run" in waiting.err
    finished = processes.server(*crew.server_flags, "--min-workers", "1", "--rounds", "3", "--linger", "1h")
    crew.join({"w0": finished.address})
    crew.train_until(lambda: crew.sessions["w0"].finished, "the run ends")
    finished.wait_for_output("run finished")
    finished.signal(signal.SIGTERM)
    assert finished.wait() == 0, finished.err


@pytest.mark.slow
def test_ctrl_c_pauses_the_run_and_stop_ends_it(processes: Processes, crew: AuditedWorkers) -> None:
    first = processes.server(*crew.server_flags, "--min-workers", "1", *token_flags("t"))
    crew.join({"w0": first.address}, network=loscar.NetworkOptions(token="t"))
    crew.train_until(lambda: len(events(crew, "round")) > 2, "rounds advance")
    first.signal(signal.SIGINT)
    assert first.wait() == PAUSED
    assert "Ctrl+C again ends the run" in first.err
    assert "ending the run" not in first.err
    second = processes.server(
        *crew.server_flags, "--min-workers", "1", *token_flags("t"), "--linger", "0s", listen=first.address
    )
    crew.train_until(lambda: len(events(crew, "running")) == 2, "the run resumes")
    stop = processes.loscar("stop", "--server", second.address)
    assert stop.wait() == 11, "stopping requires the token"
    stop = processes.loscar("stop", "--server", second.address, *token_flags("t"))
    assert stop.wait() == 0, stop.err
    crew.train_until(lambda: crew.sessions["w0"].finished, "the run ends")
    crew.close()
    assert second.wait() == 0
    assert "ending the run: loscar stop" in second.err
