"""`loscar fetch`: a model from real servers, and every reason for which there is none."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import grpc
import pytest
import torch
from paths import HARNESS
from processes import Process, Processes, Server, status_of, wait_until
from safetensors import safe_open
from safetensors.numpy import load_file

import loscar
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.rpc.channel import FETCH_MODEL_METHOD, NO_PROXY_OPTION

TASK = "tiny_task:Normalised"

pytestmark = pytest.mark.timeout(180)


def train(processes: Processes, server: Server, *flags: str) -> Process:
    return processes.loscar(
        "worker", "--server", server.address, "--task", TASK, "--step-time", "2ms", *flags, cwd=HARNESS
    )


def fetch(processes: Processes, *arguments: str) -> Process:
    done = processes.loscar("fetch", *arguments)
    done.wait()
    return done


def test_a_running_server_gives_its_model(processes: Processes, tmp_path: Path) -> None:
    """To whoever has the token, and each time that of the last committed round."""
    flags = ["--start-delay", "0s", "--density", "0.3", "--local-steps", "2", "--token", "t", "--linger", "1h"]
    server = processes.server(*flags)
    train(processes, server, "--token", "t").says("joined run")
    refused = fetch(processes, "--server", server.address, "--output", str(tmp_path / "no"))
    assert refused.wait() == 11, refused.err
    assert not (tmp_path / "no").exists()

    options = ("--server", server.address, "--token", "t", "--json", "--output")
    rounds = []
    for name in ("first.safetensors", "second.safetensors"):
        goal = rounds[-1] if rounds else 0

        def further(goal: int = goal) -> bool:
            found = processes.loscar("status", "--server", server.address, "--token", "t", "--json")
            assert found.wait() == 0, found.err
            return int(json.loads(found.out)["round"]) > goal

        wait_until(further, "another round")
        done = fetch(processes, *options, str(tmp_path / name))
        assert done.wait() == 0, done.err
        told = json.loads(done.out)
        assert (told["run_id"], told["phase"], told["term"]) == (server.run_id, "running", 1)
        assert told["file"] == str(tmp_path / name)
        with safe_open(tmp_path / name, framework="numpy") as file:
            said = file.metadata()
        assert said == {"format": "pt"}, "the only one that `from_pretrained` of every release takes"
        rounds.append(told["round"])
    assert rounds[0] < rounds[1]
    first, second = (load_file(tmp_path / f"{n}.safetensors") for n in ("first", "second"))
    assert "1.running_mean" in first, "its statistics are a part of a model"
    assert any((first[name] != second[name]).any() for name in first)

    done = fetch(processes, "--server", server.address, "--token", "t", "--output", str(tmp_path / "text"))
    assert done.out.startswith(f"{tmp_path / 'text'}: ")
    assert f"of run {server.run_id[:8]} at 1:" in done.out


@pytest.mark.slow
def test_what_a_run_has_left_is_evaluated(processes: Processes, tmp_path: Path) -> None:
    """The default file, of a server whose run is over; it is what the worker has left with, and a model of the task."""
    flags = ["--start-delay", "0s", "--density", "0.3", "--local-steps", "2", "--rounds", "4", "--linger", "1h"]
    server = processes.server(*flags)
    ends = tmp_path / "ends.safetensors"
    worker = train(processes, server, "--save-model", str(ends))
    assert worker.wait() == 0, worker.err
    assert status_of(server.address).phase == "finished"
    done = processes.loscar("fetch", "--server", server.address, "--json", cwd=tmp_path)
    assert done.wait() == 0, done.err
    assert json.loads(done.out)["phase"] == "finished"
    assert (tmp_path / "model.safetensors").read_bytes() == ends.read_bytes()
    fetched = load_file(ends)
    assert json.loads(done.out)["bytes"] == sum(values.nbytes for values in fetched.values())
    tested = processes.loscar("evaluate", str(tmp_path / "model.safetensors"), "--task", TASK, "--json", cwd=HARNESS)
    assert tested.wait() == 0, tested.err
    assert 0 <= json.loads(tested.out)["accuracy"] <= 1


def test_a_server_without_a_model_is_named(processes: Processes, tmp_path: Path) -> None:
    server = processes.server()
    done = fetch(processes, "--server", server.address, "--output", str(tmp_path / "m"))
    assert done.wait() == 22
    assert "this server has no model yet" in done.err
    assert "Traceback" not in done.err
    server.signal(signal.SIGKILL)
    server.wait()
    done = fetch(processes, "--server", server.address, "--output", str(tmp_path / "m"))
    assert done.wait() == 4, done.err
    assert not list(tmp_path.glob("m*"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("out", "cause"),
    [
        pytest.param("none/m.safetensors", "there is no directory", id="no directory"),
        pytest.param(".", "it is a directory", id="a directory"),
        pytest.param("/proc/m.safetensors", "--output /proc/m.safetensors cannot be written", id="no place for files"),
    ],
)
def test_a_file_that_cannot_be_written_is_named(processes: Processes, tmp_path: Path, out: str, cause: str) -> None:
    """Before anybody is asked, where that can be known."""
    server = processes.server("--start-delay", "0s", "--local-steps", "2")
    worker = train(processes, server)
    worker.says("joined run")
    wait_until(lambda: status_of(server.address).round > 0, "a round")
    done = processes.loscar("fetch", "--server", server.address, "--output", out, cwd=tmp_path)
    assert done.wait() in (3, 21), done.err
    assert cause in done.err
    assert "Traceback" not in done.err


def test_a_full_disk_leaves_nothing(processes: Processes, tmp_path: Path) -> None:
    full = Path("/dev/full")
    if not full.exists():
        pytest.skip("no /dev/full on this machine")
    server = processes.server("--start-delay", "0s", "--local-steps", "2")
    train(processes, server).says("joined run")
    wait_until(lambda: status_of(server.address).round > 0, "a round")
    os.symlink(full, tmp_path / "model.safetensors.part")
    done = fetch(processes, "--server", server.address, "--output", str(tmp_path / "model.safetensors"))
    assert done.wait() == 21
    assert "cannot be written: No space left on device" in done.err
    assert not os.path.lexists(tmp_path / "model.safetensors.part")
    assert not (tmp_path / "model.safetensors").exists()


def test_a_server_does_not_end_while_its_model_is_on_the_way(processes: Processes) -> None:
    """A billion parameters take longer over 100 Mbit/s than a server lingers."""
    server = processes.server("--min-workers", "1", "--linger", "0s", "--final-round", "none")
    model = torch.nn.Linear(4096, 2048, bias=False)
    # The window stays small, so the server cannot send ahead.
    with grpc.insecure_channel(server.address, [NO_PROXY_OPTION, ("grpc.http2.bdp_probe", 0)]) as channel:
        with loscar.join(server.address, model) as session:
            call = channel.unary_stream(FETCH_MODEL_METHOD, None, pb.ModelChunk.FromString)(b"")
            first = next(call)
            session.stop_run()
            session.finish()
        server.says("waiting for model downloads to finish")
        assert sum(len(chunk.values) for chunk in (first, *call)) == model.weight.nbytes
    assert server.wait() == 0
