"""Follows the quickstart and the LoRA tutorial with smaller models, in one directory for each of two machines."""

from __future__ import annotations

import re
import shutil
import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.harness.doc_pages import ROOT, fences, shown_commands
from tests.harness.processes.commands import Process, Processes

QUICKSTART = ROOT / "docs" / "quickstart.md"
SPLIT_DATA = ROOT / "docs" / "split-data.md"
TUTORIAL = ROOT / "docs" / "tutorial-lora.md"
TUTORIAL_SCRIPT = "examples/finetune_smollm.py"
WAIT_S = 200.0

SLOW_DOWN = """\
import os, time
from torch.optim.optimizer import register_optimizer_step_post_hook
register_optimizer_step_post_hook(lambda *_: time.sleep(2 * os.path.exists("../slow")))
"""
"""Precedes each script, so that a run does not end before the second machine has joined."""


class TwoMachines:
    """Runs the commands of a page in the directories `desktop` and `old-pc`.

    Attributes:
        join_urls: The join URL that each launch has issued.
    """

    def __init__(self, processes: Processes, directory: Path) -> None:
        self.directories = directory / "desktop", directory / "old-pc"
        self.join_urls: list[str] = []
        self._processes = processes
        self._slow = directory / "slow"

    def write(self, name: str, text: str) -> None:
        """Create the same file on both machines."""
        for directory in self.directories:
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(text, encoding="utf-8")

    def launch(self, command: str) -> Process:
        """Launch on the loopback interface. `--nat` is dropped, because it needs a relay."""
        options = "--listen 127.0.0.1:0 --advertise 127.0.0.1 --name desktop"
        command = command.replace(" --nat ", " ").replace(" -- ", f" {options} -- ")
        launch = self._processes.shell(command, self.directories[0])
        self.join_urls.append(launch.wait_for_join_url(WAIT_S))
        return launch

    def join(self, command: str) -> Process:
        """Join the latest run from the second machine."""
        command = command.replace("JOIN_URL", self.join_urls[-1]).replace(" -- ", " --name old-pc -- ")
        return self._processes.shell(command, self.directories[1])

    def start_both(self, launch_command: str, join_command: str) -> tuple[Process, Process]:
        """Run both commands, and return once both machines are training slowly."""
        self._slow.touch()
        launch = self.launch(launch_command)
        printed = join_command.replace("JOIN_URL", f"@{self.directories[0] / '.loscar/join-url'}")
        assert printed in launch.err, "the page shows another command than launch prints"
        join = self.join(join_command)
        launch.wait_for_output("old-pc joined", WAIT_S)
        return launch, join

    def finish(self, *commands: Process) -> None:
        """Let the commands train at full speed until they have succeeded."""
        self._slow.unlink()
        for command in commands:
            assert command.wait(WAIT_S) == 0, command.err


@pytest.fixture
def machines(processes: Processes, tmp_path: Path) -> TwoMachines:
    return TwoMachines(processes, tmp_path)


def python_blocks(page: Path) -> list[str]:
    return [body for language, body in fences(page) if language == "python"]


def loscar_commands(page: Path) -> list[str]:
    return [command for command in shown_commands(page) if command.startswith("loscar ")]


def replace_once(text: str, old: str, new: str) -> str:
    assert text.count(old) == 1, old
    return text.replace(old, new)


def test_quickstart_script_does_not_mention_loscar() -> None:
    assert "loscar" not in python_blocks(QUICKSTART)[0].lower()


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("page", [ROOT / "README.md", SPLIT_DATA], ids=lambda page: page.stem)
def test_first_example_of_a_page_learns_all_classes(machines: TwoMachines, page: Path) -> None:
    launch, join, *_ = loscar_commands(page)
    [script] = re.findall(r"\S+\.py", launch)
    machines.write(script, (ROOT / script).read_text(encoding="utf-8"))
    commands = machines.launch(launch), machines.join(join)
    for command in commands:
        assert command.wait(WAIT_S) == 0, command.err
        assert re.search(r"old-pc +\d+% of the batches", command.err + command.out)
        assert float(re.findall(r"accuracy.*: (\S+)%", command.out)[0]) > 80


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_quickstart_saves_the_same_trained_model_on_both_machines(machines: TwoMachines) -> None:
    [script] = python_blocks(QUICKSTART)
    machines.write("train.py", SLOW_DOWN + replace_once(script, "33_000", "5_096"))
    _, launch, join = loscar_commands(QUICKSTART)
    commands = machines.start_both(launch, join)
    machines.finish(*commands)
    desktop, old_pc = (torch.load(directory / "model.pt") for directory in machines.directories)
    torch.testing.assert_close(desktop, old_pc, rtol=0, atol=0)
    for command in commands:
        [loss] = re.findall(r"^validation loss: (\S+)$", command.out, re.MULTILINE)
        assert float(loss) < 2.0  # Guessing gives ln 16 = 2.77.


def save_tiny_language_model(directory: Path) -> None:
    """Save a randomly initialized model and a byte tokenizer in the Hugging Face format."""
    from transformers import ByT5Tokenizer, GPT2Config, GPT2LMHeadModel

    tokenizer = ByT5Tokenizer()
    tokenizer.save_pretrained(directory)
    config = GPT2Config(vocab_size=len(tokenizer), n_positions=128, n_embd=16, n_layer=1, n_head=2)
    GPT2LMHeadModel(config).save_pretrained(directory)


def take_adapter(machines: TwoMachines) -> dict[str, torch.Tensor]:
    """Check that only the first machine has saved an adapter, delete it, and return its tensors."""
    desktop, old_pc = (directory / "adapter" for directory in machines.directories)
    assert not old_pc.exists()
    tensors = load_file(desktop / "adapter_model.safetensors")
    shutil.rmtree(desktop)
    return tensors


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_tutorial_trains_generates_and_resumes_a_second_run(
    machines: TwoMachines, processes: Processes, tmp_path: Path
) -> None:
    pytest.importorskip("peft")
    save_tiny_language_model(tmp_path / "base")
    script = (ROOT / TUTORIAL_SCRIPT).read_text(encoding="utf-8")
    [generation_script] = python_blocks(TUTORIAL)
    machines.write(TUTORIAL_SCRIPT, SLOW_DOWN + replace_once(script, "HuggingFaceTB/SmolLM2-135M", "../base"))
    machines.write("proto/SPEC.md", (ROOT / "proto" / "SPEC.md").read_text(encoding="utf-8")[:25_000])
    machines.write("book.txt", "Dear neighbour, your cat has eaten my fish again.\n" * 500)
    machines.write("generate.py", generation_script)
    first_launch, first_join = loscar_commands(TUTORIAL)
    second_launch, second_join = (f"{command} --text book.txt" for command in (first_launch, first_join))

    machines.finish(*machines.start_both(first_launch, first_join))
    generation = processes.python("generate.py", cwd=machines.directories[0])
    assert generation.wait(WAIT_S) == 0, generation.err
    assert generation.out.startswith("When a worker joins,")
    first_adapter = take_adapter(machines)

    launch, join = machines.start_both(second_launch, second_join)
    launch.signal(signal.SIGINT)
    launch.wait(WAIT_S)
    resumed = machines.launch(second_launch)
    assert "Resuming run-2" in resumed.err
    resumed.wait_for_output("desktop joined", WAIT_S)
    machines.finish(resumed, join)
    second_adapter = take_adapter(machines)
    assert not any(torch.equal(tensor, second_adapter[name]) for name, tensor in first_adapter.items())
    assert len(set(machines.join_urls)) == 1
    assert (machines.directories[0] / ".loscar" / "run-1" / "report.html").is_file()
