"""Opens the directories of every format with real commands, and refuses those that are damaged or too new."""

from __future__ import annotations

import json
import os
import runpy
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import loscar
from loscar_core.errors import ConfigError
from loscar_proto.formats.version import FORMAT_FILE, FORMAT_VERSION
from loscar_server.checkpoint import read_checkpoint
from tests.harness.processes.commands import Process, Processes, free_address, status_of, wait_until
from tests.harness.stored_formats import FIXTURES, LAUNCH_FORMATS, build_model, read_tree, unpack

pytestmark = pytest.mark.extended

WAIT_S = 120

STRUCTURE_MESSAGE = "a stored structure has changed, so it needs a new format: see tests/stored_runs/README.md"


def launch(processes: Processes, project: Path) -> Process:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    addresses = "--listen", free_address(), "--dashboard", "127.0.0.1:0"  # The stored port may be in use.
    arguments = "launch", *addresses, "--name", "laptop", "--", "python", "train.py"
    return processes.loscar(*arguments, cwd=project, PATH=path, HOME=str(project))


def list_checkpoints(directory: Path) -> list[Path]:
    return sorted(directory.glob("state-*.safetensors"))


@pytest.mark.parametrize(
    "version",
    [pytest.param(each, marks=[pytest.mark.slow] * (3 < each < FORMAT_VERSION)) for each in LAUNCH_FORMATS],
)
def test_paused_run_ends_like_the_one_that_was_not_paused(version: int, processes: Processes, tmp_path: Path) -> None:
    project = unpack(version, "laptop/local", tmp_path / "project")
    first_epoch = (project / "epoch-0.pt").read_bytes()
    continued = launch(processes, project)
    assert continued.wait(WAIT_S) == 0, continued.err
    assert "Resuming run-2." in continued.err
    assert "continuing at step 25 with the optimizer's state of step 25" in continued.err
    assert "warning" not in continued.err.lower()

    # The script has finished run-1 without a pause, but possibly on another kind of CPU.
    expected = load_file(project / ".loscar/run-1/model.safetensors")
    actual = torch.load(project / "model.pt")
    for name in ("0.weight", "1.weight", "1.bias", "3.weight", "3.bias"):
        torch.testing.assert_close(actual[name], expected[name], rtol=0, atol=1e-4)
    assert (project / "epoch-0.pt").read_bytes() == first_epoch
    assert (project / ".loscar" / FORMAT_FILE).read_text() == f"{FORMAT_VERSION}\n"


@pytest.mark.parametrize("version", LAUNCH_FORMATS)
def test_finished_run_has_a_report(version: int, processes: Processes, tmp_path: Path) -> None:
    run_dir = unpack(version, "laptop/local/.loscar/run-1", tmp_path / "run-1")
    before = read_tree(run_dir)
    report = processes.loscar("report", str(run_dir), "--output", str(tmp_path / "report.html"))
    assert report.wait() == 0, report.err
    assert "Finished in" in (tmp_path / "report.html").read_text()
    assert read_tree(run_dir) == before


@pytest.mark.parametrize("version", LAUNCH_FORMATS)
def test_runs_are_listed(version: int, processes: Processes, tmp_path: Path) -> None:
    listing = processes.loscar("runs", "--json", cwd=unpack(version, "laptop/local", tmp_path / "project"))
    assert listing.wait() == 0, listing.err
    states = {entry["name"]: entry["state"] for entry in json.loads(listing.out)}
    assert states.pop("run-2") in ("paused", "interrupted")  # The first formats do not record a pause.
    assert states == {"run-1": "finished"}


@pytest.mark.parametrize("version", range(1, FORMAT_VERSION + 1))
def test_new_run_starts_from_a_finished_checkpoint(version: int, processes: Processes, tmp_path: Path) -> None:
    project = unpack(version, "laptop/local", tmp_path / "project")
    if version == 1:
        checkpoints, expected = project / "finished", dict(torch.load(project / "model.pt"))
        expected["1.num_batches_tracked"].zero_()  # That format has no integer buffers.
    else:
        checkpoints = project / ".loscar/run-1/checkpoints"
        expected = load_file(project / ".loscar/run-1/model.safetensors")
    server = processes.server("--min-workers", "1", "--init-from", str(list_checkpoints(checkpoints)[-1]))
    model = build_model()
    with loscar.join(server.address, model):
        torch.testing.assert_close(dict(model.state_dict()), expected, rtol=0, atol=0)


def test_paused_run_of_format_1_continues_at_its_round(processes: Processes, tmp_path: Path) -> None:
    checkpoints = unpack(1, "laptop/local/paused", tmp_path / "paused")
    stored = load_file(list_checkpoints(checkpoints)[-1])
    round_ = int(list_checkpoints(checkpoints)[-1].stem.rpartition("-")[2])
    options = "--run-name", "night", "--min-workers", "1", "--start-delay", "0s", "--rounds", str(round_ + 3)
    server = processes.server("--checkpoint-dir", str(checkpoints), "--resume", *options)

    model = build_model()
    with loscar.join(server.address, model) as session:
        assert torch.nn.utils.parameters_to_vector(model.parameters()).equal(stored["vector"])
        assert torch.cat([model[1].running_mean, model[1].running_var]).equal(stored["statistics"])
        status = status_of(server.address)
        assert (status.config["density"], status.config["outer_step"]) == (0.25, "off")
        wait_until(lambda: session.step() or session.finished, "the run finishes")
    assert f"resumed training at round {round_}" in server.err

    saved = read_checkpoint(list_checkpoints(checkpoints)[-1])
    assert saved.finish_reason
    assert [spec.name for spec in saved.layout.buffers][-1] == "1.num_batches_tracked"


def test_finished_run_of_format_1_serves_its_model(processes: Processes, tmp_path: Path) -> None:
    project = unpack(1, "laptop/local", tmp_path / "project")
    server = processes.server("--checkpoint-dir", str(project / "finished"), "--resume")
    fetch = processes.loscar("fetch", server.address, "--output", str(tmp_path / "model.safetensors"))
    assert fetch.wait() == 0, fetch.err
    expected = dict(torch.load(project / "model.pt"))
    del expected["1.num_batches_tracked"]
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), expected, rtol=0, atol=0)


# --- Refusals -----------------------------------------------------------------------------------------------


def relabel(path: Path) -> None:
    """Give a checkpoint the next format's number, and the checksums that fit it."""
    script = f"""if True:
        from pathlib import Path
        from loscar_proto.formats import checkpoint
        from loscar_server.checkpoint import CheckpointStore, read_checkpoint
        path = Path({str(path)!r})
        state = read_checkpoint(path)
        vars(checkpoint)["FORMAT_VERSION"] += 1
        CheckpointStore(path.parent).write(state)
    """
    subprocess.run([sys.executable, "-c", script], check=True)


def truncate(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


def add_field(path: Path) -> None:
    path.write_text(json.dumps(json.loads(path.read_bytes()) | {"queue": []}))


def announce_newer_format(directory: Path) -> None:
    (directory / FORMAT_FILE).write_text(f"{FORMAT_VERSION + 1}\n")


NEWER = f"format {FORMAT_VERSION + 1} from a newer release"
DAMAGES: dict[str, tuple[str, Callable[[Path], object], str]] = {
    "newer last checkpoint": (".loscar/run-2/checkpoints/state-*[1-9].safetensors", relabel, NEWER),
    "all checkpoints torn": (".loscar/run-2/checkpoints/state-*", truncate, "no earlier one is intact"),
    "newer directory": (".loscar", announce_newer_format, NEWER),
    "newer run": (".loscar/run-2", announce_newer_format, NEWER),
    "newer state": (".loscar/run-2/state-*", announce_newer_format, NEWER),
    "torn history": (".loscar/launch.json", truncate, "is damaged"),
    "newer history": (".loscar/launch.json", add_field, "unknown field `queue`"),
    "torn optimizer": (".loscar/run-2/state-*/optimizer-*", truncate, "is damaged"),
    "garbled metrics": (".loscar/run-2/metrics.jsonl", lambda path: path.write_text("\0\0\n"), "cannot be read"),
}


@pytest.mark.parametrize(("version", "damage"), [(2, "all checkpoints torn"), *((3, damage) for damage in DAMAGES)])
def test_launch_refuses_an_unusable_file_and_changes_nothing(
    version: int, damage: str, processes: Processes, tmp_path: Path
) -> None:
    project = unpack(version, "laptop/local", tmp_path / "project")
    pattern, apply, cause = DAMAGES[damage]
    paths = sorted(project.glob(pattern))
    for path in paths:
        apply(path)
    before = read_tree(project)

    refused = launch(processes, project)
    assert refused.wait(WAIT_S) == ConfigError.exit_code, refused.err
    assert str(paths[-1].relative_to(project)) in refused.err
    assert cause in refused.err
    assert "delete" not in refused.err
    assert read_tree(project) == before


@pytest.mark.parametrize("damage", ["newer last checkpoint", "all checkpoints torn", "newer run"])
def test_server_refuses_an_unusable_file_and_changes_nothing(damage: str, processes: Processes, tmp_path: Path) -> None:
    project = unpack(3, "laptop/local", tmp_path / "project")
    run_dir = project / ".loscar/run-2"
    (run_dir / "workers").mkdir(exist_ok=True)
    pattern, apply, cause = DAMAGES[damage]
    for path in project.glob(pattern):
        apply(path)
    before = read_tree(project)

    options = "--checkpoint-dir", str(run_dir / "checkpoints"), "--output", str(run_dir), "--run-name", "run-2"
    server = processes.server("--resume", *options, wait=False)
    assert server.wait() == ConfigError.exit_code, server.err
    assert cause in server.err
    assert read_tree(project) == before


def test_run_continues_despite_a_torn_last_checkpoint_and_torn_options(processes: Processes, tmp_path: Path) -> None:
    project = unpack(2, "laptop/local", tmp_path / "project")
    last = list_checkpoints(project / ".loscar/run-2/checkpoints")[-1]
    last.with_name("state-000001-000000000099.safetensors").write_bytes(last.read_bytes()[:-1])
    (project / ".loscar/run-2/config.toml").write_text("\0\0")  # The server writes this file at each start.
    continued = launch(processes, project)
    assert continued.wait(WAIT_S) == 0, continued.err
    assert "continuing at step 25 with the optimizer's state of step 25" in continued.err


# --- The current format -------------------------------------------------------------------------------------


def read_recorded_structure(directory: Path) -> dict[str, object]:
    assert (FIXTURES / f"format-{FORMAT_VERSION}.tar.gz").exists(), STRUCTURE_MESSAGE
    return json.loads((unpack(FORMAT_VERSION, "laptop", directory) / "structure.json").read_bytes())


def test_stored_types_are_those_of_the_fixture(tmp_path: Path) -> None:
    types = runpy.run_path(str(FIXTURES / "structure.py"))["describe_types"]()
    assert json.loads(json.dumps(types)) == read_recorded_structure(tmp_path)["types"], STRUCTURE_MESSAGE


def test_paused_run_has_the_files_of_the_fixture(processes: Processes, tmp_path: Path) -> None:
    recorded = read_recorded_structure(tmp_path / "fixture")["paused run"]
    project = tmp_path / "project"
    project.mkdir()
    (project / "train.py").write_bytes((FIXTURES / "train.py").read_bytes())
    (project / "pause").touch()
    paused = launch(processes, project)
    paused.wait_for_output("waiting\n", WAIT_S)
    paused.signal_group(signal.SIGINT)
    paused.wait(WAIT_S)
    describe = runpy.run_path(str(FIXTURES / "structure.py"))["describe_paused_run"]
    assert describe(project / ".loscar/run-1") == recorded, STRUCTURE_MESSAGE
