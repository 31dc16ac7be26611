"""Commands that a reader follows from the first to the last, as the pages show them.

They run in one folder on this machine, with small numbers in place of large ones, and on a free port. That all other
commands can be parsed is tested in test_docs.py.
"""

from __future__ import annotations

import re
import signal
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from doc_pages import PAGES, ROOT, fences, shown_commands
from processes import Process, Processes, free_port, status_of, wait_until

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
        stop: what ends it there; None for what ends by itself.
    """

    shown: str
    changes: Changes = field(default_factory=dict)
    more: str = ""
    instead: str = ""
    says: str = ""
    behind: bool = False
    stop: signal.Signals | None = None


@dataclass(frozen=True)
class Kill:
    """`kill -9 %1`, as the shown command says: of the scenario's first command in the background, a server.
    Its run has closed a round."""

    shown: str = "kill -9 %1"


@dataclass(frozen=True)
class Wait:
    """Until everything in the background that ends by itself has ended."""


LISTENS = "listening on"
HERE = {"127.0.0.1:50051": "127.0.0.1:{port}"}
SERVER = {"0.0.0.0:50051": "127.0.0.1:{port}", "0.0.0.0:8080": "127.0.0.1:0"}
SAVED = (
    "loscar server --listen 127.0.0.1:50051 --run-name mine --min-workers 2 --duration 10m "
    "--checkpoint-dir checkpoints --checkpoint-every 30s"
)
SOON = {"--checkpoint-every 30s": "--checkpoint-every 1s"}
TRAIN = "loscar join 127.0.0.1:50051 --task digits --name {} --checkpoint {}.state --checkpoint-every 30s"
SHORT = "--duration 3s --workers 2"

SAVED_FILES = {"spirals.py": "class Spirals", "elastic.py": "class Elastic"}
"""The files that the reader saves from the experiments guide, each with a text that identifies its code block."""

SCENARIOS = {
    "quickstart": (
        Step(
            "loscar server --listen 0.0.0.0:50051 --min-workers 2 --max-steps 20000 --linger 30m "
            "--dashboard 0.0.0.0:8080",
            SERVER,
            more="--advertise 127.0.0.1",
            says="To join from another machine",
            stop=signal.SIGTERM,
        ),
        Step("loscar join -- python train.py", behind=True),
        Step("loscar join -- python train.py"),
        Step("loscar doctor"),
        Step("loscar fetch --output fetched.safetensors"),
    ),
    "resuming": (
        Step(SAVED, HERE | SOON, says=LISTENS),
        Step(TRAIN.format("first", "first"), HERE, more="--step-time 10ms", behind=True),
        Step(TRAIN.format("second", "second"), HERE, more="--step-time 10ms", says="joined run"),
        Kill(),
        Step(
            f"{SAVED} --resume",
            HERE | SOON | {"--duration 10m": "--rounds 30"},
            more="--linger 0s",
            says="training at round",
        ),
        Wait(),
    ),
    "comparing": (
        Step("loscar run", more=f"{SHORT} --output runs/20261121-121520"),
        Step("loscar report runs/20261121-121520"),
        Step(
            "loscar compare --simulate --task spirals:Spirals --slowdown 1,1,2,4 --link rtt=200ms,rate=1mbit "
            "--target-loss 0.1 --output runs/comparison",
            more="--duration 2s",
        ),
        Step(
            "loscar loadtest --workers 8,16,32,64 --params 1e6 --density 0.01 --link 200ms --limit 1s",
            {"8,16,32,64": "1,2"},
            more="--rounds 5",
        ),
        Step(
            "loscar loadtest --workers 16 --params 1e6 --density 0.01 --rounds 100",
            {"--rounds 100": "--rounds 10", "--workers 16": "--workers 4"},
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
    assert process.wait(FOREGROUND_S) == 0, f"{process.arguments}\n{process.out}\n{process.err}"


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.timeout(300)
def test_commands_run(name: str, processes: Processes, tmp_path: Path) -> None:
    folder, port, join_url = tmp_path / "here", free_port(), ""
    folder.mkdir()
    guide = ROOT / "docs" / "guides" / "experiments.md"
    for file, marker in SAVED_FILES.items():
        (folder / file).write_text(next(body for _, body in fences(guide) if marker in body))
    _, training_script = next(fences(ROOT / "docs" / "quickstart.md"))
    (folder / "train.py").write_text(training_script)
    shown = {line for page in PAGES for line in shown_commands(page)}
    background: list[tuple[Step, Process]] = []
    for step in SCENARIOS[name]:
        assert isinstance(step, Wait) or step.shown in shown, f"no page shows {step.shown}"
        if isinstance(step, Kill):
            _, process = background.pop(0)
            wait_until(lambda: status_of(f"127.0.0.1:{port}").round > 0, "a round is closed")
            process.signal(signal.SIGKILL)
            process.wait()
        elif isinstance(step, Wait):
            for own, process in background:
                finish(own, process)
        else:
            process = processes.shell(command_of(step, port), folder, LOSCAR_JOIN=join_url)
            if step.says or step.behind:
                process.wait_for_output(step.says)
                join_url = "".join(re.findall(r"loscar join (loscar://\S+)", process.out)) or join_url
                background.append((step, process))
            else:
                finish(step, process)
    for step, process in reversed(background):
        if step.stop is not None:
            process.signal(step.stop)
        if step.stop is not None or step.behind:
            finish(step, process)
