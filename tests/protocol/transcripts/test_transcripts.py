"""Plays the conversations of this folder again, and compares every line: see README.md."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from dataclasses import MISSING, dataclass, fields, is_dataclass
from enum import Enum
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster, SimWorker, Stream

from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.history import Position, TermHistory
from loscar_core.protocol.inclusion import decode_bitmap
from loscar_core.protocol.messages import Heartbeat, HeartbeatReply, WorkerReport
from loscar_core.server import effects as fx
from loscar_core.server.config import ServerLimits
from loscar_core.server.machine import ServerMachine

HERE = Path(__file__).parent
TICK_S, THIN_S = 0.1, 1.0
"""How long a message takes, and a step; and a message over a thin link."""
COORDINATES = 8
HEARTBEAT_S = 2.0
LEFT_OUT = {
    *("protocol_version", "run_id", "secret", "incarnation", "layout", "heartbeat_s", "lease_s"),
    *("checksum", "vector_checksum", "previous_checksum", "elapsed_s", "elapsed_ms", "pause_ms"),
    *("local_steps", "overlap_steps", "steps", "any_run"),
}
"""Fields among which nobody would see the others."""


@dataclass
class Line:
    """What one or several workers said or heard at a time; with nobody's names, what the server notes."""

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
    """A server and workers that do what a script says, and a record of what they say to each other."""

    def __init__(self, workers: int, **settings: int) -> None:
        self.lines: list[Line] = []
        self.silent: set[str] = set()
        self.thin: set[str] = set()
        self._heard: dict[SimWorker, float] = {}
        self._beats: dict[SimWorker, float] = {}
        self._digests: dict[int, int] = {}
        super().__init__(0, RunConfig(**settings), dimension=COORDINATES, limits=ServerLimits(min_workers=workers))

    def worker(self, name: str) -> SimWorker:
        """The newest process of this name, or the first one."""
        found = [worker for worker in self.workers if worker.name == name]
        return found[-1] if found else self.add_worker(name, seed=len(self.workers))

    def go(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK_S)):
            self.pass_time(TICK_S)
            here = [(w, w.stream) for w in self.workers if w.stream is not None and w.name not in self.silent]
            reached = [(w, len(stream.up), len(stream.down)) for w, stream in here if self._reaches(w)]
            for worker, up, _ in reached:
                for _ in range(up):
                    self.deliver_up(worker)
            for worker, _, down in reached:
                for _ in range(down):
                    self.deliver_down(worker)
            for worker, _ in here:
                self.train(worker)
                self._beat(worker)

    def _reaches(self, worker: SimWorker) -> bool:
        due = self._heard.get(worker, 0.0) + (THIN_S if worker.name in self.thin else TICK_S)
        if self.now < due - TICK_S / 2:
            return False
        self._heard[worker] = self.now
        return True

    def _beat(self, worker: SimWorker) -> None:
        if self.now >= self._beats.get(worker, 0.0):
            self._beats[worker] = self.now + HEARTBEAT_S
            rtt_s = 2 * (THIN_S if worker.name in self.thin else TICK_S)
            report = WorkerReport(steps=worker.steps, elapsed_s=self.now, rtt_s=rtt_s)
            worker.send([worker.engine.make_heartbeat(0, report)])

    # --- the record -----------------------------------------------------------------------------------------

    def _receive(self, stream: Stream) -> None:
        if stream.server is self.server:
            self._note([stream.worker.name], "{} → server", stream.up[0])
        super()._receive(stream)

    def deliver_down(self, worker: SimWorker) -> None:
        if worker.stream is not None and worker.stream.down:
            self._note([worker.name], "server → {}", worker.stream.down[0])
        super().deliver_down(worker)

    def note(self, server: ServerMachine, effect: fx.ServerEffect) -> None:
        super().note(server, effect)
        match effect:
            case fx.Notice(text):
                self._note([], "server", text)
            case fx.MemberLeft(gone):
                self._note([], "server", f"{gone.name} is gone: {gone.detail}")
            case fx.RunFinished(why):
                self._note([], "server", f"the run is over: {why}")

    def _note(self, names: list[str], form: str, said: object) -> None:
        if isinstance(said, Heartbeat | HeartbeatReply):
            return
        at = f"{self.now:.1f}"
        text = f"({said})" if isinstance(said, str) else f"{type(said).__name__} {self._fields(said)}".strip()
        for line in self.lines:
            if names and (line.at, line.form, line.text) == (at, form, text) and names[0] not in line.names:
                line.names = sorted([*line.names, *names])
                return
        self.lines.append(Line(at, names, form, text))

    def _fields(self, value: Any, *, nested: bool = False) -> str:
        """The fields that say something. Within another message, those without a default stand without their names."""
        found = []
        for field in fields(value):
            held = getattr(value, field.name)
            usual = field.default if field.default_factory is MISSING else field.default_factory()
            if nested and usual is MISSING:
                found.append(self._words(held, field.name))
            elif field.name not in LEFT_OUT and held != usual and (held or isinstance(held, Enum)):
                words = self._words(held, field.name)
                found += [] if words == "()" else [f"{field.name}={words}"]
        return " ".join(found)

    def _words(self, value: Any, name: str = "") -> str:
        match name, value:
            case "digest", _:  # numbered, since another processor may round otherwise
                return f"#{self._digests.setdefault(value, len(self._digests) + 1)}"
            case "recent_rounds", _:
                return f"{len(value)} rounds"
            case "included", bytes():
                return f"[{' '.join(map(str, decode_bitmap(value)))}]"
            case _, bytes() | memoryview():
                owners = [worker.name for worker in self.workers if worker.engine.incarnation == value]
                return owners[0] if owners else f"{len(value)} bytes"
            case _, TermHistory(spans):
                return self._words(spans)
            case _, Position():
                return str(value)
            case _, Enum():
                return value.name.lower()
            case _, dict():
                return f"{{{' '.join(f'{self._words(key)}:{self._words(held)}' for key, held in value.items())}}}"
            case _, tuple():
                return f"[{' '.join(map(self._words, value))}]"
        return f"({self._fields(value, nested=True)})" if is_dataclass(value) else str(value)


def replayed(script: str) -> Iterator[str]:
    """The lines of a transcript, from its directions; what was said is indented, and made anew."""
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
                run = Conversation(**{name: int(value) for name, value in (each.split("=") for each in settings)})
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
            case [name, "gets", "a", "thin", "link"]:
                run.thin.add(name)
            case [name, "gets", "a", "good", "link"]:
                run.thin.remove(name)
            case [name, "asks", "for", "the", "end"]:
                run.worker(name).send(run.worker(name).engine.request_stop("enough"))
            case [*names, "join" | "joins"]:
                for name in names:
                    run.connect(run.worker(name))
            case _:
                raise ValueError(f"no such direction: {line}")
        yield from map(str, run.lines)


@pytest.mark.parametrize("path", sorted(HERE.glob("*.txt")), ids=lambda path: path.stem)
def test_they_say_the_same_again(path: Path, request: pytest.FixtureRequest) -> None:
    written = path.read_text(encoding="utf-8")
    said = "".join(f"{line}\n" for line in replayed(written))
    if request.config.getoption("--write", False):
        path.write_text(said, encoding="utf-8")
    else:
        assert said == written, "if this change is wanted: python -m pytest tests/protocol/transcripts --write"
