"""Tests that a full disk leaves existing files unchanged and no partial files behind."""

from __future__ import annotations

import json
import resource
import signal
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from safetensors.numpy import load_file

from loscar_cli.run_dir.writer import RunDirectory
from loscar_cli.tls.certificates import create_self_signed_certificate
from loscar_core.errors import LoscarError, ResourceError
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.server.status import RunStatus
from loscar_core.system.atomic_files import write_json
from loscar_core.system.files import reserve_space
from loscar_lab.tasks.tiny_imagenet import _load_pixels
from loscar_proto.formats.model_file import save_model
from loscar_proto.rpc.join_url import JoinUrlIssuer
from loscar_server.config import ServerOptions
from loscar_server.event_log import EventLog
from loscar_server.process import ServerProcess
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Processes, free_port
from tests.harness.processes.event_log_reader import read_events


@contextmanager
def file_size_limit(size: int) -> Iterator[None]:
    """Limit files to `size` bytes. A write that crosses the limit is truncated, and the next write fails."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, hard_limit))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (hard_limit, hard_limit))


def contents(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def model(directory: Path) -> None:
    layout = Layout((TensorSpec("weight", (500,), "float32"),))
    save_model(directory / "m.safetensors", layout, np.random.rand(500).astype(np.float32), np.empty(0, np.float32))


def results(directory: Path) -> None:
    write_json(directory / "w.json", np.random.rand(100).tolist())


def identity(directory: Path) -> None:
    create_self_signed_certificate(directory / JoinUrlIssuer.IDENTITY_FILE)


def summary(directory: Path) -> None:
    run = RunDirectory(directory, resume=True)
    run.write_options(Namespace(**{f"option{i}": float(np.random.rand()) for i in range(40)}))


def status(directory: Path) -> None:
    RunDirectory(directory, resume=True).append_metrics(RunStatus(run_name="x" * 1000))


@pytest.mark.parametrize(
    "write",
    [model, results, identity, summary, status],
    ids=lambda w: w.__name__,
)
def test_failed_write_leaves_the_file_unchanged(write: Callable[[Path], None], tmp_path: Path) -> None:
    write(tmp_path)
    before = contents(tmp_path)
    factor = 1.5 if write is status else 0.5  # This one appends to its file.
    with file_size_limit(int(factor * max(map(len, before.values())))), pytest.raises((OSError, LoscarError)):
        write(tmp_path)
    assert contents(tmp_path) == before
    write(tmp_path)
    assert contents(tmp_path) != before


def test_memory_mapped_file_is_preallocated(tmp_path: Path) -> None:
    """Otherwise a full disk would kill the process with SIGBUS."""
    path = tmp_path / "mapped"
    with path.open("wb") as file:
        with file_size_limit(50_000), pytest.raises(OSError, match="large"):
            reserve_space(file, 800_000)
        reserve_space(file, 800_000)
    assert 512 * path.stat().st_blocks >= 800_000


@pytest.mark.slow
def test_unwritable_logs_do_not_end_the_run(processes: Processes, tmp_path: Path) -> None:
    """One log is unwritable from the start and two fill up, but the run finishes and saves its model."""
    out, events = tmp_path / "out", tmp_path / "events"
    metrics, rounds = out / "metrics.jsonl", out / "workers" / "w0.rounds.jsonl"
    events.symlink_to("/dev/full")
    address = f"127.0.0.1:{free_port()}"
    limited = "ulimit -f 8; exec loscar"  # Limit files to 8 KiB.
    options = f"--min-workers 1 --rounds 60 --sync-interval 100ms --linger 0s --output {out}"
    run = processes.shell(f"{limited} server --listen {address} {options}")
    worker = processes.shell(
        f"{limited} join {address} --task tiny_task:Tiny --name w0 --output {out}",
        cwd=tmp_path,
        PYTHONPATH=str(SCRIPTS),
    )
    assert [worker.wait(), run.wait()] == [0, 0], worker.err + run.err
    assert load_file(out / "model.safetensors")
    assert json.loads((out / "summary.json").read_text())["rounds"] == 60
    assert f"{metrics} cannot be written: File too large; continuing without it" in run.err
    message = f"{rounds} cannot be written: File too large; continuing without it"
    assert worker.err.count(message) == 1
    assert 0 < len(rounds.read_text().splitlines()) < 60
    server = processes.server("--event-log", str(events))
    server.signal(signal.SIGTERM)
    assert server.wait() == 128 + signal.SIGTERM
    assert f"--event-log {events} cannot be written: No space left on device; continuing without it" in server.err
    assert Path("/dev/full").is_char_device()


def test_full_disk_at_startup_is_a_resource_error(tmp_path: Path) -> None:
    """A supervisor should restart a server after a `ResourceError`, but not after a `ConfigError`."""
    expected = f"checkpoints in {tmp_path} cannot be written: File too large"
    with file_size_limit(0), pytest.raises(ResourceError, match=expected):
        ServerProcess(ServerOptions(checkpoint_dir=tmp_path))


def test_event_log_has_no_partial_lines_after_a_full_disk(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    log = EventLog(path)
    log.write("notice", 1, text="one")
    with file_size_limit(path.stat().st_size + 20):
        log.write("notice", 1, text="two")
    log.write("notice", 1, text="three")
    log.close()
    assert [event["text"] for event in read_events(path)] == ["one", "three"]
    assert path.read_text().count("\n") == 2


def test_decoded_image_cache_is_written_atomically(tmp_path: Path) -> None:
    image = tmp_path / "0.JPEG"
    Image.new("RGB", (64, 64), (200, 10, 10)).save(image)
    with file_size_limit(5000):
        decoded = _load_pixels(tmp_path, "train", [image])
    assert [path.name for path in tmp_path.iterdir()] == ["0.JPEG"]
    assert (_load_pixels(tmp_path, "train", [image]) == decoded).all()
    assert len(list(tmp_path.iterdir())) == 2
