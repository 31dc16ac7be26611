"""On a disk that gets full, every file that the project writes is what it was before: nothing is left of what had no
room."""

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
import torch
from paths import HARNESS
from PIL import Image
from processes import Processes
from safetensors.numpy import load_file

from loscar._runner.checkpoint import save_worker_checkpoint
from loscar._runner.eval_snapshots import EvalSnapshotWriter
from loscar.tasks.tiny_imagenet import _pixels
from loscar_cli.run_dir.writer import RunDirectory
from loscar_cli.tls.certificates import create_identity
from loscar_core.errors import LoscarError, ResourceError
from loscar_core.protocol.layout import Layout, TensorSpec
from loscar_core.server.status import RunStatus
from loscar_lab.report import plots
from loscar_proto.formats.model_file import save_model
from loscar_proto.rpc.join_url import JoinUrlIssuer
from loscar_proto.system.atomic_files import write_json
from loscar_server.config import ServerOptions
from loscar_server.event_log import EventLog, read_events
from loscar_server.process import ServerProcess


@contextmanager
def room_for(size: int) -> Iterator[None]:
    """Files cannot grow beyond so many bytes: a write takes what there is room for, and the next one fails."""
    _, most = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, most))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (most, most))


def contents(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def state(folder: Path) -> None:
    save_worker_checkpoint(folder / "w.state", {"session": {"live": torch.rand(500)}, "optimizer": {}, "batches": {}})


def model(folder: Path) -> None:
    layout = Layout((TensorSpec("weight", (500,), "float32"),))
    save_model(folder / "m.safetensors", layout, np.random.rand(500).astype(np.float32), np.empty(0, np.float32))


def figures(folder: Path) -> None:
    write_json(folder / "w.json", np.random.rand(100).tolist())


def identity(folder: Path) -> None:
    create_identity(folder / JoinUrlIssuer.IDENTITY_FILE)


def picture(folder: Path) -> None:
    figure = plots.new_figure(2, 3)
    figure.text(0.1, 0.5, str(np.random.rand()))
    plots.save(figure, folder / "picture.png")


def summary(folder: Path) -> None:
    run = RunDirectory(folder, resume=True)
    run.write_options(Namespace(**{f"option{i}": float(np.random.rand()) for i in range(40)}))


def status(folder: Path) -> None:
    RunDirectory(folder, resume=True).append_metrics(RunStatus(run_name="x" * 1000))


def evaluation(folder: Path) -> None:
    RunDirectory(folder, resume=True).append_evaluation({"values": np.random.rand(50).tolist()})


@pytest.mark.parametrize(
    "write",
    [state, model, figures, identity, picture, summary, status, evaluation],
    ids=lambda w: w.__name__,
)
def test_a_file_stays_what_it_was(write: Callable[[Path], None], tmp_path: Path) -> None:
    write(tmp_path)
    before = contents(tmp_path)
    share = 1.5 if write in (status, evaluation) else 0.5  # these append
    with room_for(int(share * max(map(len, before.values())))), pytest.raises((OSError, LoscarError)):
        write(tmp_path)
    assert contents(tmp_path) == before
    write(tmp_path)
    assert contents(tmp_path) != before


def test_a_large_state_says_why_it_cannot_be_written(tmp_path: Path) -> None:
    large = {"session": {"live": torch.rand(100_000)}, "optimizer": {}, "batches": {}}
    with room_for(10_000), pytest.raises(OSError, match="File too large"):
        save_worker_checkpoint(tmp_path / "w.state", large)


def test_a_file_that_is_mapped_has_its_room_from_the_beginning(tmp_path: Path) -> None:
    """Otherwise the process ends by a signal once the disk is full."""
    path = tmp_path / "w.slots"
    with room_for(50_000), pytest.raises(OSError, match="large"):
        EvalSnapshotWriter(path, 100_000)
    assert list(tmp_path.iterdir()) == []
    EvalSnapshotWriter(path, 100_000)
    assert 512 * path.stat().st_blocks >= 2 * 4 * 100_000


@pytest.mark.slow
def test_what_only_records_a_run_never_ends_it(processes: Processes, tmp_path: Path) -> None:
    """The disk under its tables is full from the start, or gets full; it trains to its end and saves the model."""
    out, events = tmp_path / "out", tmp_path / "events"
    metrics, rounds = out / "metrics.jsonl", out / "workers" / "w0.rounds.jsonl"
    rounds.parent.mkdir(parents=True)
    for path in (metrics, events):
        path.symlink_to("/dev/full")
    options = f"--task tiny_task:Tiny --workers 1 --link none --rounds 60 --eval-every 20 --output {out}"
    run = processes.line(f"ulimit -f 8; exec loscar run {options}", cwd=HARNESS)  # no file may have more than 8 KiB
    assert run.wait() == 0, run.err
    assert load_file(out / "model.safetensors")
    assert json.loads((out / "summary.json").read_text())["rounds"] == 60
    assert f"{metrics} cannot be written: No space left on device; continuing without it" in run.err
    said = f"--rounds-log {rounds} cannot be written: File too large; continuing without it"
    assert (out / "logs" / "w0.log").read_text().count(said) == 1
    assert 0 < len(rounds.read_text().splitlines()) < 60
    server = processes.server("--event-log", str(events))
    server.signal(signal.SIGTERM)
    assert server.wait() == 128 + signal.SIGTERM
    assert f"--event-log {events} cannot be written: No space left on device; continuing without it" in server.err
    assert Path("/dev/full").is_char_device()


@pytest.mark.slow
def test_a_run_waits_for_room_for_its_model(processes: Processes, tmp_path: Path) -> None:
    """It is nowhere else: the processes that had it end with the run."""
    model = tmp_path / "out" / "model.safetensors"
    model.parent.mkdir()
    model.symlink_to("/dev/full")
    options = ["--task", "tiny_task:Tiny", "--workers", "1", "--link", "none", "--rounds", "5"]
    run = processes.loscar("run", *options, "--output", str(model.parent), cwd=HARNESS)
    run.says(f"{model} cannot be written: No space left on device; retrying for 10 minutes")
    model.unlink()
    assert run.wait() == 0, run.err
    assert load_file(model)


def test_a_disk_that_is_full_from_the_start_is_no_wrong_option(tmp_path: Path) -> None:
    """systemd starts a server again after this error, and not after one that another attempt does not change."""
    with room_for(0), pytest.raises(ResourceError, match=f"checkpoints in {tmp_path}: File too large"):
        ServerProcess(ServerOptions(checkpoint_dir=tmp_path))


def test_events_after_a_full_disk_are_whole(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    log = EventLog(path)
    log.write("notice", 1, text="one")
    with room_for(path.stat().st_size + 20):
        log.write("notice", 1, text="two")
    log.write("notice", 1, text="three")
    log.close()
    assert [event["text"] for event in read_events(path)] == ["one", "three"]
    assert path.read_text().count("\n") == 2


def test_decoded_images_are_kept_whole_or_not_at_all(tmp_path: Path) -> None:
    image = tmp_path / "0.JPEG"
    Image.new("RGB", (64, 64), (200, 10, 10)).save(image)
    with room_for(5000):
        decoded = _pixels(tmp_path, "train", [image])
    assert [path.name for path in tmp_path.iterdir()] == ["0.JPEG"]
    assert (_pixels(tmp_path, "train", [image]) == decoded).all()
    assert len(list(tmp_path.iterdir())) == 2
