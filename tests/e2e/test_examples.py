"""Runs a short version of each example with the commands in its README, using a server and two workers."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from loscar_cli.main import build_parser
from tests.harness.processes.commands import Processes

pytestmark = pytest.mark.timeout(240)

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
ADDRESS = "127.0.0.1:50051"
WORKER_S = 100.0
TEXT = "the quick brown fox jumps over the lazy dog\n" * 40


@dataclass(frozen=True)
class Commands:
    """The commands of one example, split into words: preparation, server and workers."""

    first: list[list[str]]
    server: list[str]
    workers: list[list[str]]


def commands() -> dict[str, Commands]:
    """Return the commands in the README's console blocks, by example name."""
    page = (EXAMPLES / "README.md").read_text(encoding="utf-8")
    by_name: dict[str, Commands] = {}
    for block in re.findall(r"^```console\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        if "loscar server" not in block:
            continue  # This example does not train with a server.
        lines = [shlex.split(line.removeprefix("$ ").removesuffix(" &")) for line in block.splitlines()]
        server_index = next(i for i, words in enumerate(lines) if words[:2] == ["loscar", "server"])
        assert all(words[0] == "python" for words in [*lines[:server_index], *lines[server_index + 1 :]])
        name = Path(lines[-1][1]).stem
        by_name[name] = Commands(
            [words[1:] for words in lines[:server_index]],
            lines[server_index][1:],
            [w[1:] for w in lines[server_index + 1 :]],
        )
    return by_name


COMMANDS = commands()


def test_every_example_is_on_the_page() -> None:
    links = re.findall(r"\]\(([^)]+)\)", (EXAMPLES / "README.md").read_text(encoding="utf-8"))
    assert {link for link in links if link.endswith(".py")} == {path.name for path in EXAMPLES.glob("*.py")}
    for shown in COMMANDS.values():
        build_parser().parse_args(shown.server)
        assert len(shown.workers) == 2
    for link in links:
        assert (EXAMPLES / link.partition("#")[0]).exists(), link


@pytest.fixture
def example(processes: Processes, tmp_path: Path, request: pytest.FixtureRequest) -> tuple[list[str], list[Any]]:
    """Run an example, and return the outputs of its two workers and the models that they saved."""
    shown = COMMANDS[request.param]
    (tmp_path / "input.txt").write_text(TEXT, encoding="utf-8")

    def script(words: list[str], *more: str) -> list[str]:
        return [str(EXAMPLES.parent / words[0]), *words[1:], "--short", *more]

    for words in shown.first:
        process = processes.python(*script(words), cwd=tmp_path)
        assert process.wait(WORKER_S) == 0, process.err
    flags = shown.server[1:]
    assert flags[:2] == ["--listen", ADDRESS]
    duration = flags.index("--duration")
    flags[duration : duration + 2] = ["--rounds", "6", "--linger", "0s"]
    server = processes.server(*flags[2:])
    workers = []
    for i, words in enumerate(shown.workers):
        arguments = [server.address if word == ADDRESS else word for word in words]
        assert server.address in arguments
        workers.append(processes.python(*script(arguments, "--save", f"{i}.pt"), cwd=tmp_path))
    for worker in workers:
        assert worker.wait(WORKER_S) == 0, worker.err
        assert re.search(r"the run is over after [1-9]\d* steps", worker.out)
    assert server.wait() == 0
    models = [torch.load(tmp_path / f"{i}.pt", weights_only=True) for i in range(2)]
    assert models[0].keys() == models[1].keys()
    for name, value in models[0].items():
        assert torch.equal(value, models[1][name]), name
    if shown.first:
        models.append(torch.load(tmp_path / "base.pt", weights_only=True))
    return [worker.out for worker in workers], models


@pytest.mark.slow
@pytest.mark.parametrize("example", ["from_scratch"], indirect=True)
def test_from_scratch(example: tuple[list[str], list[dict[str, Tensor]]]) -> None:
    outputs, _ = example
    matches = [re.search(r"test accuracy (\d\.\d+)$", text.strip()) for text in outputs]
    assert matches[0] is not None
    assert matches[1] is not None
    assert float(matches[0][1]) == float(matches[1][1])


@pytest.mark.slow
@pytest.mark.parametrize("example", ["gpt"], indirect=True)
def test_gpt(example: tuple[list[str], list[dict[str, Tensor]]]) -> None:
    outputs, models = example
    texts = [text.split(" steps\n", 1)[1] for text in outputs]
    assert texts[0] == texts[1], "equal models and seeds must generate the same text"
    assert len(texts[0]) == 1 + 500 + 1
    assert set(texts[0]) <= set(TEXT)
    assert len(set(texts[0])) > 5
    assert all(value.dtype is torch.float32 for value in models[0].values())


@pytest.mark.slow
@pytest.mark.parametrize("example", ["finetune_frozen"], indirect=True)
def test_finetune_frozen(example: tuple[list[str], list[dict[str, Tensor]]]) -> None:
    outputs, (model, _, base) = example
    assert "1.3% of the parameters were trained" in outputs[0]
    assert model.keys() == base.keys()
    for name, value in model.items():
        assert torch.equal(value, base[name]) == name.startswith("0."), name


@pytest.mark.slow
@pytest.mark.parametrize("example", ["lora"], indirect=True)
def test_lora(example: tuple[list[str], list[dict[str, Tensor]]]) -> None:
    """Each worker initializes its A matrices differently, but both end with the same adapters."""
    outputs, (adapters, _) = example
    assert "384 of " in outputs[0], "B has 8 columns for each of 48 outputs"
    assert {name.rpartition("lora_")[2] for name in adapters} == {"A.weight", "B.weight"}
    assert all(value.any() for value in adapters.values())
