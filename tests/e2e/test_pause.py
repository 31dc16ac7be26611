"""Tests that stopping a server pauses its run, with real processes and an audit of all contributions."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

import loscar
from loscar_server.checkpoint import CheckpointStore
from tests.harness.processes.audited_workers import AuditedWorkers
from tests.harness.processes.commands import Processes, Server, free_address, status_of, token_flags, wait_until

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


def pause(server: Server) -> None:
    """Stop the server with SIGTERM, as a supervisor does, and check that it tells the workers to reconnect."""
    server.signal(signal.SIGTERM)
    assert server.wait() == PAUSED, server.err
    assert "pausing the run" in server.err
    assert "ending the run" not in server.err
    assert server.err.count("left: the server is shutting down") == 3
    assert "Traceback" not in server.err


@pytest.mark.parametrize("checkpoints", [True, False], ids=["from its checkpoint", "from its workers"])
@pytest.mark.slow
def test_paused_run_resumes_without_losing_contributions(
    processes: Processes, crew: AuditedWorkers, *, checkpoints: bool
) -> None:
    directory = crew.directory / "checkpoints"
    disk = ["--checkpoint-dir", str(directory), "--checkpoint-every", "1h", "--resume"] if checkpoints else []
    first = processes.server(*crew.server_flags, *disk, "--min-workers", "3")
    crew.join(dict.fromkeys(("w0", "w1", "w2"), first.address))
    crew.wait_for_rounds(first)
    held = crew.hold_round_open()
    pause(first)
    if checkpoints:
        assert (
            f"paused run crew at round {held.last_round}, which is saved; to continue, repeat the command" in first.err
        )
        store = CheckpointStore(directory)
        saved = store.load_newest()
        store.close()  # Release the directory's lock for the next server.
        assert saved is not None
        assert saved.replica.position.round == held.last_round
        assert saved.replica.digest == held.digest
    else:
        assert f"at round {held.last_round}, which the workers hold" in first.err
    assert not any(s.finished for s in crew.sessions.values())
    steps = {name: s.steps for name, s in crew.sessions.items()}
    crew.paused = {"w2"}
    for _ in range(5):  # Workers keep training without a server.
        crew.step()
    assert [s.steps - steps[name] for name, s in crew.sessions.items()] == [5, 5, 0]
    crew.paused = {"w0", "w1", "w2"}
    second = processes.server(*crew.server_flags, *disk, listen=first.address)
    assert ("resuming run" in second.err) == checkpoints
    crew.assert_round_resumes(second, held)
    crew.end_and_audit(second)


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
    held = crew.hold_round_open()
    first.signal(signal.SIGTERM)
    wait_until(gate.with_suffix(".reached").exists, "the checkpoint write starts")
    assert first.popen.poll() is None
    first.signal(signal.SIGTERM)
    assert first.wait() == 130, first.err
    assert not list(directory.glob("*.safetensors"))
    second = processes.server(*crew.server_flags, *disk, "--resume", listen=address)
    assert "no checkpoint to resume from" in second.err
    crew.assert_round_resumes(second, held)
    crew.end_and_audit(second)


@pytest.mark.slow
def test_ctrl_c_pauses_the_run_and_stop_ends_it(processes: Processes, crew: AuditedWorkers) -> None:
    first = processes.server(*crew.server_flags, "--min-workers", "1", *token_flags("t"))
    crew.join({"w0": first.address}, network=loscar.NetworkOptions(token="t"))
    crew.train_until(lambda: len(crew.events("round")) > 2, "rounds advance")
    first.signal(signal.SIGINT)
    assert first.wait() == PAUSED
    assert "Ctrl+C again ends the run" in first.err
    assert "ending the run" not in first.err
    second = processes.server(
        *crew.server_flags, "--min-workers", "1", *token_flags("t"), "--linger", "0s", listen=first.address
    )
    crew.train_until(lambda: len(crew.events("running")) == 2, "the run resumes")
    stop = processes.loscar("stop", second.address)
    assert stop.wait() == 11, "stopping requires the token"
    stop = processes.loscar("stop", second.address, *token_flags("t"))
    assert stop.wait() == 0, stop.err
    crew.train_until(lambda: crew.sessions["w0"].finished, "the run ends")
    crew.close()
    assert second.wait() == 0
    assert "ending the run: loscar stop" in second.err
