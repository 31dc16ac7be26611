"""Tests of top-k selection with real processes: crashes, draining, shards and malformed messages."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import grpc
import numpy as np
import pytest
import torch
from processes import DEADLINE_S, Process, Processes, Server, free_address, status_of, wait_until
from raw_client import NO_BUFFERS, ManualWorker, RawStream, make_engine
from safetensors.numpy import load_file
from session_engine import engine_of

import loscar
from loscar.session import Session
from loscar_core.compression.index_coding import encode_indices
from loscar_core.protocol.messages import Contribution
from loscar_core.server.status import MemberStatus

pytestmark = pytest.mark.timeout(150)

TOPK = (
    "--selection",
    "topk",
    "--wire-dtype",
    "float32",
    "--start-delay",
    "300ms",
    "--recovery-timeout",
    "1s",
    "--run-name",
    "largest",
)


def wait_for_rounds(server: Server, rounds: int = 4) -> None:
    goal = int(status_of(server.address).round) + rounds
    wait_until(lambda: status_of(server.address).round >= goal, f"{rounds} more rounds")


def member(server: Server, name: str) -> MemberStatus | None:
    return next((m for m in status_of(server.address).members if m.name == name), None)


@pytest.mark.slow
@pytest.mark.parametrize("wire_dtype", ["float32", "int8"])
def test_run_survives_worker_and_server_crashes(processes: Processes, tmp_path: Path, wire_dtype: str) -> None:
    """A worker is killed and replaced. Then the server is, and its successor recovers the run from the workers."""
    address = free_address()
    flags = [*TOPK, "--density", "0.05", "--wire-dtype", wire_dtype, "--local-steps", "2"]
    started = 0

    def start(name: str) -> Process:
        nonlocal started
        started += 1
        files = ["--save-model", str(tmp_path / f"{name}.safetensors"), "--output", str(tmp_path)]
        command = ["worker", "--server", address, "--task", "digits", "--name", name, "--step-time", "4ms", *files]
        return processes.loscar(*command)

    first = processes.server(*flags, "--min-workers", "3", listen=address)
    workers = {name: start(name) for name in ("w0", "w1", "w2")}
    wait_until(lambda: status_of(address).round >= 4, "the run starts")

    workers["w2"].signal(signal.SIGKILL)
    wait_until(lambda: member(first, "w2") is None, "the server removes the worker")
    wait_for_rounds(first)
    workers["w2"] = start("w2")
    wait_until(lambda: (m := member(first, "w2")) is not None and m.contributed >= 3, "the new worker contributes")

    reached = status_of(address).round - 2
    first.signal(signal.SIGKILL)
    first.wait()
    second = processes.server(*flags, listen=address)
    wait_until(lambda: status_of(address).phase == "running", "the run resumes")
    assert status_of(address).term == 2
    assert status_of(address).round > reached
    wait_until(lambda: len(status_of(address).members) == 3, "all workers rejoin")
    wait_for_rounds(second)

    second.end_run()
    for name, worker in workers.items():
        assert worker.wait() == 0, f"{name}: {worker.err}"
    assert second.wait() == 0, second.err
    models = [load_file(tmp_path / f"{name}.safetensors") for name in workers]
    for model in models[1:]:
        assert all(model[key].tobytes() == value.tobytes() for key, value in models[0].items())
    for name in workers:
        counts = json.loads((tmp_path / "workers" / f"{name}.json").read_text())["contributions"]
        assert counts["sent"] == counts["included"] + counts["deferred"]
        assert counts["included"] >= 4
    assert "Traceback" not in first.err + second.err + "".join(w.err for w in workers.values())


class RandomWalkWorker:
    """A worker whose steps add random noise to a linear model, so that sent and unsent progress can be told apart."""

    def __init__(self, server: str, name: str, dimension: int = 500) -> None:
        self.model = torch.nn.Linear(dimension, 1, bias=False)
        with torch.no_grad():
            self.model.weight.zero_()
        self.rng = np.random.default_rng(len(name))
        self.session = loscar.join(server, self.model, name=name)

    def step(self) -> None:
        if not self.session.finished:
            size = self.model.weight.numel()
            with torch.no_grad():
                self.model.weight += torch.from_numpy(self.rng.normal(size=size).astype(np.float32))
            self.session.step()

    @property
    def unsent(self) -> np.ndarray:
        """Unsent progress: the local weights minus the anchor."""
        return self.model.weight.detach().numpy().ravel() - engine_of(self.session).anchor.vector


def join_workers(address: str, *names: str) -> list[RandomWalkWorker]:
    with ThreadPoolExecutor(len(names)) as pool:
        return list(pool.map(lambda name: RandomWalkWorker(address, name), names))


def step_until(workers: list[RandomWalkWorker], condition: Callable[[], bool], what: str) -> None:
    def once() -> bool:
        for worker in workers:
            worker.step()
        return condition()

    wait_until(once, what)


def test_draining_worker_sends_all_its_progress(processes: Processes) -> None:
    """The worker sends its largest changes first and continues until none are left."""
    server = processes.server(*TOPK, "--density", "0.1", "--local-steps", "1", "--min-workers", "2")
    stays, leaves = join_workers(server.address, "stays", "leaves")
    step_until([stays, leaves], lambda: status_of(server.address).round >= 3, "rounds are committed")
    assert np.abs(leaves.unsent).max() > 0.1
    with ThreadPoolExecutor(1) as pool:
        draining = pool.submit(leaves.session.drain, DEADLINE_S)
        step_until([stays], draining.done, "the worker drains")
        assert draining.result()
    np.testing.assert_allclose(leaves.unsent, 0, atol=1e-5)
    leaves.session.close()
    stays.session.close()


def test_each_shard_selects_within_its_own_range(processes: Processes) -> None:
    flags = [*TOPK, "--density", "0.1", "--local-steps", "1", "--min-workers", "2"]
    servers = [processes.server(*flags, "--shard", f"{i}/2", wait=False) for i in range(2)]
    for server in servers:
        server.wait_listening()
    workers = join_workers(";".join(server.address for server in servers), "w0", "w1")
    sessions: list[Session] = [worker.session for worker in workers]
    step_until(workers, lambda: all(status_of(s.address).round >= 4 for s in servers), "rounds on both")
    servers[0].end_run()
    with ThreadPoolExecutor(2) as pool:
        ending = [
            pool.submit(step_until, [worker], lambda s=worker.session: s.finished, "the end") for worker in workers
        ]
        for end in ending:
            end.result()
    first, second = (worker.model.weight.detach().numpy() for worker in workers)
    assert first.tobytes() == second.tobytes()
    for session in sessions:
        counts = session.status.contributions
        assert counts["sent"] == counts["included"] + counts["deferred"]
        session.close()


# --- Malformed messages ---

D, K = 60, 6


def make_messages(worker: ManualWorker, delta: np.ndarray) -> list[Contribution]:
    """Return the messages that a correct worker would send for the open round."""
    opened = worker.wait_open()
    worker.opened = None
    values = worker.engine.anchor.vector + delta
    messages = worker.engine.make_contribution(opened, values, NO_BUFFERS, 1, 0)
    assert messages
    return list(messages)


def close_round(worker: ManualWorker, delta: np.ndarray) -> None:
    """Contribute to the open round and wait until it is committed."""
    messages = make_messages(worker, delta)
    for message in messages:
        worker.stream.send(message)
    while worker.engine.anchor.position.round < messages[0].round:
        worker.pump()


OUT_OF_RANGE_INDICES = encode_indices(np.arange(1000, 1000 + K), 2000)
CORRUPTIONS: dict[str, tuple[Callable[[Contribution], Contribution], grpc.StatusCode, str]] = {
    "an index out of range": (
        lambda m: replace(m, indices=OUT_OF_RANGE_INDICES),
        grpc.StatusCode.INVALID_ARGUMENT,
        "MalformedMessageError",
    ),
    "a repeated index": (
        lambda m: replace(m, indices=b"\x00" + b"\xff"),  # More index steps than values.
        grpc.StatusCode.INVALID_ARGUMENT,
        "MalformedMessageError",
    ),
    "too many": (lambda m: replace(m, total=K + 1), grpc.StatusCode.INVALID_ARGUMENT, "the selection has 6 values"),
    "too few": (lambda m: replace(m, total=K - 1), grpc.StatusCode.INVALID_ARGUMENT, "the selection has 6 values"),
    "another base": (
        lambda m: replace(m, base=1),
        grpc.StatusCode.INVALID_ARGUMENT,
        "expected indices with base 0, got 1",
    ),
    "no indices": (
        lambda m: replace(m, indices=b"", total=0),
        grpc.StatusCode.INVALID_ARGUMENT,
        "the selection has 6 values",
    ),
    "a selection of another round": (
        lambda m: replace(m, checksum=1),
        grpc.StatusCode.FAILED_PRECONDITION,
        "SelectionMismatchError",
    ),
    "not a number": (
        lambda m: replace(m, values=np.full(K, np.nan, "<f4").tobytes()),
        grpc.StatusCode.INVALID_ARGUMENT,
        "NonFiniteError",
    ),
}


def test_invalid_contributions_are_rejected_and_have_no_effect(processes: Processes) -> None:
    server = processes.server(*TOPK, "--density", str(K / D))
    down = np.zeros(D, np.float32)
    down[::10] = -1.0
    with grpc.insecure_channel(server.address) as channel, RawStream(channel, deadline_s=140.0) as good:
        honest = ManualWorker(good, make_engine("good", D))
        honest.keep_alive()
        close_round(honest, down)
        for number, (corrupt, code, expected) in enumerate(CORRUPTIONS.values()):
            with RawStream(channel) as bad:
                liar = ManualWorker(bad, make_engine(f"bad{number}", D))
                liar.wait_open()
                [first_message] = make_messages(liar, down)
                bad.send(first_message)  # Rounds only wait for workers that have contributed.
                while (m := member(server, f"bad{number}")) is None or m.upload_state != "pending":
                    close_round(honest, down)
                while liar.engine.anchor.position.round < honest.engine.anchor.position.round:
                    liar.pump()
                [message] = make_messages(liar, np.full(D, 1e6, np.float32))
                bad.send(corrupt(message))
                status, details = bad.status()
            assert status is code, details
            assert expected in details
            close_round(honest, down)
        vector = honest.engine.anchor.vector
    assert vector.max() <= 0
    assert np.flatnonzero(vector).tolist() == np.flatnonzero(down).tolist()
    assert vector.min() >= -honest.engine.anchor.position.round
    assert sum(status_of(server.address).rejection_counts.values()) == len(CORRUPTIONS)
