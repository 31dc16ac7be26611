"""Tests of `loscar fetch` against real servers: successful downloads and each kind of failure."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import grpc
import pytest
import torch
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

import loscar
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.rpc.channel import FETCH_MODEL_METHOD, NO_PROXY_OPTION
from tests.harness.processes.commands import (
    Process,
    Processes,
    Server,
    authenticate,
    status_of,
    token_flags,
    wait_until,
)

TASK = "tests.harness.scripts.tiny_task:Normalised"

pytestmark = pytest.mark.timeout(180)


def train(processes: Processes, server: Server, *flags: str) -> Process:
    return processes.loscar("join", server.address, "--task", TASK, "--step-time", "2ms", *flags)


def fetch(processes: Processes, *arguments: str) -> Process:
    process = processes.loscar("fetch", *arguments)
    process.wait()
    return process


@pytest.mark.extended
def test_fetch_downloads_model_from_running_server(processes: Processes, tmp_path: Path) -> None:
    """The download requires the token and returns the model of the last committed round."""
    flags = ["--start-delay", "0s", "--density", "0.3", "--local-steps", "2", *token_flags("t"), "--linger", "1h"]
    server = processes.server(*flags)
    train(processes, server, *token_flags("t")).wait_for_output("joined run")
    rejected = fetch(processes, server.address, "--output", str(tmp_path / "no"))
    assert rejected.wait() == 11, rejected.err
    assert not (tmp_path / "no").exists()

    options = (server.address, *token_flags("t"), "--json", "--output")
    rounds = []
    for name in ("first.safetensors", "second.safetensors"):
        goal = rounds[-1] if rounds else 0

        def round_advanced(goal: int = goal) -> bool:
            status = processes.loscar("status", server.address, *token_flags("t"), "--json")
            assert status.wait() == 0, status.err
            return int(json.loads(status.out)["round"]) > goal

        wait_until(round_advanced, "another round is committed")
        process = fetch(processes, *options, str(tmp_path / name))
        assert process.wait() == 0, process.err
        result = json.loads(process.out)
        assert (result["run_id"], result["phase"], result["term"]) == (server.run_id, "running", 1)
        assert result["file"] == str(tmp_path / name)
        with safe_open(tmp_path / name, framework="numpy") as file:
            metadata = file.metadata()
        assert metadata == {"format": "pt"}, "every release of `from_pretrained` accepts only this metadata"
        rounds.append(result["round"])
    assert rounds[0] < rounds[1]
    first, second = (load_file(tmp_path / f"{n}.safetensors") for n in ("first", "second"))
    assert "1.running_mean" in first, "the model must include its buffers"
    assert any((first[name] != second[name]).any() for name in first)

    process = fetch(processes, server.address, *token_flags("t"), "--output", str(tmp_path / "text"))
    assert process.out.startswith(f"{tmp_path / 'text'}: ")
    assert f"of run {server.run_id[:8]} (running)" in process.out


@pytest.mark.slow
def test_final_model_matches_worker_model_and_can_be_evaluated(processes: Processes, tmp_path: Path) -> None:
    """After the run has finished, the default output file equals the model that the worker saved."""
    flags = ["--start-delay", "0s", "--density", "0.3", "--local-steps", "2", "--rounds", "4", "--linger", "1h"]
    server = processes.server(*flags)
    worker_model = tmp_path / "ends.safetensors"
    worker = train(processes, server, "--save-model", str(worker_model))
    assert worker.wait() == 0, worker.err
    assert status_of(server.address).phase == "finished"
    process = processes.loscar("fetch", server.address, "--json", cwd=tmp_path)
    assert process.wait() == 0, process.err
    assert json.loads(process.out)["phase"] == "finished"
    assert (tmp_path / "model.safetensors").read_bytes() == worker_model.read_bytes()
    fetched = load_file(worker_model)
    assert json.loads(process.out)["bytes"] == sum(values.nbytes for values in fetched.values())
    evaluation = processes.loscar("evaluate", str(tmp_path / "model.safetensors"), "--task", TASK, "--json")
    assert evaluation.wait() == 0, evaluation.err
    assert 0 <= json.loads(evaluation.out)["accuracy"] <= 1


def test_fetch_fails_cleanly_without_model_or_server(processes: Processes, tmp_path: Path) -> None:
    server = processes.server()
    process = fetch(processes, server.address, "--output", str(tmp_path / "m"))
    assert process.wait() == 22
    assert "this server has no model yet" in process.err
    assert "Traceback" not in process.err
    server.signal(signal.SIGKILL)
    server.wait()
    process = fetch(processes, server.address, "--output", str(tmp_path / "m"))
    assert process.wait() == 4, process.err
    assert not list(tmp_path.glob("m*"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("out", "cause"),
    [
        pytest.param("none/m.safetensors", "there is no directory", id="no directory"),
        pytest.param(".", "it is a directory", id="a directory"),
        pytest.param("/proc/m.safetensors", "--output /proc/m.safetensors cannot be written", id="read-only"),
    ],
)
def test_unwritable_output_is_named_in_error(processes: Processes, tmp_path: Path, out: str, cause: str) -> None:
    """Where possible, the problem is detected before the server is contacted."""
    server = processes.server("--start-delay", "0s", "--local-steps", "2")
    worker = train(processes, server)
    worker.wait_for_output("joined run")
    wait_until(lambda: status_of(server.address).round > 0, "a round is committed")
    process = processes.loscar("fetch", server.address, "--output", out, cwd=tmp_path)
    assert process.wait() in (3, 21), process.err
    assert cause in process.err
    assert "Traceback" not in process.err


def test_full_disk_leaves_no_partial_file(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--start-delay", "0s", "--local-steps", "2")
    train(processes, server).wait_for_output("joined run")
    wait_until(lambda: status_of(server.address).round > 0, "a round is committed")
    directory = tmp_path / "models"
    directory.mkdir()
    (directory / "model.safetensors").write_text("mine")
    limited = "import resource as r; r.setrlimit(r.RLIMIT_FSIZE, (300, 300)); import runpy; "
    limited += "runpy.run_module('loscar_cli', run_name='__main__')"
    for options in ([], ["--output", "model.safetensors"]):
        process = processes.python("-Bc", limited, "fetch", server.address, *options, cwd=directory)
        assert process.wait() == 21
        assert "cannot be written: File too large" in process.err
        assert {path.name: path.read_text() for path in directory.iterdir()} == {"model.safetensors": "mine"}


@pytest.mark.extended
def test_fetch_replaces_only_its_own_download_at_a_named_path(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--start-delay", "0s", "--local-steps", "2", "--rounds", "2", "--linger", "1h")
    assert train(processes, server, "--save-model", str(tmp_path / "final")).wait() == 0
    directory = tmp_path / "models"
    directory.mkdir()

    def fetch_name(*options: str) -> str:
        process = processes.loscar("fetch", server.address, "--json", *options, cwd=directory)
        assert process.wait() == 0, process.err
        name = str(json.loads(process.out)["file"])
        assert (directory / name).read_bytes() == (tmp_path / "final").read_bytes()
        return name

    # The pretrained model has the run's tensor names and shapes, and the metadata that Transformers writes.
    save_file(load_file(tmp_path / "final"), directory / "model.safetensors", {"format": "pt"})
    pretrained = (directory / "model.safetensors").read_bytes()
    (directory / "model-2.safetensors").symlink_to("unmounted")
    assert fetch_name() == "model-3.safetensors"
    for name in ("model.safetensors", "model.safetensors", "model-2.safetensors"):
        assert fetch_name("--output", name) == name
    assert (directory / "model-earlier.safetensors").read_bytes() == pretrained
    assert os.readlink(directory / "model-2-earlier.safetensors") == "unmounted"
    assert len(os.listdir(directory)) == 5


@pytest.mark.extended
def test_server_exit_waits_for_model_download(processes: Processes) -> None:
    """Downloading a billion parameters at 100 Mbit/s takes longer than a server lingers."""
    server = processes.server("--min-workers", "1", "--linger", "0s", "--final-round", "none")
    model = torch.nn.Linear(4096, 2048, bias=False)
    # The window stays small, so the server cannot send ahead.
    with grpc.insecure_channel(server.address, [NO_PROXY_OPTION, ("grpc.http2.bdp_probe", 0)]) as channel:
        with loscar.join(server.address, model) as session:
            call = channel.unary_stream(FETCH_MODEL_METHOD, None, pb.ModelChunk.FromString)(
                b"", metadata=authenticate(channel)
            )
            first = next(call)
            session.stop_run()
            session.finish()
        server.wait_for_output("waiting for model downloads to finish")
        assert sum(len(chunk.values) for chunk in (first, *call)) == model.weight.nbytes
    assert server.wait() == 0
