"""Audited workers that train in turn in the test process, and a proxy that makes a server unreachable."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

import loscar
from loscar._join import internal_join_options
from loscar_cli.link_spec import LinkSpec
from loscar_cli.netem.proxy import LinkProxy
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_lab.tasks.models import mlp
from loscar_proto.rpc.address import parse_address
from tests.harness.processes.chaos_run.audit import AuditResult, RunRecords, audit
from tests.harness.processes.chaos_run.audit_log import AuditLog
from tests.harness.processes.commands import Process, Server, free_address, status_of, wait_until
from tests.harness.processes.event_log_reader import read_events
from tests.harness.protocol.session_engine import engine_of, leader_of

CONFIG = RunConfig(seed=7, density=0.2, local_steps=2, final_round=FinalRound.NONE)
"""Run configuration that `AuditedWorkers.server_flags` passes to the server."""


class HeldRound(NamedTuple):
    """The last committed round and its digest, and the incarnations that have contributed to the next round."""

    last_round: int
    digest: int
    contributors: set[str]


class AuditedWorkers:
    """Workers of one run that keep audit logs. The server must be started with `server_flags`.

    Args:
        directory: Directory for the audit logs and the server's event log.
        hidden_size: Width of the model, which has 75 parameters for each hidden unit.
    """

    def __init__(self, directory: Path, hidden_size: int = 64) -> None:
        self._layer_sizes = (64, hidden_size, 10)
        self.directory = directory
        self.sessions: dict[str, loscar.Session] = {}
        self.audit_logs: dict[str, AuditLog] = {}
        self.paused: set[str] = set()
        """Names of the workers that `step` currently skips."""
        self._models: dict[str, torch.nn.Module] = {}
        self._rng = np.random.default_rng(0)
        with torch.random.fork_rng(devices=()):
            torch.manual_seed(CONFIG.seed)
            self._model = mlp(self._layer_sizes)
        self.initial = torch.cat([p.detach().reshape(-1) for p in self._model.parameters()]).numpy().copy()

    @property
    def server_flags(self) -> list[str]:
        """Command-line options for `loscar server`."""
        flags = ["--run-name", "crew", "--seed", str(CONFIG.seed), "--density", str(CONFIG.density)]
        flags += ["--local-steps", str(CONFIG.local_steps), "--final-round", CONFIG.final_round.value]
        return [*flags, "--event-log", str(self.directory / "events.jsonl")]

    def join(self, servers: dict[str, str], **options: Any) -> None:
        """Join workers concurrently and wait for all of them. `servers` maps each worker name to its addresses."""

        def join_one(name: str) -> loscar.Session:
            model = self._models[name] = mlp(self._layer_sizes)
            model.load_state_dict(self._model.state_dict())
            audit_log = self.audit_logs[name] = AuditLog(self.directory, name, model)
            with internal_join_options(observer=audit_log):
                return loscar.join(servers[name], model, name=name, **options)

        with ThreadPoolExecutor(len(servers)) as pool:
            self.sessions |= dict(zip(servers, pool.map(join_one, servers), strict=True))

    def step(self) -> None:
        """Take one local step on each worker that is not paused."""
        for name in self.sessions.keys() - self.paused:
            session, audit_log = self.sessions[name], self.audit_logs[name]
            if session.finished:
                continue
            audit_log.before_step()
            with torch.no_grad():
                for p in self._models[name].parameters():
                    p.add_(torch.from_numpy(self._rng.normal(0, 0.01, tuple(p.shape)).astype(np.float32)))
            audit_log.after_step()
            session.step()
        time.sleep(0.002)

    def train_until(self, condition: Callable[[], Any], what: str) -> Any:
        """Take steps until `condition` returns a true value, and return that value."""

        def step_and_check() -> Any:
            self.step()
            return condition()

        return wait_until(step_and_check, what)

    def wait_for_rounds(self, server: Server, rounds: int = 3) -> None:
        goal = status_of(server.address).round + rounds
        self.train_until(lambda: status_of(server.address).round >= goal, "rounds advance")

    def events(self, kind: str) -> list[dict[str, Any]]:
        """Return the events of one kind that the servers have logged."""
        return [event for event in read_events(self.directory / "events.jsonl") if event["event"] == kind]

    def hold_round_open(self) -> HeldRound:
        """Pause training once all workers but the last have contributed to the open round."""
        *others, last = self.sessions
        self.paused = {last}
        mailbox = leader_of(self.sessions[last]).servers.primary.mailbox
        contributors = [self.sessions[name] for name in others]

        def is_held_open() -> bool:
            """Return whether all workers are in the same round and only the last one has yet to contribute."""
            same_position = len({engine_of(s).replica.position for s in self.sessions.values()}) == 1
            return (
                same_position
                and mailbox.pending_round is not None
                and all(s.status.contributions["outstanding"] for s in contributors)
            )

        self.train_until(is_held_open, "all workers but one have contributed")
        self.paused = set(self.sessions)
        replicas = [engine_of(session).replica for session in self.sessions.values()]
        [(round_, digest)] = {(replica.position.round, replica.digest) for replica in replicas}
        return HeldRound(round_, digest, {engine_of(s).membership.incarnation.hex() for s in contributors})

    def assert_round_resumes(self, server: Server, held: HeldRound) -> None:
        """Check that a second server continues the run in a new term, with the contributions that were in flight."""
        self.train_until(lambda: len(self.events("running")) == 2, "the run resumes")
        running = self.events("running")[1]
        assert (running["term"], running["position"], running["recovered"]) == (2, [1, held.last_round], True)
        self.paused = set()
        self.wait_for_rounds(server)
        first = next(event for event in self.events("round") if event["term"] == 2)
        assert (first["round"], first["previous"]) == (held.last_round + 1, held.digest)
        assert held.contributors <= {incarnation for bucket in first["buckets"] for incarnation in bucket}
        for session in self.sessions.values():
            assert (session.status.reconnects, session.status.contributions["deferred"]) == (1, 0)

    def end_and_audit(self, server: Server, **others: Process) -> None:
        """End the run, and check that no contribution was lost or counted twice."""
        server.end_run()
        result = self.finish_and_audit(others, others.values())
        assert result.failures == []
        assert result.lost == result.doubled == 0
        assert server.wait() == 0, server.err
        assert "Traceback" not in server.err

    def finish_and_audit(self, others: Iterable[str] = (), processes: Iterable[Process] = ()) -> AuditResult:
        """Train until the run finishes, then audit it. `others` have left, or run in `processes`."""
        self.paused = set()
        self.train_until(lambda: all(s.finished for s in self.sessions.values()), "the run ends")
        for name, session in self.sessions.items():
            session.close()
            self.audit_logs[name].close(session)
        for process in processes:  # A worker completes its audit log when it exits.
            assert process.wait() == 0, process.err
        names = [*self.sessions, *others]
        return audit(RunRecords.read(self.directory, names), names, CONFIG.seed, self.initial)

    def close(self) -> None:
        for session in self.sessions.values():
            session.close()


class SwitchableProxy:
    """A proxy at a fixed address that forwards to a server while enabled and refuses connections while disabled.

    Args:
        target: Address of the server. A change takes effect at the next `enable`.
        link: Specification of the emulated link, as accepted by `LinkSpec.parse`.
    """

    def __init__(self, target: str, link: str = "none") -> None:
        self.address = free_address()
        self.target = target
        self._link = LinkSpec.parse(link)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._proxy: LinkProxy | None = None
        self.enable()

    def enable(self) -> None:
        proxy = self._proxy = LinkProxy(*parse_address(self.target, "target"), self._link)
        host, port = parse_address(self.address, "gate")
        asyncio.run_coroutine_threadsafe(proxy.start(host, port), self._loop).result(10)

    def disable(self) -> None:
        """Stop forwarding and drop all data in flight."""
        if self._proxy is not None:
            asyncio.run_coroutine_threadsafe(self._proxy.close(), self._loop).result(10)
            self._proxy = None

    def close(self) -> None:
        self.disable()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
