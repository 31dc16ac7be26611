"""Follows docs/tutorial-lora.md with a tiny model and two workers, one of which is killed and restarted."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest
from doc_pages import ROOT, fences
from processes import Process, Processes, free_address, wait_until

PAGE = ROOT / "docs" / "tutorial-lora.md"
WORKER_S = 200.0


def save_base(directory: Path) -> None:
    """Save a randomly initialized model and a byte tokenizer in the Hugging Face format."""
    from transformers import ByT5Tokenizer, GPT2Config, GPT2LMHeadModel

    tokenizer = ByT5Tokenizer()
    tokenizer.save_pretrained(directory)
    config = GPT2Config(vocab_size=len(tokenizer), n_positions=128, n_embd=16, n_layer=1, n_head=2)
    GPT2LMHeadModel(config).save_pretrained(directory)


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_documented_steps_produce_a_model_that_generates_text(processes: Processes, tmp_path: Path) -> None:
    save_base(tmp_path / "base")
    train, talk = (body for language, body in fences(PAGE) if language == "python")
    assert 'BASE = "' in train
    (tmp_path / "train.py").write_text(re.sub('BASE = ".*"', 'BASE = "base"', train), encoding="utf-8")
    (tmp_path / "talk.py").write_text(talk, encoding="utf-8")
    (tmp_path / "letters.txt").write_text("Dear neighbour, your cat has eaten my fish again.\n" * 200, encoding="utf-8")
    text = " ".join(PAGE.read_text(encoding="utf-8").replace("\\\n", " ").split())
    port = free_address().rpartition(":")[2]
    first_run, second_run = (
        line.replace("50051", f"{port} --advertise 127.0.0.1").replace("--dashboard 0.0.0.0:8080", "")
        for line in re.findall(r"\$ (loscar server .*?) ```", text)
    )
    server = processes.shell(first_run, cwd=tmp_path)
    server.wait_for_output("To create or revoke join URLs")
    join_url = re.search(r"loscar://\S+", server.out)
    assert join_url is not None

    def computer(name: str) -> Process:
        return processes.python("train.py", name, "letters.txt", cwd=tmp_path, LOSCAR_JOIN=join_url[0])

    anna, ben = computer("anna"), computer("ben")
    wait_until(lambda: any((tmp_path / "ben").glob("checkpoint-*/loscar.pt")), "ben has a checkpoint", WORKER_S)
    ben.signal(signal.SIGKILL)
    restarted = computer("ben")
    wait_until(lambda: "ben is back" in server.err or server.err.count("ben joined") > 1, "ben is back", WORKER_S)
    stop = processes.loscar("stop", cwd=tmp_path, LOSCAR_JOIN=join_url[0])
    assert stop.wait() == 0, stop.err
    for worker in (anna, restarted):
        assert worker.wait(WORKER_S) == 0, worker.err
    fetch = "loscar fetch --config-from anna --output adapter"
    assert fetch in text
    fetched = processes.shell(fetch, cwd=tmp_path, LOSCAR_JOIN=join_url[0])
    assert fetched.wait() == 0, fetched.err
    generation = processes.python("talk.py", cwd=tmp_path)
    assert generation.wait(WORKER_S) == 0, generation.err
    assert generation.out.startswith("Dear neighbour,")

    server.signal(signal.SIGINT)
    assert server.wait() == 0, server.err
    (delete_pattern,) = re.findall(r"\$ rm (\S+)", text)
    for checkpoint in tmp_path.glob(delete_pattern):
        checkpoint.unlink()
    processes.shell(second_run, cwd=tmp_path).wait_for_output("To create or revoke join URLs")
    status = processes.loscar("status", cwd=tmp_path, LOSCAR_JOIN=join_url[0])
    assert status.wait() == 0, status.err
    assert "lora-2" in status.out


def test_tutorial_does_not_reuse_the_checkpoint_directory_of_the_readme() -> None:
    """A reader follows both pages in one clone, and a server rejects the checkpoints of another run."""
    in_readme, in_tutorial = (
        set(re.findall(r"--checkpoint-dir (\S+)", page.read_text(encoding="utf-8")))
        for page in (ROOT / "README.md", PAGE)
    )
    assert in_readme.isdisjoint(in_tutorial)
