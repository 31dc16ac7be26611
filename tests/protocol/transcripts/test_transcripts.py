"""Replays the transcripts in this directory and compares every line. See README.md."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from dataclasses import MISSING, dataclass, fields, is_dataclass
from enum import Enum
from pathlib import Path
from typing import Any

import pytest

from loscar_core.protocol.bitmaps import decode_bitmap
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import Heartbeat, HeartbeatReply, WorkerReport
from loscar_core.protocol.position import Position
from loscar_core.server import effects as fx
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member_table import Departure
from loscar_core.server.state_machine import ServerStateMachine
from tests.harness.protocol.cluster import Cluster, SimWorker, Stream

HERE = Path(__file__).parent
TICK_S, SLOW_LINK_S = 0.1, 1.0
"""Duration of a step or a normal message delivery, and of a delivery over a slow link."""
COORDINATES = 8
HEARTBEAT_S = 2.0
OMITTED_FIELDS = {
    *("protocol_version", "run_id", "incarnation", "layout", "heartbeat_s", "lease_s"),
    *("checksum", "vector_checksum", "elapsed_s", "elapsed_ms", "pause_ms"),
    *("local_steps", "overlap_steps", "steps", "any_run", "start_id", "server_id"),
}
"""Fields that are omitted because they would clutter the transcripts."""


@dataclass
class Line:
    """A message that one or more workers sent or received, or a server log entry if `names` is empty."""

    at: str
    names: list[str]
    form: str
    text: str

    def is_about(self, name: str) -> bool:
        return name in self.names or (not self.names and name in re.findall(r"\w+", self.text))

    def __str__(self) -> str:
        who = self.form.format(" ".join(self.names))
        return textwrap.fill(f"{self.at:>8}  {who:14}  {self.text}", 120, subsequent_indent=" " * 28)


class Conversation(Cluster):
    """A scripted cluster that records the messages between the server and the workers."""

    def __init__(self, workers: int, **settings: int) -> None:
        self.lines: list[Line] = []
        self.silent: set[str] = set()
        self.slow_links: set[str] = set()
        self._last_delivery_s: dict[SimWorker, float] = {}
        self._next_heartbeat_s: dict[SimWorker, float] = {}
        self._digests: dict[int, int] = {}
        super().__init__(0, RunConfig(**settings), num_parameters=COORDINATES, limits=ServerLimits(min_workers=workers))

    def worker(self, name: str) -> SimWorker:
        """Return the newest worker with this name, creating one if there is none."""
        matches = [worker for worker in self.workers if worker.name == name]
        return matches[-1] if matches else self.add_worker(name, seed=len(self.workers))

    def go(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK_S)):
            self.pass_time(TICK_S)
            connected = [(w, w.stream) for w in self.workers if w.stream is not None and w.name not in self.silent]
            reached = [(w, len(stream.up), len(stream.down)) for w, stream in connected if self._delivery_due(w)]
            for worker, up, _ in reached:
                for _ in range(up):
                    self.deliver_up(worker)
            for worker, _, down in reached:
                for _ in range(down):
                    self.deliver_down(worker)
            for worker, _ in connected:
                self.train(worker)
                self._send_heartbeat(worker)

    def _delivery_due(self, worker: SimWorker) -> bool:
        due = self._last_delivery_s.get(worker, 0.0) + (SLOW_LINK_S if worker.name in self.slow_links else TICK_S)
        if self.now < due - TICK_S / 2:
            return False
        self._last_delivery_s[worker] = self.now
        return True

    def _send_heartbeat(self, worker: SimWorker) -> None:
        if self.now >= self._next_heartbeat_s.get(worker, 0.0):
            self._next_heartbeat_s[worker] = self.now + HEARTBEAT_S
            rtt_s = 2 * (SLOW_LINK_S if worker.name in self.slow_links else TICK_S)
            report = WorkerReport(steps=worker.steps, elapsed_s=self.now, rtt_s=rtt_s)
            worker.send([worker.engine.make_heartbeat(0, report)])

    # --- recording - -----------------------------------------------------------------------------------------

    def _receive(self, stream: Stream) -> None:
        if stream.server is self.server:
            self._record([stream.worker.name], "{} → server", stream.up[0])
        super()._receive(stream)

    def deliver_down(self, worker: SimWorker) -> None:
        if worker.stream is not None and worker.stream.down:
            self._record([worker.name], "server → {}", worker.stream.down[0])
        super().deliver_down(worker)

    def on_server_effect(self, server: ServerStateMachine, effect: fx.ServerEffect) -> None:
        super().on_server_effect(server, effect)
        match effect:
            case fx.LogLine(text):
                self._record([], "server", text)
            case Departure() as member:
                self._record([], "server", f"{member.name} is gone: {member.detail}")
            case fx.RunFinished(reason):
                self._record([], "server", f"the run is over: {reason}")

    def _record(self, names: list[str], form: str, message: object) -> None:
        if isinstance(message, Heartbeat | HeartbeatReply):
            return
        at = f"{self.now:.1f}"
        text = (
            f"({message})"
            if isinstance(message, str)
            else f"{type(message).__name__} {self._format_fields(message)}".strip()
        )
        for line in self.lines:
            if names and (line.at, line.form, line.text) == (at, form, text) and names[0] not in line.names:
                line.names = sorted([*line.names, *names])
                return
        self.lines.append(Line(at, names, form, text))

    def _format_fields(self, value: Any, *, nested: bool = False) -> str:
        """Format the informative fields. In a nested message, fields without a default are shown without their
        names.
        """
        formatted = []
        for field in fields(value):
            field_value = getattr(value, field.name)
            default = field.default if field.default_factory is MISSING else field.default_factory()
            if nested and default is MISSING:
                formatted.append(self._format_value(field_value, field.name))
            elif (
                field.name not in OMITTED_FIELDS
                and field_value != default
                and (field_value or isinstance(field_value, Enum))
            ):
                words = self._format_value(field_value, field.name)
                formatted += [] if words == "()" else [f"{field.name}={words}"]
        return " ".join(formatted)

    def _format_value(self, value: Any, name: str = "") -> str:
        match name, value:
            case "digest", _:  # Digests are numbered, since another CPU may round differently.
                return f"#{self._digests.setdefault(value, len(self._digests) + 1)}"
            case "recent_rounds", _:
                return f"{len(value)} rounds"
            case "included" | "excluded_buckets", bytes():
                return f"[{' '.join(map(str, decode_bitmap(value)))}]"
            case _, bytes() | memoryview():
                return f"{len(value)} bytes"
            case _, Position():
                return str(value)
            case _, Enum():
                return value.name.lower()
            case _, tuple():
                return f"[{' '.join(map(self._format_value, value))}]"
        return f"({self._format_fields(value, nested=True)})" if is_dataclass(value) else str(value)


def replay(script: str) -> Iterator[str]:
    """Yield the lines of a transcript, keeping its directives and regenerating the indented output."""
    run = Conversation(1)
    for line in script.splitlines():
        if line.startswith(" "):
            continue
        yield line
        run.lines.clear()
        match line.split():
            case [] | ["#", *_]:
                pass
            case ["start", *settings]:
                run = Conversation(**{name: int(value) for name, value in (setting.split("=") for setting in settings)})
            case [seconds, "s", "pass", *seen]:
                run.go(float(seconds))
                if seen:  # "as NAME sees them", or "unseen"
                    run.lines = [line for line in run.lines if seen[1:] and line.is_about(seen[1])]
            case ["the", "server", "dies"]:
                run.kill_server()
            case ["a", "new", "server", "starts"]:
                run.start_server()
            case [name, "dies"]:
                run.crash(run.worker(name))
            case [name, "falls", "silent"]:
                run.silent.add(name)
            case [name, "loses", "its", "link"]:
                run.cut(run.worker(name))
            case [name, "gets", "a", "slow", "link"]:
                run.slow_links.add(name)
            case [name, "gets", "a", "good", "link"]:
                run.slow_links.remove(name)
            case [name, "asks", "for", "the", "end"]:
                run.worker(name).send(run.worker(name).engine.request_stop("enough"))
            case [*names, "join" | "joins"]:
                for name in names:
                    run.connect(run.worker(name))
            case _:
                raise ValueError(f"unknown directive: {line}")
        yield from map(str, run.lines)


@pytest.mark.parametrize("path", sorted(HERE.glob("*.txt")), ids=lambda path: path.stem)
def test_replay_matches_transcript(path: Path, request: pytest.FixtureRequest) -> None:
    expected = path.read_text(encoding="utf-8")
    actual = "".join(f"{line}\n" for line in replay(expected))
    if request.config.getoption("--write", False):
        path.write_text(actual, encoding="utf-8")
    else:
        assert actual == expected, (
            "if this change is intended, run: python -m pytest tests/protocol/transcripts --write"
        )
