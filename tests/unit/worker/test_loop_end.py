"""Tests of the line from which `TrainingLoops` finds that a script's training has ended."""

from __future__ import annotations

import math
import runpy
import textwrap
import time
import weakref
from pathlib import Path
from types import SimpleNamespace

import pytest

from loscar._attach.answers import Question, decide
from loscar._attach.loops.loop_end import TrainingLoops
from loscar._attach.loops.script_source import current_stack


def run(source: str, directory: Path, started_at: float = math.inf) -> str:
    """Run a script, and return its events: `s` for an optimizer step, `w` for a save and `|` for the detected end."""
    events: list[str] = []
    loops = TrainingLoops([current_stack()], started_at)

    def step() -> None:
        events.append("s")
        loops.record_step()

    def save() -> None:
        events.append("w" if decide(Question.STEPS_AGAIN, loops.steps_again()) else "|w")

    script = directory / "script.py"
    script.write_text(textwrap.dedent(source))
    runpy.run_path(str(script), {"optimizer": SimpleNamespace(step=step), "save": save, "tqdm": iter})
    return "".join(events)


SCRIPTS = {
    "loop over data": ("for x in 'ab':\n    optimizer.step()\nsave()", "ss|w"),
    "one line": ("for x in 'ab': optimizer.step()\nsave()", "ss|w"),
    "while with break": ("n = 0\nwhile True:\n    optimizer.step()\n    n += 1\n    if n == 2: break\nsave()", "ss|w"),
    "save in every epoch": (
        """
        def train():
            for x in 'ab':
                optimizer.step()
        config = {'epochs': 2}
        for epoch in tqdm(range(1, int(config['epochs']) + 1)):
            train()
            save()
        """,
        "sswss|w",
    ),
    "early stopping": (
        """
        for epoch in range(9):
            optimizer.step()
            if epoch == 1:
                break
        save()
        """,
        "ss|w",
    ),
    "two phases": (
        """
        def train(steps):
            for _ in range(steps):
                optimizer.step()
            return steps
        print(train(1))
        save()
        print(train(
            2,
        ))
        save()
        """,
        "swss|w",
    ),
    "warm-up before the loop": ("optimizer.step()\nsave()\nfor _ in 'ab':\n    optimizer.step()\nsave()", "swss|w"),
    "comprehension": (
        "def step():\n    optimizer.step()\n    return 0\nfor e in range(1):\n    [step() for _ in 'ab']\n    save()",
        "ss|w",
    ),
    "generator": (
        """
        def steps():
            for _ in 'ab':
                optimizer.step()
                yield
        for _ in steps():
            save()
        save()
        """,
        "swsw|w",
    ),
    "limit that the loop changes": (
        "n = 3\nfor epoch in range(n):\n    optimizer.step()\n    n = 1\n    save()\nsave()",
        "swswsw|w",
    ),
    "phases of an epoch": (
        "for epoch in range(2):\n    for phase in ('train', 'val'):\n        if phase == 'train': optimizer.step()\n"
        "        save()",
        "swwsw|w",
    ),
    "computed bound": (
        "import math\nfor n in range(min(9, max(1, math.ceil(3 / 2)))):\n    optimizer.step()\n    save()",
        "sws|w",
    ),
    "bound with a side effect": (
        "def count():\n    save()\n    return 1\nfor n in range(count()):\n    optimizer.step()\n    save()\nsave()",
        "wsw|w",
    ),
    "bound that a called method lowers": (
        """
        class Trainer:
            step = 0
            def train_step(self):
                optimizer.step()
                self.step += 1
            def fit(self):
                for _ in range(5 - self.step):
                    self.train_step()
                    save()
        Trainer().fit()
        save()
        """,
        "swswswswsw|w",
    ),
    "save before the condition of a while": (
        "n = 0\nwhile n < 2:\n    optimizer.step()\n    save()\n    n += 1",
        "sws|w",
    ),
    "counter in an attribute": (
        """
        class Trainer:
            step = 0
            def fit(self):
                while self.step < 2:
                    optimizer.step()
                    self.step += 1
                    self.save()
            def save(self):
                save()
        Trainer().fit()
        """,
        "sws|w",
    ),
    "save before a break": (
        "n = 0\nwhile True:\n    optimizer.step()\n    n += 1\n    if n == 2:\n        save()\n        break",
        "ss|w",
    ),
    "break before the step": (
        """
        for n in range(9):
            is_last = n == 2
            save()
            if is_last and not n < 0:
                break
            optimizer.step()
        """,
        "wsws|w",
    ),
    "patience that a later call resets": (
        """
        class Stopper:
            count = 9
            def update(self):
                self.count = 0
        stopper = Stopper()
        for n in range(2):
            optimizer.step()
            save()
            stopper.update()
            if stopper.count > 3:
                break
        """,
        "sws|w",
    ),
    "continue that bypasses the counter": (
        """
        n, rolls = 0, [True, False]
        while n < 1:
            optimizer.step()
            save()
            if rolls.pop(0):
                continue
            n += 1
        """,
        "swsw",
    ),
    "break of an inner loop": (
        "for e in range(2):\n    for _ in 'ab':\n        optimizer.step()\n        save()\n        break",
        "sws|w",
    ),
    "best epoch that a method updates": (
        """
        class Trainer:
            best_epoch = 0
            def record(self, epoch):
                self.best_epoch = epoch
            def validate(self, epoch):
                save()
                self.record(epoch)
            def fit(self):
                for epoch in range(3):
                    optimizer.step()
                    self.validate(epoch)
                    if epoch - self.best_epoch >= 1:
                        break
        Trainer().fit()
        """,
        "swsws|w",
    ),
    "best epoch in a global variable and in an argument": (
        """
        best, state = 0, {'best': 0}
        def validate(results):
            global best
            save()
            best = results['best'] = epoch
        for epoch in range(3):
            optimizer.step()
            validate(state)
            if epoch > best or epoch > state['best']:
                break
        """,
        "swsws|w",
    ),
    "method that is named quit": (
        "import types\nviewer = types.SimpleNamespace(quit=int)\n"
        "for e in range(2):\n    optimizer.step()\n    save()\n    viewer.quit()",
        "sws|w",
    ),
    "evaluation before the training in one statement": (
        """
        def train():
            optimizer.step()
        for epoch in range(2):
            results = {
                'before': save(),
                'loss': train(),
            }
        save()
        """,
        "wsws|w",
    ),
    "continue that passes a finally": (
        """
        for n in range(9):
            try:
                optimizer.step()
                if n == 0:
                    continue
            finally:
                save()
            break
        """,
        "swsw",
    ),
    "match": (
        "match 'fit':\n    case 'fit':\n        for _ in 'ab':\n            optimizer.step()\n        save()",
        "ss|w",
    ),
    "stages of different lengths": (
        "for epochs in (1, 2):\n    for epoch in range(epochs):\n        optimizer.step()\n        save()",
        "swsws|w",
    ),
    "exception": (
        "try:\n    for _ in 'ab':\n        optimizer.step()\n        1 / 0\nexcept ZeroDivisionError:\n    save()",
        "sw",
    ),
}


@pytest.mark.parametrize(("source", "events"), SCRIPTS.values(), ids=SCRIPTS)
def test_end_is_found_after_the_last_step_and_before_the_script_uses_the_model(
    source: str, events: str, tmp_path: Path
) -> None:
    assert run(source, tmp_path) == events


@pytest.mark.parametrize(("source", "events"), SCRIPTS.values(), ids=SCRIPTS)
def test_file_from_a_machine_with_a_later_clock_has_the_same_end(source: str, events: str, tmp_path: Path) -> None:
    assert run(source, tmp_path, started_at=0.0) == events


@pytest.mark.parametrize(
    "name", ["loop over data", "while with break", "early stopping", "two phases", "generator", "save before a break"]
)
@pytest.mark.parametrize("new_source", ["", "for _ in 'ab':\n    pass"], ids=["deleted", "edited"])
def test_end_is_found_without_the_source(name: str, new_source: str, tmp_path: Path) -> None:
    source, events = SCRIPTS[name]
    edit = f"import pathlib; pathlib.Path(__file__).write_text({new_source!r})\n"
    assert run(edit + textwrap.dedent(source), tmp_path, started_at=0.0) == events


def test_reading_the_position_of_a_loop_keeps_none_of_its_variables_alive() -> None:
    loops = TrainingLoops([current_stack()], time.time())
    for step in range(2):
        output = {step}
        reference = weakref.ref(output)
        loops.record_step()
        assert loops.completed_fraction(None) == (step + 1) / 2
        del output
        assert reference() is None


def test_last_epoch_is_known_although_the_script_advances_the_start_of_its_range() -> None:
    """torchtune 0.6.1 counts `epochs_run` up in its loop over `range(epochs_run, total_epochs)` (recipes/)."""
    loops, epochs_run = TrainingLoops([current_stack()], time.time()), 1
    for epoch in range(epochs_run, 4):
        loops.record_step()
        epochs_run += 1
        assert decide(Question.STEPS_AGAIN, loops.steps_again()) is (epoch < 3)


def test_rest_of_a_step_is_in_the_innermost_loop_although_a_loop_over_optimizers_has_ended() -> None:
    loops = TrainingLoops([current_stack()], math.inf)
    optimizers = [SimpleNamespace(step=loops.record_step)] * 2
    for _ in range(2):
        for _index, optimizer in enumerate(optimizers):
            optimizer.step()
        assert loops.is_in_innermost_loop()
    assert not loops.is_in_innermost_loop()
