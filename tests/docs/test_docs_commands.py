"""Commands that a reader follows from the first to the last, as the pages show them.

They run in one folder on this machine, with small numbers in place of large ones, and on a free port. That all other
commands can be parsed is tested in test_docs.py.
"""

from __future__ import annotations

import signal
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from loscar_core.errors import InvalidLoadTestError
from tests.harness.doc_pages import PAGES, ROOT, fences, shown_commands
from tests.harness.processes.commands import Process, Processes, free_port, status_of, wait_until

FOREGROUND_S = 200.0
Changes = dict[str, str]


@dataclass(frozen=True)
class Step:
    """One command.

    Attributes:
        shown: as a page shows it.
        changes: pieces of it that are replaced; each must be there. `{port}` is a free one.
        more: is appended.
        instead: run this for it.
        says: it goes on in the background once its output contains this.
        behind: it goes on in the background at once.
    """

    shown: str
    changes: Changes = field(default_factory=dict)
    more: str = ""
    instead: str = ""
    says: str = ""
    behind: bool = False


@dataclass(frozen=True)
class Kill:
    """Kill the scenario's first background command, a server, once its run has completed a round."""


@dataclass(frozen=True)
class Wait:
    """Until everything in the background that ends by itself has ended."""


LISTENS = "listening on"
SERVER = {"0.0.0.0:50051": "127.0.0.1:{port}"}
SAVED = (
    "loscar server --listen 0.0.0.0:50051 --run-name mine --min-workers 2 --duration 10m "
    "--checkpoint-dir checkpoints --checkpoint-every 30s --resume"
)
SOON = {"--checkpoint-every 30s": "--checkpoint-every 1s"}
TRAIN = "loscar join JOIN_URL --task digits"
LOCAL = {"JOIN_URL": "127.0.0.1:{port}"}


SAVED_FILES = {"spirals.py": "class Spirals", "elastic.py": "class Elastic"}
"""The files that the reader saves from the experiments guide, each with a text that identifies its code block."""

SCENARIOS = {
    "resuming": (
        Step(SAVED, SERVER | SOON, says=LISTENS),
        Step(TRAIN, LOCAL, more="--name first --step-time 10ms", behind=True),
        Step(TRAIN, LOCAL, more="--name second --step-time 10ms", says="joined run"),
        Kill(),
        Step(
            SAVED,
            SERVER | SOON | {"--duration 10m": "--rounds 30"},
            more="--linger 0s",
            says="resumed training at round",
        ),
        Wait(),
    ),
    "comparing": (
        Step(
            "loscar run --workers 4 --link wan --duration 30s",
            {"--workers 4": "--workers 2", "30s": "3s"},
        ),
        Step(
            "loscar compare --method paper,overwrite,local-sgd --slowdown 1,1,1,2 --local-steps 8,8,8,4 "
            "--overlap-steps 10,10,10,5",
            more="--duration 2s --lr 0.1 --seeds 1 --task spirals:Spirals",
        ),
        Step(
            "loscar loadtest --workers 8,16,32,64 --params 1M --link 200ms --limit 1s",
            {"8,16,32,64": "1,2"},
            more="--rounds 5 --warm-up 0 --limit 1m",
        ),
    ),
}


def command_of(step: Step, port: int) -> str:
    """What is run for a step."""
    text = step.instead or step.shown
    for old, new in step.changes.items():
        assert old in text, f"{old!r} is not in {text!r}"
        text = text.replace(old, new.format(port=port))
    return f"{text} {step.more}".strip()


def finish(step: Step, process: Process) -> None:
    # A load test is invalid if other tests keep the machine busy.
    assert process.wait(FOREGROUND_S) in (0, InvalidLoadTestError.exit_code), (
        f"{process.arguments}\n{process.out}\n{process.err}"
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.timeout(300)
def test_commands_run(name: str, processes: Processes, tmp_path: Path) -> None:
    folder, port = tmp_path / "here", free_port()
    folder.mkdir()
    guide = ROOT / "docs" / "experiments.md"
    for file, marker in SAVED_FILES.items():
        (folder / file).write_text(next(body for _, body in fences(guide) if marker in body))
    shown = {line for page in PAGES for line in shown_commands(page)}
    background: list[tuple[Step, Process]] = []
    for step in SCENARIOS[name]:
        assert isinstance(step, Wait | Kill) or step.shown in shown, f"no page shows {step.shown}"
        if isinstance(step, Kill):
            _, process = background.pop(0)
            wait_until(lambda: status_of(f"127.0.0.1:{port}").round > 0, "a round is closed")
            process.signal(signal.SIGKILL)
            process.wait()
        elif isinstance(step, Wait):
            for own, process in background:
                finish(own, process)
        else:
            process = processes.shell(command_of(step, port), folder)
            if step.says or step.behind:
                process.wait_for_output(step.says)
                background.append((step, process))
            else:
                finish(step, process)
    for step, process in reversed(background):
        if step.behind:
            finish(step, process)
