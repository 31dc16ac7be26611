"""Tests of sites with several ranks in runs that split a script's work."""

from __future__ import annotations

import json
import re
import shutil
import signal
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.harness.paths import ROOT, SCRIPTS
from tests.harness.processes.commands import Process, Processes, Server, status_of, wait_until
from tests.harness.scripts import split_ranks_script
from tests.harness.scripts.split_ranks_script import NUM_EPOCHS, NUM_SAMPLES, SAMPLES_PER_STEP

pytestmark = [pytest.mark.slow, pytest.mark.timeout(500)]

WAIT_S = 300.0
SCRIPT = split_ranks_script.__file__
LAUNCH = "launch", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"


def torchrun(num_ranks: int) -> list[str]:
    return [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={num_ranks}"]


def start_ranks(
    processes: Processes, server: Server, directory: Path, kind: str, size: int, *variants: str, script: str = SCRIPT
) -> list[Process]:
    environment = {"WORLD_SIZE": str(size), "LOSCAR_STORE": str(directory / f"{kind}{size}")}
    command = script, kind, server.address, *variants
    return [processes.python(*command, cwd=directory, RANK=str(rank), **environment) for rank in range(size)]


def read_batches(path: Path) -> list[tuple[int, list[int]]]:
    return [tuple(json.loads(line)) for line in path.read_text().splitlines()] if path.exists() else []


def count_repeated_samples(directory: Path) -> int:
    """Check that each sample of each epoch was computed, and return how many were computed once more."""
    batches = (batch for path in directory.glob("*.jsonl") for batch in read_batches(path))
    counts = Counter((epoch, sample) for epoch, samples in batches for sample in samples)
    assert len(counts) == NUM_EPOCHS * NUM_SAMPLES
    return counts.total() - len(counts)


@pytest.mark.parametrize(
    "sites",
    [
        [("fsdp", 2), ("plain", 1, "accumulates")],
        [("fsdp", 3, "accumulates", "skips_updates"), ("ddp", 2, "skips_updates")],
        [("ddp", 2, "accumulates", "two_optimizers"), ("hsdp", 4, "two_optimizers")],
        [("fsdp", 2, "reads_ahead"), ("ddp", 2, "reads_ahead")],
    ],
    ids=str,
)
def test_unequal_sites_train_each_sample_once_and_end_their_loops_with_one_model(
    sites: list[tuple[str, int]], processes: Processes, tmp_path: Path
) -> None:
    server = processes.server("--split-work", "--min-workers", str(len(sites)))
    ranks = [rank for site in sites for rank in start_ranks(processes, server, tmp_path, *site)]
    for rank in ranks:
        assert rank.wait(WAIT_S) == 0, "\n".join(other.err for other in ranks)
        assert "before the end of its training was visible" not in rank.err
    assert "other batches" not in server.err
    assert count_repeated_samples(tmp_path) == SAMPLES_PER_STEP  # Each site computes the first step before it joins.

    models, settings = [], set()
    for kind, size, *_ in sites:
        results = [torch.load(tmp_path / f"{kind}{size}-{rank}.pt") for rank in range(size)]
        assert all(result["settings"] == results[0]["settings"] for result in results)
        settings.update(*(result["settings"] for result in results[1:]))
        models += [result["model"] for result in results]
    assert len(settings) > 1, "no further rank has made up for its skipped steps"
    for model in models:
        torch.testing.assert_close(model, models[0], rtol=0, atol=0)


def test_site_with_fewer_samples_in_a_step_is_refused_on_all_ranks(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--split-work", "--min-workers", "1")
    [main] = start_ranks(processes, server, tmp_path, "plain", 1, "pauses")
    wait_until(lambda: len(read_batches(tmp_path / "plain1-0.jsonl")) > 8, "the main worker trains", WAIT_S)
    for rank in start_ranks(processes, server, tmp_path, "fsdp", 2, "unequal"):
        assert rank.wait(WAIT_S) == 1
        assert "8 samples in a step instead of 12" in rank.err
        assert "per_device_train_batch_size=3 and gradient_accumulation_steps=2 would fit" in rank.err
    (tmp_path / "proceed").touch()
    assert main.wait(WAIT_S) == 0, main.err


@pytest.mark.parametrize("options", [["--split-work"], ["--steps", "40"]], ids=" ".join)
def test_ranks_whose_loop_hides_its_last_step_save_the_final_model(
    options: list[str], processes: Processes, tmp_path: Path
) -> None:
    source = Path(SCRIPT).read_text().replace("12, 20, 4", "12, 20, 2")
    (tmp_path / "script.py").write_text(source.replace("enumerate(loader)", "enumerate(iter(loader))"))
    server = processes.server("--min-workers", "2", *options)
    [main] = start_ranks(processes, server, tmp_path, "ddp", 2, script="script.py")[:1]
    wait_until(lambda: status_of(server.address).main_worker, "the main worker joins", WAIT_S)
    [other] = start_ranks(processes, server, tmp_path, "plain", 1, script="script.py")
    assert [main.wait(WAIT_S), other.wait(WAIT_S)] == [0, 0], main.err + other.err
    models = [torch.load(tmp_path / name)["model"] for name in ("ddp2-1.pt", "plain1-0.pt")]
    if "--steps" not in options:  # The files are corrected afterward, and equal counters would not identify a tensor.
        models = [{name: tensor for name, tensor in model.items() if tensor.is_floating_point()} for model in models]
    torch.testing.assert_close(*models, rtol=0, atol=0)


def test_sites_whose_samplers_have_the_default_seed_are_told_to_change_it(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--min-workers", "2", "--max-steps", "20")
    sites = [start_ranks(processes, server, tmp_path, *site) for site in (("fsdp", 3), ("ddp", 2))]
    for leader, *others in sites:
        wait_until(lambda: "DistributedSampler needs its own" in leader.err, "the site is warned", WAIT_S)  # noqa: B023
        assert not any("identical batches" in rank.err for rank in others)


@pytest.mark.parametrize(
    ("number", "later_ranks", "variants"),
    [(signal.SIGINT, 2, ["processes"]), (signal.SIGTERM, 3, ["processes"]), (signal.SIGINT, 2, ["checkpoints"])],
    ids=["Ctrl+C", "another number of ranks", "own checkpoint"],
)
def test_stopped_launch_continues_without_losing_a_step(
    number: signal.Signals, later_ranks: int, variants: list[str], processes: Processes, tmp_path: Path
) -> None:
    def launch(num_ranks: int) -> Process:
        command = *torchrun(num_ranks), SCRIPT, "fsdp", "pauses", *variants
        return processes.loscar(*LAUNCH, "--run-name", "sharded", "--", *command, cwd=tmp_path)

    first = launch(2)
    wait_until(lambda: sum(epoch for epoch, _ in read_batches(tmp_path / "fsdp2-0.jsonl")) > 2, "epoch 1", WAIT_S)
    first.signal_group(number)
    assert first.wait(WAIT_S) == 128 + number, first.err
    num_trained = len(read_batches(tmp_path / "fsdp2-0.jsonl"))

    (tmp_path / "proceed").touch()
    second = launch(later_ranks)
    assert second.wait(WAIT_S) == 0, second.err
    # The script computes one step before it joins again. Its log keeps that one unless it has a snapshot.
    assert count_repeated_samples(tmp_path) == (0 if later_ranks == 2 else SAMPLES_PER_STEP)
    if later_ranks == 2:
        assert f"continuing at step {num_trained} with the optimizer's state of step {num_trained}" in second.err
    else:
        assert second.err.count("so the optimizer starts afresh") == 1
    saved = load_file(tmp_path / ".loscar/sharded/model.safetensors")
    torch.testing.assert_close(torch.load(tmp_path / f"fsdp{later_ranks}-1.pt")["model"], saved, rtol=0, atol=0)


def launch_two_sites(processes: Processes, directory: Path, commands: list[list[str]]) -> list[Process]:
    for name in ("main", "other"):
        shutil.copytree(
            ROOT / "examples", directory / name, ignore=lambda _, names: [n for n in names if "fsdp" not in n]
        )
    main = processes.loscar(*LAUNCH, "--min-workers", "2", "--", *commands[0], cwd=directory / "main")
    url = main.wait_for_join_url(WAIT_S)
    return [main, processes.loscar("join", url, "--name", "other", "--", *commands[1], cwd=directory / "other")]


def test_example_loop_saves_the_runs_model(processes: Processes, tmp_path: Path) -> None:
    sites = launch_two_sites(processes, tmp_path, [[*torchrun(size), "fsdp.py"] for size in (2, 1)])
    for site, name in zip(sites, ("main", "other"), strict=True):
        assert site.wait(WAIT_S) == 0, site.err
        assert float(site.out.partition("final loss:")[2].split()[0]) < 0.5  # It begins at 5.5.
        saved = load_file(tmp_path / "main/.loscar/run-1/model.safetensors")
        torch.testing.assert_close(torch.load(tmp_path / name / "model.pt"), saved, rtol=0, atol=0)


def test_example_trainer_ends_with_one_model_under_torchrun_and_accelerate(
    processes: Processes, tmp_path: Path
) -> None:
    pytest.importorskip("transformers")
    script = [str(SCRIPTS / "fsdp_on_cpu.py"), "fsdp_trainer.py"]
    # On CPUs, Accelerate's launcher starts several processes only in its mode for GPUs.
    accelerate = [sys.executable, "-m", "accelerate.commands.launch", "--multi_gpu", "--main_process_port=0"]
    sites = launch_two_sites(
        processes, tmp_path, [[*torchrun(2), *script], [*accelerate, "--num_processes=3", *script]]
    )
    for site in sites:
        assert site.wait(WAIT_S) == 0, site.err
        assert int(re.findall(r"computed (\d+) of the script's 200", site.err)[0]) in range(20, 181)
    assert float(re.findall(r"'eval_loss': '?([\d.]+)", sites[0].out)[-1]) < 0.5  # It begins at 5.5.
    assert "eval_loss" not in sites[1].out
    assert "is an estimate" not in sites[0].err

    saved = load_file(tmp_path / "main/.loscar/run-1/model.safetensors")
    torch.testing.assert_close(load_file(tmp_path / "main/output/model.safetensors"), saved, rtol=0, atol=0)
    for name, size in (("main", 2), ("other", 3)):
        shards = [torch.load(tmp_path / name / f"shards-{rank}.pt") for rank in range(size)]
        whole = {key: torch.cat([shard[key] for shard in shards]) for key in saved}
        torch.testing.assert_close(whole, saved, rtol=0, atol=0)
